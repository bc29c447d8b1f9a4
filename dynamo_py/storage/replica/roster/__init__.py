"""The roster, which lists the partitions of which each member may have records.

    masks    sets of partitions
    roster   merges rosters, without I/O
    stored   keeps the roster and this node's admissions on disk
    gate     rejects the records of partitions to which this node is not admitted

These parts are in `replica` because every write checks the admissions.
`dynamo_py.background.purging` changes them, and its introduction is the place to start reading.
"""
