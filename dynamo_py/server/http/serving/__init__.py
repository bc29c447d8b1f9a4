"""The HTTP server, and the parts that all routes share."""
