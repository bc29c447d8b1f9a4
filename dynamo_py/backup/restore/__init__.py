"""Restores the keys, bucket properties and users of a backup, and verifies the result."""
