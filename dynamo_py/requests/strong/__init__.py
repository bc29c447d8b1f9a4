"""Consensus for strong buckets: Paxos on each key, with one ballot for each partition.

One primary coordinates a partition. A majority of the primaries has *promised* it a *ballot*, which
means that they reject all lower ballots. The coordinator applies each write to the key's newest
record, and *proposes* the result. When a majority has *accepted* the proposal, it is *chosen*. It
then becomes the key's *regular record*, which is stored, scanned and repaired like a record of any
other bucket. Names in the code call the regular record the key's `copy`.

These modules are pure, so they do no I/O and read no clock:

    ballots      ballots, and the numbers that order the records of a key
    acceptor     the promise and the proposals of one replica
    proposer     one ballot of a coordinator: plans each request's next step, and counts votes
    register     the effect of reads and writes on the record of one key
    receipts     the results of earlier writes, so that a retry is not applied twice

These modules connect them to a node:

    proposals    stores the acceptor state of all partitions
    floor        stores the limit below which retries are too old to be recognized
    requests     answers the messages of other coordinators
    terms        obtains and keeps this node's ballots
    survey       searches the other members for proposals that the primaries lack
    rivals       decides when to leave a partition to another coordinator
    rounds       sends reads and proposals to the replicas, and collects their votes
    coordinator  takes gets and puts through those rounds
    routing      takes a request to its key's coordinator, and restarts it

docs/design/strong-buckets.md explains the design.

Sources: Lamport 2001 (Paxos); Rystsov 2018 (CASPaxos, which decides each key independently).
"""
