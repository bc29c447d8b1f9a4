"""The state of the cluster, as this node knows it.

maps/               the members, token owners, bucket properties, and users and their rights
state.py            stores those maps on disk, and merges them with the maps of other nodes
membership.py       spreads changes of the state, and uses gossip to track which nodes are up
view.py             an immutable snapshot of all this, which each request uses
cluster_clock.py    the time of day that the nodes agree on, which decides when values expire
failure_units.py    counts the nodes of one machine as one, in all quorums and majorities
fetch_policy.py     decides when to fetch another member's whole state

changes/            stages, checks and plans the membership changes that operators request,
                    including changes of N, of whole machines, and of duplicate names
joining/            founds or joins a cluster, finds the other members and their new addresses,
                    detects duplicated data directories, and keeps removed nodes out
"""
