"""Snapshots: `reader` holds and reads one state of the cluster, and `views` is the public API."""
