"""The node's HTTP server, which is built on httptools, and the routes that it serves.

    application, port           start here: assemble the server, and open its port
    protocol/, serving/         HTTP/1.1; routing, logins, load shedding and event streams
    riak/, scans, expiry, root  Riak's API; ordered key listings; TTLs; feature discovery
    changes, transactions/      the change feed as server-sent events; JSON transactions
    health, metrics, openapi    monitoring, and ``/openapi.json``
    console/                    the web console

See `dynamo_py.server.http.serving.resource` for how to add a route.
"""
