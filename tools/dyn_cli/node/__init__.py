"""The `node run` command and its settings."""
