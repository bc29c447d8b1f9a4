"""Reads the keys of a Riak KV server."""
