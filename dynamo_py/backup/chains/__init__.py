"""Chains: a full backup, followed by increments that hold only the keys that have changed."""
