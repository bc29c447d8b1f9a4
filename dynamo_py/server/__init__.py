"""The server side of a node: receives the requests of clients, peers and operators.

clients/    start here: admission, batches, lock queues, and the statistics of requests
peers/      the requests of other nodes
dispatch    the tables that map each request to its handler
access/     authentication, authorization and the audit log
admin/      status, members, buckets, settings, users and regions
http/       the HTTP server and its routes, Riak's API, server-sent events and the console
diagnosis/  the findings of `dyn-cli doctor` and the console
"""
