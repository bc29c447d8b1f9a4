"""Implements Riak KV's HTTP API, with its routes, headers and status codes, on this store."""
