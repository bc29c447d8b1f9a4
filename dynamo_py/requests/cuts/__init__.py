"""The nodes' part of taking consistent cuts, from which backups and programs' snapshots read.

    coordinator    takes, renews and releases a cut on behalf of a client
    sharing        lets concurrent snapshots of one user share a cut
    settling       gives each strong key that was being written one record in the cut
    resolution     chooses that record, without I/O
    requests       takes this node's snapshot, and enforces its lease and the limits
    gate           delays this node's replies while the other nodes take their snapshots

The snapshots are in `dynamo_py.storage.replica.snapshots`. Scans and the change feed read them.
docs/design/cuts.md explains the design.
"""
