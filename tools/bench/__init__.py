"""Benchmarks of the store's throughput, latency percentiles and CPU time per operation."""
