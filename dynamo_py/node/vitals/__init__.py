"""Measures one node's disk, links and progress, for `doctor` and the metrics."""
