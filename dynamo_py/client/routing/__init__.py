"""Chooses a node for each request, sends the request, and retries it."""
