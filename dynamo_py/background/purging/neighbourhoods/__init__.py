"""Neighbourhoods, which let a purge involve only the members that may have a partition's records.

The numbers are the rules of docs/design/neighbourhoods.md. Start with `service`, which connects
the parts, and switches the cluster over.

    module            job                                                        rules
    sharing           exchanges rosters with other nodes                         N2
    admissions        enters partitions, and withdraws from them                 N3, N4, N8
    local_data        finds the partitions of which this node has data           N4
    polls             asks the sponsors of some partitions                       N3
    tally             decides whether enough sponsors have answered, no I/O      N3
    sponsors          asks the sponsors whether this node was rolled back
    removals          clears the listings of removed members                     N7
    removal_rules     decides when such a listing may be cleared, no I/O         N7
    fresh_links       rejects records that were sent before a change             N5
    offered_records   repairs a replica for a reader that is not admitted        N1
    safety            asserts the rules just before a listing shrinks            N4, N7, N8

The roster itself, and the check of N1 that every write passes, are in
`dynamo_py.storage.replica.roster`. `ClusterView.holders` derives the participants of a purge from
the roster (N6).
"""
