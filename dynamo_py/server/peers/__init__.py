"""Handles requests from other nodes.

peer_requests, replica_frames         start here: decode and dispatch
replica_requests                      the reads and writes of this node's replicas
deferred_requests, read_needs         hold requests back until their rows are in memory
arc_reading, share_counting           read or count many partitions in one request
exchange_requests, transfer_requests  anti-entropy; ownership transfers
membership_requests                   gossip, the cluster state and joins
"""
