"""Read-modify-write updates: their retries, backoff and queueing."""
