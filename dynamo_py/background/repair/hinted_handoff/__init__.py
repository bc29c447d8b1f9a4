"""Hinted handoff: when a primary comes back up, its fallbacks send it the writes that it missed.

    delivery       sends the hints and waits for acknowledgements, with one task per target node
    flow_control   limits the hints in flight to one target, and measures the delivery rate

`dynamo_py.storage.replica.hints` stores the hints. The target merges each `HandOff` that it
receives in `dynamo_py.server.peers.replica_requests`. The equivalents are
`riak_core_handoff_sender` in Riak and `HintsDispatcher` in Cassandra. (DeCandia et al. 2007,
section 4.6)
"""
