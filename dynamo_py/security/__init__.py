"""Certificates and keys: issuing, loading and checking them, and who may connect to a node."""
