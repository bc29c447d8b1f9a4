"""Logging, tracing and histograms, which let operators observe a running process."""
