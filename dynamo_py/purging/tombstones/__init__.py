"""Tombstone collection: purges a tombstone once no member has an older version. See `collector`."""
