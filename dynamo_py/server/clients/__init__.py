"""Admits, starts and answers the requests of clients."""
