"""Checks transactions on real nodes, while nodes and clients are killed and frozen."""
