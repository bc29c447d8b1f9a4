"""Chains: a full backup, followed by increments that hold only the keys that have changed.

Start with `chain`. `merging` merges its links, `checking` verifies them, and `positions` reads the
change logs. `discovery` and `times` implement ``restore --at``.
"""
