"""The background work of a node. `dynamo_py.node.background` starts it.

Start with `repair`. The first four packages move data between the nodes of a region:

    repair/              hinted handoff, and anti-entropy with Merkle trees
    ownership_transfer/  moves tokens after a join or a leave, changes N, migrates old placements
    recovery/            bootstraps replicas from their sources, and detects a rolled-back disk
    copying/             copies a partition's Paxos state, records and change log; seals ballots
    purging/             removes tombstones and expired values; neighbourhoods and the roster
    scrub/               finds and repairs damage on the disk
    regions/             replication between regions, and moving the home of strong buckets
    upkeep/              builds secondary indexes, and trims the change log

These packages share the following modules:

    context                 holds the collaborators that most of the work needs
    throttle, rate_control  pace the work, so that it does not slow clients down
    supervise               restarts loops that fail
    peer_calls, pages       send requests to other nodes; read a partition page by page
    roll_call               checks that the nodes of a majority still have what they acknowledged
    long_jobs               estimates when long jobs will finish
"""
