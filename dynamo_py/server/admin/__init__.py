"""Handles administrative requests: status, members, buckets, settings and users."""
