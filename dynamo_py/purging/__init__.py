"""Purges tombstones and expired values, so that a deleted value can never return.

    tombstones       finds the keys that are due, and removes them from all replicas
    neighbourhoods   limits the members that a purge has to ask
"""
