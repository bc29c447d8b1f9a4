"""The HTTP/1.1 protocol: parses requests and writes responses on one connection."""
