"""The four rounds of a purge, as the collector sees them.

    request       sent to        the node's task
    InspectBatch  participants   report what is on disk, and watch these keys from now on
    BatchBarrier  participants   finish running work, and wait until its messages have arrived
    ConfirmBatch  participants   finish running work again; report keys stored since the inspection
    CollectBatch  the holders    purge or trim the records that are still unchanged

Each round has one method that builds the request to a node, and one that notes the node's answer in
the parts of the batch. `round_runner` sends the requests, and `requests` is the other side.

A *part* is the keys of one partition in a batch. Its *rows* are the records that are still
eligible. The *holders* are the participants that have the records.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.background.purging.participants import members_digest
from dynamo_py.background.purging.tombstones import safety
from dynamo_py.background.purging.tombstones.round_runner import BatchPart, PurgeRound
from dynamo_py.background.purging.tombstones.transcript import Transcript
from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.peer.tombstones import (
    BarrierPassed,
    BatchBarrier,
    CollectBatch,
    Collected,
    CollectRow,
    CollectRows,
    ConfirmBatch,
    Confirmed,
    InspectBatch,
    InspectedKeys,
    Inspection,
)

BARRIER_S = 30.0
"""Timeout for a member to finish its running work at a barrier."""


class _ParticipantLists(NamedTuple):
    """The fields of a `ConfirmBatch` that have an item for each participant."""

    sequences: list[tuple[bytes, int]]
    processes: list[int]


class BatchRounds:
    """The rounds of one batch."""

    def __init__(self, view: ClusterView, watch: int, number: int) -> None:
        """``watch`` is the participants' watch to use, and ``number`` identifies the inspection."""
        self._view = view
        self._watch = watch
        self._number = number
        self._names_processes = view.members.has_neighbourhoods
        self.transcript = Transcript()
        self._inspections: dict[bytes, Inspection] = {}
        self._inspected: dict[bytes, list[tuple[BatchPart, bytes]]] = {}
        """The keys that each node watches, in the order of its inspection."""
        self._lists: dict[tuple[int, ...], _ParticipantLists] = {}
        """The lists for each set of partitions. Building them for each node would be quadratic."""

    def in_order(self, choose_rows: Callable[[BatchPart], None]) -> list[PurgeRound]:
        """Return the four rounds. ``choose_rows`` evaluates the inspection of a part."""
        return [
            PurgeRound(self._inspect, Inspection, self._on_inspected, ANSWER_S, choose_rows),
            PurgeRound(self._barrier, BarrierPassed, self._on_barrier, BARRIER_S),
            PurgeRound(self._confirm, Confirmed, self._on_confirmed, BARRIER_S, _turn_to_holders),
            PurgeRound(self._collect, Collected, self._on_collected, ANSWER_S, before=self._check),
        ]

    def _placement_digest(self, node: bytes, part: BatchPart) -> int:
        """Return the digest of the partition's placement in the region of ``node``."""
        return self._view.placement_of(node).digest(part.partition)

    # --- 1. the inspection ------------------------------------------------------------------------

    def _inspect(self, node: bytes, parts: list[BatchPart]) -> InspectBatch:
        keys = [
            InspectedKeys(part.partition, self._placement_digest(node, part), list(part.candidates))
            for part in parts
        ]
        return InspectBatch(keys, self._view.me, self._watch, self._number)

    def _on_inspected(self, node: bytes, parts: list[BatchPart], answer: Inspection) -> None:
        """Note the node's state of each key, or fail its parts if its answer is unusable."""
        keys = [(part, key) for part in parts for key in part.candidates]
        if answer.members != members_digest(self._view):
            self._fail(parts, node, "knows other members")
        elif len(answer.states) != len(keys):
            self._fail(parts, node, "left out some keys")
        else:
            self._inspections[node] = answer
            self._inspected[node] = keys
            for (part, key), state in zip(keys, answer.states, strict=True):
                part.states.setdefault(key, {})[node] = state

    def _fail(self, parts: list[BatchPart], node: bytes, problem: str) -> None:
        for part in parts:
            part.failures.append(f"{self._view.name_of(node)}, which {problem}")

    # --- 2. the barrier ---------------------------------------------------------------------------

    def _barrier(self, node: bytes, parts: list[BatchPart]) -> BatchBarrier:
        return BatchBarrier([part.partition for part in parts], self._names_processes)

    def _on_barrier(self, node: bytes, parts: list[BatchPart], answer: BarrierPassed) -> None:
        unflushed = dict(answer.unflushed)
        name_of = self._view.name_of
        for part in parts:
            if (silent := unflushed.get(part.partition)) is not None:
                part.failures.append(f"{name_of(node)}: does not reach {name_of(silent)}")

    # --- 3. the confirmation ----------------------------------------------------------------------

    def _confirm(self, node: bytes, parts: list[BatchPart]) -> ConfirmBatch:
        """Return the request that also makes ``node`` store the watermarks and the retry floor."""
        found = self._inspections
        partitions = tuple(part.partition for part in parts)
        # The request names each participant's progress at the inspection, which becomes its
        # watermark. With neighbourhoods, it also names the participant's process, so that the links
        # of its earlier processes are closed.
        if partitions not in self._lists:
            nodes = sorted(set().union(*{part.nodes for part in parts}))
            self._lists[partitions] = _ParticipantLists(
                sequences=[(each, found[each].sequence) for each in nodes],
                processes=[found[each].process for each in nodes if self._names_processes],
            )
        return ConfirmBatch(
            partitions=[(part.partition, self._placement_digest(node, part)) for part in parts],
            collector=self._view.me,
            number=self._number,
            boot=found[node].boot,
            members=members_digest(self._view),
            sequences=self._lists[partitions].sequences,
            retry_floor=max(part.retry_floor for part in parts),
            processes=self._lists[partitions].processes,
        )

    def _on_confirmed(self, node: bytes, parts: list[BatchPart], answer: Confirmed) -> None:
        """Remove the keys that were stored after the inspection (P5)."""
        keys = self._inspected[node]
        changed = [keys[index] for index in answer.changed if index < len(keys)]
        for part, key in changed:
            # If the batch has split, its other parts have their own confirmation.
            if part in parts and key in part.rows:
                del part.rows[key]
                part.blocked_by[key] = f"{self._view.name_of(node)}, which has just stored them"

    # --- 4. the collection ------------------------------------------------------------------------

    def _check(self, parts: list[BatchPart]) -> None:
        safety.assert_may_collect(self._view, self.transcript, parts)

    def _collect(self, node: bytes, parts: list[BatchPart]) -> CollectBatch:
        rows = [
            CollectRows(part.partition, self._placement_digest(node, part), _rows_on(node, part))
            for part in parts
        ]
        return CollectBatch(rows, self._inspections[node].boot)

    def _on_collected(self, node: bytes, parts: list[BatchPart], answer: Collected) -> None:
        sent = [(part, row.key) for part in parts for row in _rows_on(node, part)]
        collected = [sent[index] for index in answer.rows if index < len(sent)]
        for part, key in collected:
            part.collected.add(key)


def _rows_on(node: bytes, part: BatchPart) -> list[CollectRow]:
    """Return the eligible records that ``node`` holds."""
    return [row for key, row in part.rows.items() if part.states[key][node].digest]


def _turn_to_holders(part: BatchPart) -> None:
    """Send the last round only to the nodes that have something to delete."""
    part.is_confirmed = True
    part.nodes = frozenset(node for node in part.nodes if _rows_on(node, part))
