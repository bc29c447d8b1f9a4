"""A deterministic simulator that runs a whole cluster in one process, in virtual time.

Use `Simulation` to test your own application under crashes and network faults. To test the store
itself, `python -m dynamo_py.testing` performs standard runs, with built-in clients, random faults
and checks, for one seed or many.
"""

from __future__ import annotations

from dynamo_py.testing.simulation import Simulation

__all__ = ["Simulation"]
