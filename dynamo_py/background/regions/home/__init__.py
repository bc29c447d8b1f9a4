"""Moves the home of strong buckets between regions (docs/design/home-region.md).

service         follows the cluster state, and fences this node unless its region decides
takeover        the steps by which one node makes its region the home
fencing         the primaries' answers to that node
majorities      checks that enough nodes are up for a move
inheritance     passes a fence on to a replica that copies Paxos promises
leftovers       checks that the other regions have dropped their proposals
recent_changes  the strong keys that changed after the regions were last compared
"""
