"""The replica's side of tombstone collection."""
