"""The event loop of nodes and clients, with its timers, signals and clock."""
