"""The secondary index of a node's replicas."""
