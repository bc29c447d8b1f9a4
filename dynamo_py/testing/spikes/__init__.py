"""Spikes of load on slow nodes: the kinds of calls, the load generator, and the measurement."""
