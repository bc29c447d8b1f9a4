"""Decides which keys go to the collector, and when.

    scheduler     starts a *visit* of each partition in which keys are due
    visits        one visit: passes the partition's due keys to the collector in batches
    due_keys      reads those keys from the due index, and checks the age of their records (P1)
    batches       the batches and their limits
    intervals     how often the scheduler polls and visits
    pacing        makes visits wait for the throttle
    backlog       measures how many keys are waiting, and for how long
    due_builder   builds a missing or damaged due index

Apart from the age, nothing here can make a purge unsafe, because the rounds check every key.
"""
