"""The node's HTTP server, which is built on httptools, and the routes that it serves.

See `dynamo_py.server.http.serving.resource` for how to add a route.
"""
