"""Picklable parts of a bucket, which other processes read as results or as Arrow batches."""
