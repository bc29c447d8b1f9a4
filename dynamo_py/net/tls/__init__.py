"""TLS: a state machine without I/O, and a connection that uses it.

Read `core`, and then `connection`. `security_files` parses certificates, `waiting_room` queues
handshakes, and `exit` keeps threads out of OpenSSL while the process exits.
"""
