"""`Bucket.changes`: the reader's side of the change feed.

Start with `changes`. `reader` fetches pages and drops duplicates, and `cursors` encodes positions.
"""
