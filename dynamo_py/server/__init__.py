"""The server side of a node: admits, decodes and dispatches requests from clients and peers."""
