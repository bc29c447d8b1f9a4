"""The wire protocol, without any I/O: frames, messages, their encoding and the handshake.

frames, messages, codec  start here: framing, and how messages are declared and encoded
client/, peer/, topics   the requests of clients, those between nodes, and the whole table
handshake, levels        opening a link, also between different releases
failures, reasons/       errors; typed reasons, and advice in messages
limits, rights           the limits on names, paths and metadata; permissions
keys, terms, locks       the formats of routing keys, index terms and locks
machine_names            how a request names a machine
"""
