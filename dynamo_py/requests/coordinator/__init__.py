"""Coordinates gets, puts and scans across the replicas of their keys."""
