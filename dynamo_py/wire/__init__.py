"""The wire protocol, without any I/O: frames, messages, their encoding and the handshake."""
