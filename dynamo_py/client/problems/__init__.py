"""Tells the nodes about the failed and slow calls that only a client can see, for `doctor`.

Start with `reports`. `delays` finds late replies, and `degraded` logs degraded results.
"""
