"""Answers the requests of other nodes."""
