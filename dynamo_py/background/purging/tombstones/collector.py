"""The collector's side of a purge: takes each batch of due keys through the four rounds.

The *collector* of a partition is its first live primary in the oldest region. It handles a batch
from `dynamo_py.background.purging.scheduling` in these steps:

1. Reserve one of its watches on the participants.
2. Inspect the keys, and choose the records to purge or trim (`eligibility`).
3. Take those records through the other three rounds (`rounds`).
4. Count the results, and tell the scheduler what has blocked the remaining keys.

docs/design/tombstones.md shows why a deleted value cannot come back afterwards. That argument holds
for any number of concurrent collectors, so any primary may collect the keys that are overdue.

A *watch* is a numbered slot in which a participant notes whether it stores the batch's keys again.
A *part* is the keys of one partition in a batch. Its *rows* are the records that are still
eligible. The *retry floor* makes a strong bucket reject retries whose receipts have been removed
(`dynamo_py.requests.strong.floor`).
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial

import trio

from dynamo_py.background.purging.participants import can_share_rounds, participants
from dynamo_py.background.purging.scheduling.batches import BatchResult, Candidates
from dynamo_py.background.purging.scheduling.scheduler import PurgeScheduler
from dynamo_py.background.purging.tombstones import eligibility
from dynamo_py.background.purging.tombstones.round_runner import BatchPart, RoundRunner
from dynamo_py.background.purging.tombstones.rounds import BatchRounds
from dynamo_py.background.purging.tombstones.single_node import SingleNodeCollector
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import Record, decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import WATCHES_MAX
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import CollectRow, KeyState

log = get_logger("dynamo_py.purging.tombstones.collector")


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
        self._runner = RoundRunner(peers)
        self._view = view
        self._clock = clock
        self._random = random_
        self._busy_watches: set[int] = set()
        """The numbers of the participants' watches that serve a batch."""
        self._watch_freed = trio.lowlevel.ParkingLot()
        self._single_node = SingleNodeCollector(
            replica, floor, view, may_raise_floor=self._may_raise_floor, wall_ms=clock.wall_ms
        )
        self.scheduler = PurgeScheduler(
            due,
            view,
            permit=throttle.permit,
            collect=self._collect,
            is_slow=self._runner.is_slow,
            wall_ms=clock.wall_ms,
            random_=random_,
        )
        self.dropped = 0
        """Number of keys that this collector has purged since the node started."""
        self.trimmed = 0
        """Number of keys whose records this collector has trimmed since the node started."""

    async def run(self) -> None:
        """Purge and trim all eligible records, until cancelled."""
        await self.scheduler.run()

    def pause_while(self, condition: Callable[[], bool]) -> None:
        """Start no batch while ``condition`` holds, so that more urgent work goes first."""
        self.scheduler.pause_while(condition)

    async def _collect(self, keys: Mapping[int, Candidates]) -> dict[int, BatchResult]:
        """Purge or trim the ``keys`` that meet all conditions. Return each partition's result."""
        if self._replica.records.is_alone:
            return {each: self._collect_alone(each, keys[each]) for each in keys}
        # The partition matters only with older releases, for which a batch has just one.
        async with self._watch_for(min(keys)) as watch:
            view = self._view()
            parts = [BatchPart(each, keys[each], participants(view, each)) for each in sorted(keys)]
            # The random number identifies this inspection in the later rounds.
            batch = BatchRounds(view, watch, self._random.getrandbits(63))
            rounds = batch.in_order(partial(self._choose_rows, view))
            await self._runner.run(view, parts, rounds, batch.transcript)
        return {part.partition: self._finish(part) for part in parts}

    def _collect_alone(self, partition: int, candidates: Candidates) -> BatchResult:
        result = self._single_node.collect(partition, candidates)
        self._count(result.collected)
        return BatchResult(len(result.collected), result.blocked_by)

    @asynccontextmanager
    async def _watch_for(self, partition: int) -> AsyncIterator[int]:
        """Wait until one of this collector's watches is free, and yield its number."""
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

    # --- choosing the records ---------------------------------------------------------------------

    def _choose_rows(self, view: ClusterView, part: BatchPart) -> None:
        """Decide from the inspection which records to purge or trim."""
        primaries = [
            node
            for placement in (view.placement, *view.remote.values())
            for node in placement.preference_list(part.partition).primaries
        ]
        for key, states in part.states.items():
            if obstacle := eligibility.obstacle(states, primaries, view.name_of):
                part.blocked_by[key] = obstacle
            # The digest is 0 if no node has a record, so that there is nothing to collect.
            elif (state := eligibility.common_state(states)).digest:
                self._choose_row(part, key, state)

    def _choose_row(self, part: BatchPart, key: bytes, state: KeyState) -> None:
        """Add a row for a key whose replicas all have ``state``, unless the key has to wait."""
        # This is the digest of the record that was found old enough, or 0.
        old_digest = part.candidates[key]
        row = CollectRow(key, state.digest, is_dropped=eligibility.may_purge(state, old_digest))
        if row.is_dropped and not is_strong(key):
            part.rows[key] = row
            return
        # Only the record itself shows what there is to trim, and which *receipts* it has. These are
        # the stored results of strong writes, by which a retry is recognized.
        record = self._own_record(part.partition, row)
        if record is None:
            return
        if not (row.is_dropped or eligibility.may_trim(state, old_digest, record)):
            return
        # The floor must cover the receipts that are removed. The key waits if that floor would
        # still reject a write which a client may be retrying.
        floor = eligibility.retry_floor_for(row, record)
        if self._may_raise_floor(floor):
            part.rows[key] = row
            part.records[key] = record
            part.retry_floor = max(part.retry_floor, floor)

    def _own_record(self, partition: int, row: CollectRow) -> Record | None:
        """Return this node's record, or None unless it is the record that was inspected."""
        held = self._replica.record_or_none(partition, row.key)
        if held is None or digest_of(row.key, held) != row.digest:
            return None
        return decode_record(held)

    def _may_raise_floor(self, floor: int) -> bool:
        if not floor:
            return True
        now_ms = self._clock.wall_ms()
        return self._floor.may_rise_to(floor, now_ms=now_ms, age_ms=self._due.after_ms)

    # --- results ----------------------------------------------------------------------------------

    def _finish(self, part: BatchPart) -> BatchResult:
        """Count the keys that were collected, and return the partition's result."""
        reason = "; ".join(part.failures)
        # A failure after the confirmation concerns only the last round, which deletes.
        if reason and part.is_confirmed:
            # Either anti-entropy restores the records on the nodes that purged them, or the
            # remaining nodes purge them later.
            log.debug("tombstones not collected everywhere", reason=reason)
            return BatchResult(len(part.rows), part.blocked_by)
        if reason:
            log.debug("tombstones not collected yet", partition=part.partition, waits_for=reason)
            return BatchResult(0, dict.fromkeys(part.candidates, reason), has_failed=True)
        if part.collected:
            self._count(part.rows[key] for key in part.collected)
            log.debug("tombstones collected", partition=part.partition, keys=len(part.collected))
        return BatchResult(len(part.collected), part.blocked_by)

    def _count(self, collected: Iterable[CollectRow]) -> None:
        for row in collected:
            if row.is_dropped:
                self.dropped += 1
            else:
                self.trimmed += 1

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        return self.scheduler.blocked()

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "tombstones_collected_total": self.dropped,
            "trimmed_total": self.trimmed,
            "tombstones_pending": self._due.pending(),
            "tombstones_overdue_seconds": self.scheduler.backlog.overdue_s(),
        }
