"""This node's replicas: atomic read-merge-write, hints for other nodes, and in-sync status."""
