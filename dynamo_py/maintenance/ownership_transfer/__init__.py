"""Ownership transfer: how a token changes its owner, and the data of its partition with it.

The owner of each token is in the ownership table (`dynamo_py.cluster.maps.ownership`). When members
join or leave, a token's present owner gives it away:

    1. target     every node computes who should own each token           target_ring.py
    2. copy       the nodes that will be primaries copy the partitions    sender.py, receiver.py
    3. mirror     from here on the owner also sends them every write      replica/write_mirror.py
    4. confirm    they compare with the owner once more, then fsync       receiver.py
    5. transfer   the owner stores the new table entry and announces it   sender.py
    6. clean up   nodes that are primaries no longer drop their copies    cleanup.py

A member that was removed is dead and gives nothing away: others take its tokens over (takeover.py).
A node that is to leave ends its membership when it holds nothing any more (leave.py). Keys that an
earlier release placed elsewhere than today's are moved by regrouping.py. A cluster with fewer zones
than replicas starts to spread its replicas over them in zone_switch.py.
docs/design/ownership-transfer.md says why no acknowledged write is lost on the way.
"""
