"""The HTTP/1.1 protocol: parses requests and writes responses on one connection.

Start with `connection`. It uses `parser` and `responses`, and `exchange` has their types.
"""
