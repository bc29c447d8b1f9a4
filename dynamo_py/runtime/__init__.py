"""The runtime below nodes and clients: event loop, clocks, threads, memory and process limits."""
