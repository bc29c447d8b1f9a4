"""Background work on the change log: trimming it, and moving it with its partition."""
