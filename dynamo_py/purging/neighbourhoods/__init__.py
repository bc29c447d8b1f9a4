"""Neighbourhoods, which let a purge involve only the members that may have a partition's records.

    service      connects the parts, and switches the cluster over
    admissions   enters partitions, and withdraws from them
    local_data   finds the partitions of which this node has data
    removals     clears the listings of removed members
    sponsors     asks the nodes that would know of a rollback
    sharing      exchanges rosters with other nodes
    tally        counts sponsors

docs/design/neighbourhoods.md has the rules and their proof.
"""
