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

The *collector* of a partition is its first live primary in the oldest region. It takes up to
`KEYS_MAX` candidate keys (`dynamo_py.replica.tombstones.collection_candidates`) at a time through
four rounds, which span all regions. Each round starts when the previous round has been answered:

    request      sent to        the node's task
    InspectKeys  every member   report what is on disk, and watch these keys from now on
    Barrier      every member   finish running work, and wait until its messages have arrived
    Confirm      every member   finish running work again; report keys stored since the inspection
    Collect      the holders    purge or trim the records that are still unchanged

`TombstoneCollector.blocked` reports what is holding up the collection. docs/design/tombstones.md
shows step by step why a deleted value cannot come back afterwards.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter

import msgspec
import trio

from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import Damaged, DynamoError, StorageError
from dynamo_py.maintenance.peer_calls import ANSWER_S, M, send, wait_reply
from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.tombstones.collection_candidates import (
    CollectionCandidates,
    is_gone_at,
    is_overgrown,
    trimmed,
)
from dynamo_py.replica.tombstones.inspections import WATCHES_MAX
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.lifetimes import for_each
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

KEYS_MAX = 100
"""Maximum number of keys in one batch. A round needs as many messages for one key as for a
hundred."""
BARRIER_S = 30.0
"""Timeout for a member to finish its running work at a barrier."""
POLL_S = 1.0
"""Interval between checks for candidate keys while no key is due for collection."""
RETRY_S = 2.0
"""Delay before the collection of a blocked key is retried."""
PARTITIONS_PER_STEP = 16
"""Number of partitions checked between two trio checkpoints (up to 3,000 candidates, in 0.5 ms)."""
SCAN_ROWS = 200
"""Number of rows that the scan for candidates reads per throttle permit."""
SCAN_PAGE_ROWS = 10
"""Fixed cost of reading a page, expressed in rows. It is added to the rows that the page
contains."""
SCAN_INTERVAL_S = 3600.0
"""Interval between full scans, which find the candidate keys that were not recorded when
written."""

_BLOCKED_BY = attrgetter("blocked_by")

log = get_logger(__name__)


class _RoundFailedError(Exception):
    """A round of the collection cannot complete now. The argument names the nodes that block it."""


