"""The immutable maps that make up the cluster state. Nodes merge them entry by entry."""
