"""Chooses the replicas to ask, sends them requests, and counts their answers."""
