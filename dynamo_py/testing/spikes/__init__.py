"""Spikes of load on slow nodes: the kinds of calls, the load generator, and the measurement.

Start with `measurement`, which uses `load` and `calls`. `rush` and `narrow` join a standard run.
"""
