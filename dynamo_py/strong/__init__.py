"""Consensus for strong buckets: Paxos on each key, with one ballot for each partition.

One primary coordinates a partition. A majority of the primaries has *promised* it a *ballot*: they
reject lower ones. The coordinator applies each write to the key's newest record and *proposes* the
result. When a majority has *accepted* the proposal it is *chosen*, and becomes an ordinary copy.

The pure parts do no I/O and read no clock:

    ballots      ballots, and the numbers that order the records of a key
    acceptor     the promise and the proposals of one replica
    proposer     one ballot of a coordinator: the next step of a request, and the votes that count
    register     the effect of reads and writes on the record of one key
    receipts     the results of earlier writes, so that a retry is not applied twice

The other parts connect them to a node:

    proposals    stores the acceptors of all partitions
    floor        stores which retries are too old to be recognised
    requests     answers the messages of other coordinators
    terms        obtains and keeps this node's ballots
    rivals       decides when to leave a partition to another coordinator
    rounds       sends reads and proposals to the replicas, and collects their votes
    coordinator  takes gets and puts through those rounds

docs/design/strong-buckets.md gives the reasons.

Sources: Lamport 2001 (Paxos); Rystsov 2018 (CASPaxos, which decides on each key by itself).
"""
