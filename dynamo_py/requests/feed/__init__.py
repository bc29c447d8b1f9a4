"""The nodes' part of the change feed, which reports the keys that have changed since a cursor.

A reader makes *sweeps*. A sweep covers the period from the cursor to the present, and visits the
partitions in order, one page at a time. All of its state is in the reader's position, so any node
can serve the next page, and a reader that has stopped costs nothing.

    sweep          positions, and the decision whether a partition can be read (pure)
    partial_scans  marks a position whose first scan has skipped a node (pure)
    coordinator    reads one page: lists the changed keys, and then reads their states
    states         reads the state of each key, and makes sure that a majority has it
    rounds         sends one request to each of several nodes
    requests       answers a coordinator from this node's log and replicas
    listing        lists the changed keys in this node's log
    arcs           selects the partitions that may have changes
    watches        lets readers that have caught up wait for the next change
    sharing        serves the readers that have caught up on one bucket with one sweep

The log itself is in `dynamo_py.storage.replica.change_log`. docs/design/change-feed.md explains the
design.
"""
