"""Gives a read-only transaction values that were all current at one moment."""
