"""`Bucket.changes`: the reader's side of the change feed."""
