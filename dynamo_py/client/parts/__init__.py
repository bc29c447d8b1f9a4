"""Picklable parts of a bucket, which other processes read as results or as Arrow batches.

Start with `part`. A worker reads its `pages` through `sources` and `connection`. `tables` builds
Arrow batches, with the column types that `columns` and `decimals` choose.
"""
