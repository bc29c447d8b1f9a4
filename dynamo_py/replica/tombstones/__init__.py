"""A replica's part in collecting tombstones."""
