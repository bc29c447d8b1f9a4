"""A soak test on real nodes, which looks for leaks and lost writes."""
