"""The network layer: links, which multiplex requests over a connection, and TCP and TLS."""
