"""Tombstone collection: purges the tombstones that are no longer needed.

A tombstone may be purged when all of these conditions hold:

1. It is at least ``forget_after_s`` old, so no client is still retrying an older write.
2. Every *participant*, a member that may have records of the key's partition, is up. All of them
   agree on the membership, the roster and the key's primaries.
3. Every replica of the key, on any member, is this same tombstone, and is committed to disk.
4. No member holds a hint for the key.
5. Every request and message that started before conditions 3 and 4 were checked has finished, and
   no member has stored the key or a hint for it since that check.

Age alone is never enough to purge a tombstone. Expired values are purged under the same rules. A
record that still has a value is *trimmed* when all its primaries hold the same record: the metadata
that is needed only to recognize older writes is removed.

The *collector* of a partition is its first live primary in the oldest region. It takes each batch
of keys that are due (`dynamo_py.purging.tombstones.sweeps`) through four rounds, which span all
regions. A batch may have keys of many partitions. Each round starts when the partition's
participants have answered the previous round (`dynamo_py.purging.tombstones.rounds`):

    request       sent to        the node's task
    InspectBatch  participants   report what is on disk, and watch these keys from now on
    BatchBarrier  participants   finish running work, and wait until its messages have arrived
    ConfirmBatch  participants   finish running work again; report keys stored since the inspection
    CollectBatch  the holders    purge or trim the records that are still unchanged

`TombstoneCollector.blocked` reports what is holding up the collection. docs/design/tombstones.md
shows step by step why a deleted value cannot come back afterwards. That argument holds for any
number of concurrent collectors, so any primary may collect the keys that are overdue.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial

import trio

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import decode_outline, decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import Damaged
from dynamo_py.observability.log import get_logger
from dynamo_py.purging.tombstones.batches import BatchResult, Candidates
from dynamo_py.purging.tombstones.participants import (
    can_share_rounds,
    members_digest,
    participants,
)
from dynamo_py.purging.tombstones.rounds import BatchPart, PurgeRound, PurgeRounds
from dynamo_py.purging.tombstones.sweeps import Sweeps
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.tombstones.collection_candidates import is_gone_at, is_overgrown, trimmed
from dynamo_py.replica.tombstones.due_index import DueIndex
from dynamo_py.replica.tombstones.inspections import DAMAGED, WATCHES_MAX
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Clock
from dynamo_py.strong.floor import RetryFloor
from dynamo_py.strong.receipts import floor_after_collection
from dynamo_py.wire.client.buckets import is_strong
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
    KeyState,
)

BARRIER_S = 30.0
"""Timeout for a member to finish its running work at a barrier."""

log = get_logger(__name__)


class _Batch:
    """Builds the requests for one batch, and notes the answers in its parts."""

    def __init__(self, view: ClusterView, watch: int, number: int) -> None:
        self._view = view
        self._watch = watch
        self._number = number
        self._names_processes = view.members.has_neighbourhoods
        self._inspections: dict[bytes, Inspection] = {}
        self._inspected: dict[bytes, list[tuple[BatchPart, bytes]]] = {}
        """The keys that each node watches, in the order of its inspection."""

    def rounds(self, choose_rows: Callable[[BatchPart], None]) -> list[PurgeRound]:
        """Return the four rounds. ``choose_rows`` evaluates the inspection of a part."""
        return [
            PurgeRound(self._inspect, Inspection, self._on_inspected, ANSWER_S, choose_rows),
            PurgeRound(self._barrier, BarrierPassed, self._on_barrier, BARRIER_S),
            PurgeRound(self._confirm, Confirmed, self._on_confirmed, BARRIER_S, _turn_to_holders),
            PurgeRound(self._collect, Collected, self._on_collected, ANSWER_S),
        ]

    def _placed(self, node: bytes, part: BatchPart) -> tuple[int, int]:
        """Return the partition, and the digest of its placement in the region of ``node``."""
        return part.partition, self._view.placement_of(node).digest(part.partition)

    def _inspect(self, node: bytes, parts: list[BatchPart]) -> InspectBatch:
        keys = [InspectedKeys(*self._placed(node, part), list(part.candidates)) for part in parts]
        return InspectBatch(keys, self._view.me, self._watch, self._number)

    def _on_inspected(self, node: bytes, parts: list[BatchPart], answer: Inspection) -> None:
        keys = [(part, key) for part in parts for key in part.candidates]
        agrees = answer.members == members_digest(self._view)
        if not agrees or len(answer.states) != len(keys):
            problem = "left out some keys" if agrees else "knows other members"
            for part in parts:
                part.failures.append(f"{self._view.name_of(node)}, which {problem}")
            return
        self._inspections[node], self._inspected[node] = answer, keys
        for (part, key), state in zip(keys, answer.states, strict=True):
            part.states.setdefault(key, {})[node] = state

    def _barrier(self, node: bytes, parts: list[BatchPart]) -> BatchBarrier:
        return BatchBarrier([part.partition for part in parts], self._names_processes)

    def _on_barrier(self, node: bytes, parts: list[BatchPart], answer: BarrierPassed) -> None:
        unflushed, name_of = dict(answer.unflushed), self._view.name_of
        for part in parts:
            if (silent := unflushed.get(part.partition)) is not None:
                part.failures.append(f"{name_of(node)}: does not reach {name_of(silent)}")

    def _confirm(self, node: bytes, parts: list[BatchPart]) -> ConfirmBatch:
        """Return the request that also makes ``node`` store the other participants' watermarks.

        A watermark is the number of batches that a node's store had committed, and is used to
        detect rollbacks.
        """
        found = self._inspections
        nodes = sorted(set().union(*{part.nodes for part in parts}))
        return ConfirmBatch(
            [self._placed(node, part) for part in parts],
            self._view.me,
            self._number,
            found[node].boot,
            members_digest(self._view),
            [(each, found[each].sequence) for each in nodes],
            max(part.retry_floor for part in parts),
            [found[each].process for each in nodes if self._names_processes],
        )

    def _on_confirmed(self, node: bytes, parts: list[BatchPart], answer: Confirmed) -> None:
        """Remove the keys that were stored after the inspection."""
        keys = self._inspected[node]
        for part, key in (keys[index] for index in answer.changed if index < len(keys)):
            # If the batch has split, its other parts have their own confirmation.
            if part in parts and part.rows.pop(key, None) is not None:
                part.blocked_by[key] = f"{self._view.name_of(node)}, which has just stored them"

    def _collect(self, node: bytes, parts: list[BatchPart]) -> CollectBatch:
        rows = [CollectRows(*self._placed(node, part), _rows_on(node, part)) for part in parts]
        return CollectBatch(rows, self._inspections[node].boot)

    def _on_collected(self, node: bytes, parts: list[BatchPart], answer: Collected) -> None:
        sent = [(part, row.key) for part in parts for row in _rows_on(node, part)]
        for part, key in (sent[index] for index in answer.rows if index < len(sent)):
            part.collected.add(key)


def _rows_on(node: bytes, part: BatchPart) -> list[CollectRow]:
    """Return the eligible records that ``node`` holds."""
    return [row for key, row in part.rows.items() if part.states[key][node].digest]


def _turn_to_holders(part: BatchPart) -> None:
    part.is_confirmed = True
    part.nodes = frozenset(node for node in part.nodes if _rows_on(node, part))


class TombstoneCollector:
    """Purges the tombstones of the partitions in which this node is the first live primary."""

    def __init__(
        self,
        replica: Replica,
        due: DueIndex,
        floor: RetryFloor,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        throttle: Throttle,
        *,
        clock: Clock,
        random_: random.Random,
    ) -> None:
        self._replica = replica
        self._due = due
        self._floor = floor
        self._rounds = PurgeRounds(peers)
        self._view = view
        self._clock = clock
        self._random = random_
        self._busy_watches: set[int] = set()
        """The numbers of the participants' watches that serve a batch."""
        self._watch_freed = trio.lowlevel.ParkingLot()
        self.sweeps = Sweeps(
            due, view, throttle.permit, self._collect, self._rounds.is_slow, clock.wall_ms, random_
        )
        self.dropped = 0
        """Number of keys that this collector has purged since the node started."""
        self.trimmed = 0
        """Number of keys whose records this collector has trimmed since the node started."""

    async def run(self) -> None:
        """Purge and trim all eligible records, until cancelled."""
        await self.sweeps.run()

    async def _collect(self, keys: Mapping[int, Candidates]) -> dict[int, BatchResult]:
        """Purge or trim the ``keys`` that meet all conditions. Return each partition's result."""
        if self._replica.records.is_alone:
            return {each: self._collect_locally(each, keys[each]) for each in keys}
        async with self._watch_for(min(keys)) as watch:
            view = self._view()
            parts = [BatchPart(each, keys[each], participants(view, each)) for each in sorted(keys)]
            batch = _Batch(view, watch, self._random.getrandbits(63))
            await self._rounds.run(view, parts, batch.rounds(partial(self._choose_rows, view)))
        return {part.partition: self._finish(part) for part in parts}

    @asynccontextmanager
    async def _watch_for(self, partition: int) -> AsyncIterator[int]:
        """Reserve a watch on all nodes, and yield its number."""
        # Releases before 0.5 derive the watch from the partition.
        is_free_choice = can_share_rounds(self._view(), partition)
        usable = set(range(WATCHES_MAX)) if is_free_choice else {partition % WATCHES_MAX}
        while usable <= self._busy_watches:
            await self._watch_freed.park()
        watch = min(usable - self._busy_watches)
        self._busy_watches.add(watch)
        try:
            yield watch
        finally:
            self._busy_watches.remove(watch)
            self._watch_freed.unpark_all()

    def _finish(self, part: BatchPart) -> BatchResult:
        """Count the keys that were collected, and return the partition's result."""
        reason = "; ".join(part.failures)
        if reason and part.is_confirmed:
            # Either anti-entropy restores the records on the nodes that purged them, or the
            # remaining nodes purge them later.
            log.debug("tombstones not collected everywhere", reason=reason)
            return BatchResult(len(part.rows), part.blocked_by)
        if reason:
            log.debug("tombstones not collected yet", partition=part.partition, waits_for=reason)
            return BatchResult(0, dict.fromkeys(part.candidates, reason), has_failed=True)
        if part.collected:
            dropped = sum(part.rows[key].is_dropped for key in part.collected)
            self.dropped += dropped
            self.trimmed += len(part.collected) - dropped
            log.debug("tombstones collected", partition=part.partition, keys=len(part.collected))
        return BatchResult(len(part.collected), part.blocked_by)

    def _collect_locally(self, partition: int, candidates: Candidates) -> BatchResult:
        """Collect keys on a node that is the only member.

        There are no other nodes to ask or to wait for, so even a short-lived process collects its
        tombstones.
        """
        rows, blocked_by = [], {}
        for key, old_digest in candidates.items():
            try:
                held = self._replica.get(partition, key)
            except Damaged:
                blocked_by[key] = f"{self._view().name_of(self._view().me)}, which {DAMAGED}"
                continue
            if held is None or self._replica.hints.get_or_nothing(partition, key) is not None:
                continue
            digest, record = digest_of(key, held), decode_outline(held)
            is_old = digest == old_digest
            if not (is_old or is_overgrown(record)):
                continue
            is_gone = is_old and is_gone_at(record, self._clock.wall_ms())
            row = CollectRow(key, digest, is_gone)
            floor = self._floor_for(partition, row)
            if floor is None:
                continue
            # The removal that follows cannot commit before the floor.
            self._floor.raise_to(floor, ignore)
            rows.append(row)
        if rows:
            self._replica.records.before_forgetting()
        collected = [rows[index] for index in self._replica.collect(partition, rows)]
        self.dropped += sum(row.is_dropped for row in collected)
        self.trimmed += sum(not row.is_dropped for row in collected)
        return BatchResult(len(collected), blocked_by)

    def _choose_rows(self, view: ClusterView, part: BatchPart) -> None:
        """Decide from the inspection which records to purge or trim."""
        for key, states in part.states.items():
            if obstacle := _obstacle(view, part.partition, states):
                part.blocked_by[key] = obstacle
                continue
            row = self._row(part, key, states)
            if row is not None and (floor := self._floor_for(part.partition, row)) is not None:
                part.rows[key] = row
                part.retry_floor = max(part.retry_floor, floor)

    def _floor_for(self, partition: int, row: CollectRow) -> int | None:
        """Return the retry floor that collecting ``row`` requires, or None if it has to wait."""
        if not is_strong(row.key):
            return 0
        copy = self._replica.record_or_none(partition, row.key)
        if copy is None or digest_of(row.key, copy) != row.digest:
            return None
        floor = floor_after_collection(decode_record(copy), is_dropped=row.is_dropped)
        now_ms, age_ms = self._clock.wall_ms(), self._due.after_ms
        return floor if self._floor.may_rise_to(floor, now_ms=now_ms, age_ms=age_ms) else None

    def _row(
        self, part: BatchPart, key: bytes, states: Mapping[bytes, KeyState]
    ) -> CollectRow | None:
        """Decide whether to purge or trim a key whose replicas all agree. None means neither."""
        digest = max(state.digest for state in states.values())
        is_gone = all(state.is_gone for state in states.values() if state.digest)
        is_old = digest == part.candidates[key]
        if is_gone and is_old:
            return CollectRow(key, digest, True) if digest else None
        try:
            copy = self._replica.get(part.partition, key)
        except Damaged:
            return None
        if copy is None or digest_of(key, copy) != digest:
            return None
        record = decode_record(copy)
        if trimmed(record) is record or not (is_overgrown(record) or (is_old and not is_gone)):
            return None
        return CollectRow(key, digest, False)

    # --- reports ----------------------------------------------------------------------------------

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        return self.sweeps.blocked()

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "tombstones_collected_total": self.dropped,
            "trimmed_total": self.trimmed,
            "tombstones_pending": self._due.pending(),
            "tombstones_overdue_seconds": self.sweeps.overdue_s(),
        }


def _obstacle(view: ClusterView, partition: int, states: Mapping[bytes, KeyState]) -> str:
    """Return the reason that the members' ``states`` block collecting a key, or "" if none do."""
    for node, state in states.items():
        if state.obstacle:
            return f"{view.name_of(node)}, which {state.obstacle}"
    digests: dict[int, bytes] = {}
    for node, state in states.items():
        if state.digest:
            digests.setdefault(state.digest, node)
    if len(digests) > 1:
        names = sorted(view.name_of(node) for node in digests.values())
        return f"{' and '.join(names)}, whose copies differ"
    if all(state.is_gone for state in states.values()):
        return ""  # A member that has no record of the key has no older version either.
    # A member that was just removed remains a primary until other nodes take over its tokens.
    placements = (view.placement, *view.remote.values())
    primaries = [node for each in placements for node in each.preference_list(partition).primaries]
    missing = [n for n in primaries if n not in states or not states[n].digest]
    if missing:
        return f"{view.name_of(missing[0])}, which has no copy of them yet"
    return ""
