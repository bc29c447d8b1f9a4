"""Tells the nodes about the failed and slow calls that only a client can see, for `doctor`."""
