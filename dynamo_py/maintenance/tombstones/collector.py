"""Tombstone collection: purges the tombstones that are no longer needed.

A tombstone may be purged when all of these conditions hold:

1. It is at least ``forget_after_s`` old, so no client is still retrying an older write.
2. Every member is up, and all agree on the membership and on the key's primaries.
3. Every replica of the key, on any member, is this same tombstone, and is committed to disk.
4. No member holds a hint for the key.
5. Every request and message that started before conditions 3 and 4 were checked has finished, and
   no member has stored the key or a hint for it since that check.

Age alone is never enough to purge a tombstone. Expired values are purged under the same rules. A
record that still has a value is *trimmed* when all its primaries hold the same record: the metadata
that is needed only to recognize older writes is removed.

The *collector* of a partition is its first live primary in the oldest region. It takes each batch
of keys that are due (`dynamo_py.maintenance.tombstones.sweeps`) through four rounds, which span all
regions. Each round starts when the previous round has been answered:

    request      sent to        the node's task
    InspectKeys  every member   report what is on disk, and watch these keys from now on
    Barrier      every member   finish running work, and wait until its messages have arrived
    Confirm      every member   finish running work again; report keys stored since the inspection
    Collect      the holders    purge or trim the records that are still unchanged

`TombstoneCollector.blocked` reports what is holding up the collection. docs/design/tombstones.md
shows step by step why a deleted value cannot come back afterwards. That argument holds for any
number of concurrent collectors, so any primary may collect the keys that are overdue.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping

import msgspec
import trio

from dynamo_py.causality import decode_outline, decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import Damaged, DynamoError, StorageError
from dynamo_py.maintenance.peer_calls import ANSWER_S, M, send, wait_reply
from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.maintenance.tombstones.sweeps import BatchResult, Candidates, Sweeps
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.tombstones.collection_candidates import is_gone_at, is_overgrown, trimmed
from dynamo_py.replica.tombstones.due_index import DueIndex
from dynamo_py.replica.tombstones.inspections import DAMAGED, WATCHES_MAX
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.runtime.environment import Clock
from dynamo_py.strong.floor import RetryFloor
from dynamo_py.strong.receipts import floor_after_collection
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.tombstones import (
    Barrier,
    Collect,
    Collected,
    CollectRow,
    Confirm,
    Confirmed,
    Inspection,
    InspectKeys,
    KeyState,
)

BARRIER_S = 30.0
"""Timeout for a member to finish its running work at a barrier."""

log = get_logger(__name__)


class _RoundFailedError(Exception):
    """A round of the collection cannot complete now. The argument names the nodes that block it."""


class _Batch(msgspec.Struct):
    """Keys of one partition that go through the rounds of a collection together."""

    partition: int
    keys: list[bytes]
    candidates: Candidates
    view: ClusterView
    number: int
    inspections: dict[bytes, Inspection] = msgspec.field(default_factory=dict)
    rows: dict[bytes, CollectRow] = msgspec.field(default_factory=dict)
    """The records that are still eligible for collection after the rounds so far, by key."""
    retry_floor: int = 0
    """The retry floor that all members must store before the receipts of strong writes in ``rows``
    are removed. See `dynamo_py.strong.floor`."""

    def digest_for(self, node: bytes) -> int:
        """Return the digest of the partition's placement in the region of ``node``."""
        return self.view.placement_of(node).digest(self.partition)

    @property
    def members(self) -> list[bytes]:
        return sorted(self.view.nodes)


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
        self._peers = peers
        self._view = view
        self._clock = clock
        self._random = random_
        self._watches = [trio.Lock() for _ in range(WATCHES_MAX)]
        """One lock for each of the members' watches, which serve one batch at a time."""
        self.sweeps = Sweeps(due, view, throttle.permit, self._collect, clock.wall_ms, random_)
        self.dropped = 0
        """Number of keys that this collector has purged since the node started."""
        self.trimmed = 0
        """Number of keys whose records this collector has trimmed since the node started."""

    async def run(self) -> None:
        """Purge and trim all eligible records, until cancelled."""
        await self.sweeps.run()

    async def _collect(self, partition: int, candidates: Candidates) -> BatchResult:
        """Purge or trim the ``candidates`` that meet all conditions."""
        if self._replica.records.is_alone:
            return self._collect_locally(partition, candidates)
        async with self._watches[partition % WATCHES_MAX]:
            number = self._random.getrandbits(63)
            batch = _Batch(partition, list(candidates), candidates, self._view(), number)
            try:
                return await self._run_rounds(batch)
            except _RoundFailedError as error:
                log.debug("tombstones not collected yet", partition=partition, waits_for=str(error))
                return BatchResult(0, dict.fromkeys(candidates, str(error)), has_failed=True)

    async def _run_rounds(self, batch: _Batch) -> BatchResult:
        blocked_by: dict[bytes, str] = {}
        await self._inspect(batch, blocked_by)
        if batch.rows:
            await self._ask_all(batch, Barrier(batch.partition), Done, wait_s=BARRIER_S)
            await self._confirm(batch, blocked_by)
        return BatchResult(await self._collect_rows(batch) if batch.rows else 0, blocked_by)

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
            self._floor.raise_to(floor, _ignore)
            rows.append(row)
        collected = [rows[index] for index in self._replica.collect(partition, rows)]
        self.dropped += sum(row.is_dropped for row in collected)
        self.trimmed += sum(not row.is_dropped for row in collected)
        return BatchResult(len(collected), blocked_by)

    # --- the rounds -----------------------------------------------------------------------------

    async def _inspect(self, batch: _Batch, blocked_by: dict[bytes, str]) -> None:
        view = batch.view
        questions = {
            node: InspectKeys(
                batch.partition, batch.digest_for(node), view.me, batch.number, batch.keys
            )
            for node in batch.members
        }
        batch.inspections = await self._ask_each(batch, questions, Inspection, wait_s=ANSWER_S)
        for node, inspection in batch.inspections.items():
            if inspection.members != view.members.digest:
                raise _RoundFailedError(f"{view.name_of(node)}, which knows other members")
            if len(inspection.states) != len(batch.keys):
                raise _RoundFailedError(f"{view.name_of(node)}, which left out some keys")
        for index, key in enumerate(batch.keys):
            states = {node: found.states[index] for node, found in batch.inspections.items()}
            obstacle = _obstacle(view, batch.partition, states)
            if obstacle:
                blocked_by[key] = obstacle
                continue
            row = self._row(batch, key, states)
            if row is not None and (floor := self._floor_for(batch.partition, row)) is not None:
                batch.rows[key] = row
                batch.retry_floor = max(batch.retry_floor, floor)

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
        self, batch: _Batch, key: bytes, states: Mapping[bytes, KeyState]
    ) -> CollectRow | None:
        """Decide whether to purge or trim a key whose replicas all agree. None means neither."""
        digest = max(state.digest for state in states.values())
        is_gone = all(state.is_gone for state in states.values() if state.digest)
        is_old = digest == batch.candidates[key]
        if is_gone and is_old:
            return CollectRow(key, digest, True) if digest else None
        try:
            copy = self._replica.get(batch.partition, key)
        except Damaged:
            return None
        if copy is None or digest_of(key, copy) != digest:
            return None
        record = decode_record(copy)
        if trimmed(record) is record or not (is_overgrown(record) or (is_old and not is_gone)):
            return None
        return CollectRow(key, digest, False)

    async def _confirm(self, batch: _Batch, blocked_by: dict[bytes, str]) -> None:
        """Run the `Confirm` round. Keys that were stored after the inspection leave the batch.

        Before it replies, each member stores the watermarks of all members. A watermark is the
        number of batches that a member's store had committed, and is used to detect rollbacks.
        """
        view = batch.view
        sequences = [(node, i.sequence) for node, i in batch.inspections.items() if i.sequence]
        answers = await self._ask_each(
            batch,
            {
                node: Confirm(
                    batch.partition,
                    batch.digest_for(node),
                    view.me,
                    batch.number,
                    batch.inspections[node].boot,
                    view.members.digest,
                    sequences,
                    batch.retry_floor,
                )
                for node in batch.members
            },
            Confirmed,
            wait_s=BARRIER_S,
        )
        for node, answer in answers.items():
            for index in answer.changed:
                key = batch.keys[index] if index < len(batch.keys) else b""
                if batch.rows.pop(key, None) is not None:
                    blocked_by[key] = f"{view.name_of(node)}, which has just stored them"

    async def _collect_rows(self, batch: _Batch) -> int:
        """Tell the holders to purge or trim their records. Return the number of keys collected."""
        rows = list(batch.rows.values())
        index_of = {key: index for index, key in enumerate(batch.keys)}
        messages: dict[bytes, Message] = {}
        for node, inspection in batch.inspections.items():
            held_rows = [row for row in rows if inspection.states[index_of[row.key]].digest]
            if held_rows:
                messages[node] = Collect(
                    batch.partition, batch.digest_for(node), inspection.boot, held_rows
                )
        collected: dict[bytes, CollectRow] = {}
        try:
            answers = await self._ask_each(batch, messages, Collected, wait_s=ANSWER_S)
        except _RoundFailedError as error:
            # Either anti-entropy restores the records on the nodes that purged them, or the
            # remaining nodes purge them later.
            log.debug("tombstones not collected everywhere", reason=str(error))
            return len(rows)
        for node, answer in answers.items():
            sent = messages[node]
            assert isinstance(sent, Collect)
            for index in answer.rows:
                if index < len(sent.rows):
                    collected[sent.rows[index].key] = sent.rows[index]
        self.dropped += sum(row.is_dropped for row in collected.values())
        self.trimmed += sum(not row.is_dropped for row in collected.values())
        log.debug("tombstones collected", partition=batch.partition, keys=len(collected))
        return len(collected)

    # --- requests ---------------------------------------------------------------------------------

    async def _ask_all(
        self, batch: _Batch, message: Message, kind: type[M], *, wait_s: float
    ) -> dict[bytes, M]:
        """Send ``message`` to every member, and return the replies by node.

        Members that are down are asked too, which makes the round fail.
        """
        return await self._ask_each(
            batch, dict.fromkeys(batch.members, message), kind, wait_s=wait_s
        )

    async def _ask_each(
        self, batch: _Batch, messages: Mapping[bytes, Message], kind: type[M], *, wait_s: float
    ) -> dict[bytes, M]:
        replies = {
            node: send(self._peers, batch.view, node, message, wait_s=wait_s)
            for node, message in messages.items()
        }
        answers: dict[bytes, M] = {}
        problems = []
        for node, reply in replies.items():
            try:
                answers[node] = await wait_reply(reply, kind)
            except DynamoError as error:
                problems.append(f"{batch.view.name_of(node)}: {error.message}")
        if problems:
            raise _RoundFailedError("; ".join(problems))
        return answers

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


def _ignore(error: StorageError | None) -> None:
    """Ignore the floor's commit result. The removal that follows cannot commit before the floor."""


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
