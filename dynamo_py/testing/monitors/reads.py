"""Checks that each read returns the values held by the nodes that answered it, and is flagged as
degraded if too few of those nodes were in sync.

The first rule applies to degraded reads too. On one side of a network split, for example, a read is
not guaranteed to find every value, but it must return the values on the nodes that it reached.

The monitor knows a node's values at the time of its reply only under two conditions. The node's
store must have been idle throughout the read, and no copy of its data directory may have been
running, because the copy could have answered instead. Other nodes are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from dynamo_py.node.node import Node
from dynamo_py.testing.checkers.key_history import described
from dynamo_py.testing.history import RecordedRead
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads.history_workload import HistoryWorkload, OnAnswer


class Replied(NamedTuple):
    """The state of a node that answered a read, and whose data did not change during the read."""

    held: Collection[str]
    """The writes whose values the node held, as a replica or as a hint."""
    is_in_sync: bool


def check_read_shows_what_is_held(
    read: RecordedRead, expected: Collection[str], replied: Mapping[str, Replied]
) -> list[str]:
    """Return a violation for each expected value that the read missed although a replying node held
    it.

    ``expected`` are the acknowledged puts that no client had tried to supersede by the end of the
    read.
    """
    lines = []
    for write in expected:
        holders = sorted(name for name, node in replied.items() if write in node.held)
        if holders and write not in read.found:
            who = " ".join(holders)
            lines.append(f"{read.key}: {described(read)} misses {write}, which {who} held")
    return lines


def check_degraded_is_reported(
    read: RecordedRead, names: Sequence[str], replied: Mapping[str, Replied], *, answers: int
) -> list[str]:
    """Return a violation if fewer than ``answers`` in-sync replicas answered a read, but the read
    is not flagged as degraded.

    ``names`` are all nodes that answered. A node that is not in ``replied`` is assumed to have been
    in sync.
    """
    out_of_sync = sorted(name for name in names if name in replied and not replied[name].is_in_sync)
    if read.degraded or len(names) - len(out_of_sync) >= answers:
        return []
    who = " ".join(sorted(names))
    why = (
        f"{' '.join(out_of_sync)} of {who} might not vote"
        if out_of_sync
        else f"only {who} answered"
    )
    return [f"{read.key}: {described(read)} is not called degraded, and {why}"]


class _Idle(NamedTuple):
    """A snapshot of a node whose store is idle. Two snapshots are equal if the node did not change
    between them."""

    node: Node
    commits: int
    failures: int
    is_in_sync: bool


class ReadMonitor:
    """Compares each get of the given workloads with the data on the nodes that answered it."""

    def __init__(
        self,
        sim: Simulation,
        workloads: Iterable[HistoryWorkload],
        disks: DurabilityMonitor,
    ) -> None:
        """``disks`` provides the values that each node holds. Every read is assumed to use the
        default R, which is a majority."""
        self._sim = sim
        self._disks = disks
        self._found: list[str] = []
        for workload in workloads:
            workload.on_get = partial(self._on_get, workload)

    def check(self) -> list[str]:
        """Return the violations found since the last call."""
        found, self._found = self._found, []
        return found

    def _on_get(self, workload: HistoryWorkload, key: str) -> OnAnswer:
        return partial(self._on_answer, workload, self._idle_nodes(workload, key))

    def _idle_nodes(self, workload: HistoryWorkload, key: str) -> dict[str, _Idle]:
        """Return a snapshot of each node without pending writes or a running copy, by name."""
        partition = self._disks.partition_of(workload, key)
        copied = {copy.config.name for copy in self._sim.copies if copy.is_running}
        idle = {}
        for node in self._sim.nodes.values():
            statistics = node.committer.statistics()
            if not statistics.pending_changes and node.config.name not in copied:
                is_in_sync = node.in_sync_replicas.is_voting(partition)
                idle[node.config.name] = _Idle(
                    node, statistics.commits, statistics.failures, is_in_sync
                )
        return idle

    def _on_answer(
        self,
        workload: HistoryWorkload,
        before: Mapping[str, _Idle],
        read: RecordedRead,
        names: Sequence[str],
    ) -> None:
        """Check a finished read, which the nodes in ``names`` have answered.

        ``before`` holds the nodes that were idle when the read started. A node's disk is compared
        with the read only if the node is still idle, and has not changed since.
        """
        after = self._idle_nodes(workload, read.key)
        replied = {}
        for name in names:
            held = self._disks.on_disk(name, workload, read.key)
            if held is not None and name in after and after[name] == before.get(name):
                replied[name] = Replied(held, after[name].is_in_sync)
        lines = check_read_shows_what_is_held(read, workload.expected.of(read.key), replied)
        quorum = self._disks.quorums.least(read.region, read.began_s)
        lines += check_degraded_is_reported(read, names, replied, answers=quorum)
        self._found += [f"{workload.name}: {line}" for line in lines]
