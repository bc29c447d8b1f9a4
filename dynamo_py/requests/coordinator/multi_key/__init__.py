"""Requests that involve many keys: bulk writes, restores and queries by secondary index.

Read `bulk` before `bulk_overwrite`. `restoring` restores keys, and `find` runs index queries.
"""
