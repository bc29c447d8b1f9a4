"""Local background work that involves no other node: building indexes, and trimming logs."""
