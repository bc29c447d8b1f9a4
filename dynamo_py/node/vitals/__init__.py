"""Measures one node's disk, links and progress, for `dynamo_py.diagnosis` and the metrics."""
