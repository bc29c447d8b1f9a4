"""Tells the nodes about the failed and slow calls that only a client can see, for `doctor`.

Start with `reports`. `delays` finds late replies. `degraded`, `races` and `undone_deletes` log the
results that may be wrong.
"""
