"""Measures regions on real processes, which are joined by a delayed link on loopback."""
