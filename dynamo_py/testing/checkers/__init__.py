"""Checkers: pure functions that search the clients' history for violations of the store's
guarantees.

The checkers in `registers` identify each write by its unique value. Workloads whose values do not
identify their writes have separate rules, in `counters` and `dynamo_py.testing.workloads.elements`.
`linearizability` and `locks` check strong buckets, and `serializability` checks transactions.
`cluster` checks the final state of the nodes themselves. `dynamo_py.testing.monitors` checks their
disks during the run.
"""

from __future__ import annotations

from dynamo_py.testing.checkers.registers import ALWAYS, WITHIN_BOUNDS, Checker

__all__ = ["ALWAYS", "WITHIN_BOUNDS", "Checker"]
