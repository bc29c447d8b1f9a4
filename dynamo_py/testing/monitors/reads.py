"""A read shows what the nodes that answered it hold, and says if too few of them may vote.

This holds for degraded reads too: on one side of a split, for example, nobody promises that a read
finds everything, but it must show what the nodes that it reached hold.

What a node held while it answered is known only if its store was idle from before the read began
until after it ended, and if no copy of its directory ran that may have answered in its place. Other
nodes are ignored.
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
    """A node that answered a read, and did not change meanwhile."""

    held: Collection[str]
    """The writes whose values it held, as a copy or as a hint."""
    may_vote: bool


def check_read_shows_what_is_held(
    read: RecordedRead, expected: Collection[str], replied: Mapping[str, Replied]
) -> list[str]:
    """Finds values that a node held when it answered, and that the read does not show.

    ``expected`` are the writes that nobody had tried to supersede by the end of the read.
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
    """Finds a read that had fewer than ``answers`` votes and does not say that it is degraded.

    ``names`` are all nodes that answered. Those that are not in ``replied`` may have voted.
    """
    non_voting = sorted(name for name in names if name in replied and not replied[name].may_vote)
    if read.degraded or len(names) - len(non_voting) >= answers:
        return []
    who = " ".join(sorted(names))
    why = (
        f"{' '.join(non_voting)} of {who} might not vote" if non_voting else f"only {who} answered"
    )
    return [f"{read.key}: {described(read)} is not called degraded, and {why}"]


class _Idle(NamedTuple):
    """The state of a node whose store is idle. Equal to a later one if nothing has changed."""

    node: Node
    commits: int
    failures: int
    may_vote: bool


class ReadMonitor:
    """Checks the reads of workloads."""

    def __init__(
        self,
        sim: Simulation,
        workloads: Iterable[HistoryWorkload],
        disks: DurabilityMonitor,
        *,
        quorum: int,
    ) -> None:
        """``disks`` knows what each node holds; ``quorum`` is R of every read: the default."""
        self._sim = sim
        self._disks = disks
        self._quorum = quorum
        self._found: list[str] = []
        for workload in workloads:
            workload.on_get = partial(self._begin, workload)

    def check(self) -> list[str]:
        """Returns the violations since the last call."""
        found, self._found = self._found, []
        return found

    def _begin(self, workload: HistoryWorkload, key: str) -> OnAnswer:
        return partial(self._end, workload, self._idle_nodes(workload, key))

    def _idle_nodes(self, workload: HistoryWorkload, key: str) -> dict[str, _Idle]:
        partition = self._disks.partition_of(workload, key)
        copied = {copy.config.name for copy in self._sim.copies if copy.is_running}
        idle = {}
        for node in self._sim.nodes.values():
            done = node.committer.statistics()
            if not done.pending_changes and node.config.name not in copied:
                may_vote = node.voting_copies.is_voting(partition)
                idle[node.config.name] = _Idle(node, done.commits, done.failures, may_vote)
        return idle

    def _end(
        self,
        workload: HistoryWorkload,
        before: Mapping[str, _Idle],
        read: RecordedRead,
        names: Sequence[str],
    ) -> None:
        now = self._idle_nodes(workload, read.key)
        replied = {}
        for name in names:
            held = self._disks.on_disk(name, workload, read.key)
            if held is not None and name in now and now[name] == before.get(name):
                replied[name] = Replied(held, now[name].may_vote)
        lines = check_read_shows_what_is_held(read, workload.expected.of(read.key), replied)
        lines += check_degraded_is_reported(read, names, replied, answers=self._quorum)
        self._found += [f"{workload.name}: {line}" for line in lines]
