"""Commands that inspect and change a cluster.

Start with `commands`, then `membership` and `plan`. Most other modules are named after a command.
"""
