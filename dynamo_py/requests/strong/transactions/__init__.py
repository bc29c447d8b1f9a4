"""Transactions over the keys of strong buckets (docs/design/transactions.md).

A transaction is one conditional put on one key, the *anchor*, made while its other keys are held.

    plan        validates a commit, and turns it into steps (pure)
    register    the effect of each step on one key's record (pure)
    sharing     the rules by which a key's readers and writers take turns (pure)
    waiting     the requests that wait for a key's readers
    steps       runs steps through Paxos
    compat      locks older releases out before the first commit, and the first shared hold
    commits     takes a commit through its steps
    single_node commits in one atomic batch instead, if the node has no peers
    unfinished  this node's keys that have an intent or a mark, and the requests that wait for them
    sweeper     finishes the transactions whose node has stopped
"""
