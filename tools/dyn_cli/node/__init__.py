"""The command `node run` and its settings."""
