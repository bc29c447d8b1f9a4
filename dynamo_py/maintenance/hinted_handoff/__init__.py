"""Hinted handoff: a node that stood in for a primary sends it the missed records once it is up.

    delivery       the sender: one task for each target, which sends its hints and waits for acks
    flow_control   how many hints may be in flight to one target, and the measured rate

`dynamo_py.replica.hints` stores the hints; the target merges a received `HandOff` in
`dynamo_py.server.peers.replica_requests`. In Riak: `riak_core_handoff_sender`; in Cassandra:
`HintsDispatcher`. (DeCandia et al. 2007, section 4.6)
"""
