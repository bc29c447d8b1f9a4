"""The client library: the public API, and the routing, retries and I/O backends below it."""
