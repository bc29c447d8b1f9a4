"""The `node run` command with its settings, and the commands `scrub` and `salvage`."""
