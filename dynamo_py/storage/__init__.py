"""Storage: the engines and their interface, group commit, and the data directory."""
