"""Converts the values of users to bytes and back."""
