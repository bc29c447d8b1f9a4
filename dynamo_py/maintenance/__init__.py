"""A node's background work. Each loop is supervised, and all loops share one throttle."""
