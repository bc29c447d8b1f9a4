"""Reads many keys: scans, queries by secondary index, and walks over all partitions."""
