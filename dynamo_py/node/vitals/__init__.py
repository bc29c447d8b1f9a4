"""Measures one node's disk, links and progress, for `doctor` and the metrics.

Start with `meter`, which takes the samples. Each other module measures or remembers one subject.
"""
