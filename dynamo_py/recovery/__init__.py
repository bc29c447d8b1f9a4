"""Recovery: restores a node's data after it has lost its disk or started from an old snapshot."""
