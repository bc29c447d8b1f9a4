"""Requests that involve many keys: bulk writes, restores and queries by secondary index."""
