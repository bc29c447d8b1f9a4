"""Reads the keys of a Redis or Valkey server."""
