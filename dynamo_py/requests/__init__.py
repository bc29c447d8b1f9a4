"""Coordinates the requests of clients across the replicas of their keys."""
