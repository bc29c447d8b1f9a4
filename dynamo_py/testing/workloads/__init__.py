"""Workloads: the operations that simulated clients perform, and the checks of their results.

Workloads access the store only through its client.

Start with `workload`, the interface, and then `registers`. Most other modules are one workload.
"""

from __future__ import annotations

import random
from typing import NamedTuple

from dynamo_py.testing.workloads.bank import BankTransfers
from dynamo_py.testing.workloads.blind import Blind
from dynamo_py.testing.workloads.bulk import BackedUp, NewKeys, ReplacedKeys
from dynamo_py.testing.workloads.carts import Carts
from dynamo_py.testing.workloads.conflicts import BlindConflicts
from dynamo_py.testing.workloads.counters import MergedCounters
from dynamo_py.testing.workloads.data_types import DataTypes
from dynamo_py.testing.workloads.field_edits import FieldEdits
from dynamo_py.testing.workloads.holds import Holds
from dynamo_py.testing.workloads.list_append import ListAppends
from dynamo_py.testing.workloads.listed import IndexedRegisters, SortedRegisters
from dynamo_py.testing.workloads.locks import Locks
from dynamo_py.testing.workloads.recreate import Recreate
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.sessions import Sessions
from dynamo_py.testing.workloads.sets import Sets
from dynamo_py.testing.workloads.strong import StrongCounters, StrongRegisters
from dynamo_py.testing.workloads.workload import (
    Client,
    FinalReader,
    Workload,
)

__all__ = [
    "MIXES",
    "Client",
    "FinalReader",
    "Weighted",
    "Workload",
    "choose_workload",
    "standard_mix",
    "transactions_mix",
]


class Weighted(NamedTuple):
    """A workload and its weight.

    Clients choose each step's workload in proportion to the weights.
    """

    weight: int
    workload: Workload


def standard_mix(*, data_types: bool = False) -> list[Weighted]:
    """Return the workloads of the standard run. About half of the operations are on registers.

    There are few keys, so that many operations race on each key. ``data_types`` adds workloads that
    release 0.1 does not support: values that it cannot read, and strong buckets.
    """
    newer = [
        Weighted(10, DataTypes()),
        Weighted(6, StrongRegisters()),
        Weighted(4, StrongCounters()),
        Weighted(2, Locks()),
        *listed_mix(),
    ]
    return [
        *(newer if data_types else []),
        Weighted(54, Registers(keys_count=8)),
        Weighted(14, Recreate(keys_count=6, left_alone_s_max=12.0)),
        Weighted(8, Blind(keys_count=2)),
        Weighted(7, MergedCounters(keys_count=2)),
        Weighted(7, Sets(keys_count=2)),
        Weighted(10, Carts(customers_count=3)),
    ]


def strong_mix() -> list[Weighted]:
    """Return a mix that uses only strong buckets and a lock."""
    return [
        Weighted(75, StrongRegisters()),
        Weighted(22, StrongCounters()),
        Weighted(3, Locks()),
    ]


def listed_mix() -> list[Weighted]:
    """Return a mix that concentrates on ordered scans and secondary index queries."""
    return [
        Weighted(8, SortedRegisters()),
        Weighted(8, IndexedRegisters()),
        Weighted(4, SortedRegisters("strong/sorted/registers", keys_count=4)),
        Weighted(4, IndexedRegisters("strong/indexed", keys_count=3)),
    ]


def bulk_mix() -> list[Weighted]:
    """Return a mix that concentrates on the requests of backups, restores and imports."""
    return [
        Weighted(10, BackedUp()),
        Weighted(4, BackedUp("strong/backed up", keys_count=4)),
        Weighted(5, NewKeys()),
        Weighted(1, NewKeys("strong/new")),
        Weighted(3, ReplacedKeys()),
        Weighted(1, ReplacedKeys("strong/replaced")),
    ]


def sessions_mix() -> list[Weighted]:
    """Return a mix in which `expire` races with deletes."""
    return [Weighted(4, Sessions()), Weighted(1, Sessions("strong/sessions"))]


def conflicts_mix() -> list[Weighted]:
    """Return a mix that leaves conflicts, on which the ways of reading could disagree."""
    last_wins = BlindConflicts("newest conflicts", last_wins_from_step=66)
    return [Weighted(1, BlindConflicts()), Weighted(1, last_wins), Weighted(1, FieldEdits())]


def holds_mix() -> list[Weighted]:
    """Return a mix in which strong values expire while clients read them."""
    return [Weighted(1, Holds())]


def transactions_mix() -> list[Weighted]:
    """Return a mix of transactions, and of plain requests on the same keys."""
    return [Weighted(6, ListAppends()), Weighted(4, BankTransfers())]


MIXES = {
    "strong": strong_mix,
    "listed": listed_mix,
    "bulk": bulk_mix,
    "sessions": sessions_mix,
    "conflicts": conflicts_mix,
    "holds": holds_mix,
    "transactions": transactions_mix,
}
"""The alternatives to the standard mix, by their names on the command line."""


def choose_workload(mix: list[Weighted], random: random.Random) -> Workload:
    """Choose the workload for a client's next step at random, in proportion to the weights."""
    weights = [each.weight for each in mix]
    return random.choices(mix, weights)[0].workload
