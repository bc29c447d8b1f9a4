"""Recovery: brings a replica in sync, and restores a node that was wiped or rolled back.

A quorum read is correct only if each replica that counts has all the writes that it has
acknowledged. This package finds out when that may be false, and copies the missing data.
docs/design/recovery.md has the design, its safety conditions and its limits.

Each mechanism has a pure module, which decides from plain facts and is tested from tables. The
other modules gather those facts and act on the decisions. Read them in this order:

Bootstrapping a replica
    sources              pure: the nodes that a replica must copy before it is in sync
    bootstrap            the loop that copies them
    witness_rules        pure: whether the nodes that answer have every write
    witnesses            finishes a bootstrap without the sources that have failed during a move
    refill               sources in other regions, if this region has lost a partition

Detecting a rollback
    progress             the number by which an old directory is recognized
    reporter             tells the other members that number
    stored_reports       keeps the numbers of the other members on disk
    rollback_detection   the steps of a start: ask, judge, recover, resume
    rollback_rules       pure: whom to ask, whether enough have answered, and the verdict
    rollback_inquiry     the order in which a starting node waits for answers
    member_answers       sends the requests, and collects the facts
    revived_proposals    drops the Paxos proposals that a rollback has brought back
    sponsors             the interface to the sponsors, which `purging` implements

Discarding a directory that is older than a purge
    last_replica_rules   pure: the records that no other node can replace
    last_replicas        asks the other nodes for their replicas
    discard              deletes the rest. No other module here deletes records.

Checking with the other regions
    remote_rules         pure: whether their answers are enough, and the outcome
    remote_check         asks them, after the node has started to serve
"""
