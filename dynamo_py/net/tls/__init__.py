"""TLS: a state machine without I/O, and a connection that uses it."""
