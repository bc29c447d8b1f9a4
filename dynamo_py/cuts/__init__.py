"""The nodes' part of taking consistent cuts, from which backups read.

    coordinator    takes, renews and releases a cut on behalf of a client
    requests       takes this node's snapshot, and enforces its lease and the limits
    gate           delays this node's replies while the other nodes take their snapshots
    commit_gate    delays new transactions until this node has taken its snapshot

The snapshots are in `dynamo_py.replica.snapshots`. Scans and the change feed read them.
docs/design/cuts.md explains the design.
"""
