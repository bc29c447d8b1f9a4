"""Replication between regions, each of which has its own ring (docs/design/regions.md).

    the sending side                                            the receiving side
    streaming.py      sends new writes, or skips them           relay.py   stores and passes them on
    everywhere.py     sends the writes that a client waits for
    confirming.py     waits for earlier writes, if such a client has nothing left to write
    catch_up.py       finds the records that a region missed    pulls.py   fetches them
    missed_writes.py  lists them from the change log
    backlog.py        tracks which partitions may differ

`lifecycle.py` finishes adding and removing regions, and `service.py` assembles the parts. A node
uses them through `replication.py`, so that a standalone node need not import them. `home/` moves
the home of strong buckets.
"""
