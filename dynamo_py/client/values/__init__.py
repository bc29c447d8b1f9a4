"""Converts users' values to bytes and back."""