class _Batch(msgspec.Struct):
    """Keys of one partition that go through the rounds of a collection together."""

    partition: int
    keys: list[bytes]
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
        candidates: CollectionCandidates,
        floor: RetryFloor,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        throttle: Throttle,
        *,
        clock: Clock,
        random_: random.Random,
        after_s: float,
    ) -> None:
        """``after_s`` must equal the minimum age that ``candidates`` uses. The shorter it is, the
        more often the collector checks for keys that are due."""
        self._replica = replica
        self._candidates = candidates
        self._floor = floor
        self._peers = peers
        self._view = view
        self._throttle = throttle
        self._clock = clock
        self._random = random_
        self._set_pace(after_s)
        self._scan_wanted = trio.Event()
        self._pauses: list[Callable[[], bool]] = []
        self.dropped = 0
        """Number of keys that this collector has purged since the node started."""
        self.trimmed = 0
        """Number of keys whose records this collector has trimmed since the node started."""

    def pause_while(self, condition: Callable[[], bool]) -> None:
        """Start no batch while ``condition`` holds, so that more urgent work goes first."""
        self._pauses.append(condition)

    def set_age(self, after_s: float) -> None:
        """Collect tombstones once they are ``after_s`` seconds old."""
        after_ms = int(after_s * 1000)
        self._candidates.set_age(after_ms=after_ms, together_ms=2 * after_ms)
        self._set_pace(after_s)

    def _set_pace(self, after_s: float) -> None:
        """Set polling intervals that suit candidates which become due after ``after_s`` seconds."""
        self._after_ms = int(after_s * 1000)
        self._poll_s = min(POLL_S, max(0.05, after_s / 4))
        self._retry_s = min(RETRY_S, self._poll_s * 2)

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Purge and trim all eligible records, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._scan_periodically)
            while True:
                if not await self._collect_due():
                    await trio.sleep(self._poll_s)
                if self._candidates.has_overflowed and not self._candidates.is_half_full:
                    # Some candidates were dropped because the list was full. It has space again
                    # now.
                    self._scan_wanted.set()

    async def _collect_due(self) -> bool:
        """Run one batch for each of this collector's partitions. Return True on any progress."""
        partitions = self._candidates.partitions()
        if not (partitions and self._view().remote):
            return await self._collect_in_turn(partitions)
        # A batch takes four long round trips, so each of the members' watches is used concurrently.
        results = []

        async def collect(watch: int) -> None:
            own = [partition for partition in partitions if partition % WATCHES_MAX == watch]
            results.append(await self._collect_in_turn(own))

        await for_each(range(WATCHES_MAX), collect, at_once=WATCHES_MAX)
        return any(results)

    async def _collect_in_turn(self, partitions: Iterable[int]) -> bool:
        has_collected = False
        for number, partition in enumerate(partitions, 1):
            if not number % PARTITIONS_PER_STEP:
                await trio.lowlevel.checkpoint()
            if any(is_paused() for is_paused in self._pauses):
                break
            view = self._view()
            if self._is_collector(view, partition):
                keys = self._candidates.due(partition, KEYS_MAX)
                if keys and not _down(view):
                    await self._throttle.permit()
                    has_collected |= await self._collect(view, partition, keys)
            elif view.me not in view.route(partition).primaries:
                self._candidates.drop_all(partition)
        return has_collected

    @staticmethod
    def _is_collector(view: ClusterView, partition: int) -> bool:
        ups = (node for node in view.route(partition).primaries if view.is_up(node))
        return next(ups, None) == view.me and view.region == view.regions.oldest

    async def _collect(self, view: ClusterView, partition: int, keys: list[bytes]) -> bool:
        """Take ``keys`` through the four rounds. Return whether any key was purged or trimmed."""
        batch = _Batch(partition, keys, view, self._random.getrandbits(63))
        blocked_by: dict[bytes, str] = {}
        collected = 0
        try:
            if self._replica.records.is_alone:
                collected = self._collect_locally(partition, keys)
            else:
                await self._inspect(batch, blocked_by)
            if batch.rows:
                await self._ask_all(batch, Barrier(partition), Done, wait_s=BARRIER_S)
                await self._confirm(batch, blocked_by)
            if batch.rows:
                collected = await self._collect_rows(batch)
        except _RoundFailedError as error:
            blocked_by = dict.fromkeys(keys, str(error))
            log.debug("tombstones not collected yet", partition=partition, waits_for=str(error))
        until_ms = self._clock.wall_ms() + int(self._retry_s * 1000)
        for key in keys:
            self._candidates.postpone(
                partition, key, until_ms=until_ms, blocked_by=blocked_by.get(key, "")
            )
        return collected > 0

    def _collect_locally(self, partition: int, keys: Iterable[bytes]) -> int:
        """Collect keys on a node that is the only member. Return the number of keys collected.

        There are no other nodes to ask or to wait for, so even a short-lived process collects its
        tombstones.
        """
        collected = 0
        for key in keys:
            try:
                held = self._replica.get(partition, key)
            except Damaged:
                continue
            if held is None or self._replica.hints.get_or_nothing(partition, key) is not None:
                continue
            is_old = self._candidates.is_old(partition, key)
            is_gone = is_old and is_gone_at(decode_record(held), self._clock.wall_ms())
            row = CollectRow(key, digest_of(key, held), is_gone)
            floor = self._floor_for(partition, row)
            if floor is None:
                continue
            self._floor.raise_to(floor, _ignore)
            if self._replica.collect(partition, key, row.digest, is_dropped=is_gone):
                collected += 1
                self.dropped += is_gone
                self.trimmed += not is_gone
        return collected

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
            row = self._row(batch.partition, key, states)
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
        now_ms, age_ms = self._clock.wall_ms(), self._after_ms
        return floor if self._floor.may_rise_to(floor, now_ms=now_ms, age_ms=age_ms) else None

    def _row(
        self, partition: int, key: bytes, states: Mapping[bytes, KeyState]
    ) -> CollectRow | None:
        """Decide whether to purge or trim a key whose replicas all agree. None means neither."""
        digest = max(state.digest for state in states.values())
        is_gone = all(state.is_gone for state in states.values() if state.digest)
        is_old = self._candidates.is_old(partition, key)
        if is_gone and is_old:
            return CollectRow(key, digest, True) if digest else None
        try:
            copy = self._replica.get(partition, key)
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
        await self._throttle.permit()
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

    # --- finding candidates ---------------------------------------------------------------------

    async def _scan_periodically(self) -> None:
        while True:
            self._candidates.has_overflowed = False
            self._scan_wanted = trio.Event()
            await self._scan()
            with trio.move_on_after(SCAN_INTERVAL_S):
                await self._scan_wanted.wait()

    async def _scan(self) -> None:
        """Find and record all candidate keys in the partitions of which this node is a primary."""
        count, read = self._view().ring.partitions, SCAN_ROWS
        # Start at a random partition, so that short-lived processes eventually cover all of them.
        first = self._random.randrange(count)
        for partition in (*range(first, count), *range(first)):
            start: bytes | None = b""
            while start is not None:
                if read >= SCAN_ROWS:
                    await self._throttle.permit()
                    read = 0
                view = self._view()
                if not view.is_primary(partition, view.me):
                    break
                page = self._replica.scan(partition, start, SCAN_ROWS)
                for key, encoded in page.rows:
                    self._candidates.note(partition, key, decode_record(encoded))
                start = page.next_start
                read += len(page.rows) + SCAN_PAGE_ROWS
            if self._replica.records.is_alone:
                self._collect_locally(partition, self._candidates.due(partition, KEYS_MAX))

    # --- reports ----------------------------------------------------------------------------------

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        view = self._view()
        down = _down(view)
        down_are = _which_are_down(view, down) if down else ""
        found: Counter[str] = Counter()
        now_ms = self._clock.wall_ms()
        for partition in self._candidates.partitions():
            if self._is_collector(view, partition):
                candidates = self._candidates.in_partition(partition)
                if down:
                    found.update(
                        down_are if each.due_ms <= now_ms else each.blocked_by
                        for each in candidates
                    )
                else:
                    # This counts tens of thousands of candidates in 1 ms.
                    found.update(map(_BLOCKED_BY, candidates))
        del found[""]
        return [(keys, reason) for reason, keys in found.most_common()]

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "tombstones_collected_total": self.dropped,
            "trimmed_total": self.trimmed,
            "tombstones_pending": self._candidates.count,
        }

    def _check(self) -> None:
        self._candidates._check()


def _ignore(error: StorageError | None) -> None:
    """Ignore the floor's commit result. The removal that follows cannot commit before the floor."""


def _down(view: ClusterView) -> list[bytes]:
    """Return the members that are down, sorted by name."""
    down = [node for node in view.nodes if not view.is_up(node)]
    return sorted(down, key=view.name_of)


def _which_are_down(view: ClusterView, down: Iterable[bytes]) -> str:
    names = [view.name_of(node) for node in down]
    return f"{' and '.join(names)}, which {'is' if len(names) == 1 else 'are'} down"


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
