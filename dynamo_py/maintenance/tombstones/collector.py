"""Tombstone collection: drops the tombstones that nothing needs any more.

When may a tombstone go? When all of this holds:

1. It is at least ``forget_after_s`` old, so that no client repeats an older write any more.
2. Every member is up, and agrees on who the members are and who holds the key.
3. Every copy of the key, on any member, is this same tombstone, committed and on disk.
4. No member holds a hint for the key.
5. Every request and message from before 3 and 4 were checked has ended, and no member has stored
   the key or a hint for it since.

No tombstone goes by its age alone. An expired value goes by the same rules. A record that keeps a
value is trimmed of what only older writes could need, once all of its primaries have the same copy.

The collector of a partition is the first of its primaries that is up. It takes up to `KEYS_MAX` of
its candidates (`dynamo_py.replica.tombstones.collection_candidates`) at a time through four rounds;
each begins when all answers to the one before are there:

    InspectKeys  to every member   what is on your disk? watch these keys from now on
    Barrier      to every member   finish the work that has begun; what it sent has arrived
    Confirm      to every member   finish once more; which keys were stored since the inspection?
    Collect      to the holders    drop or trim the copies that are still the same

`TombstoneCollector.blocked` names whatever stands in the way. Why a deleted value cannot come back
after that, step by step: docs/design/tombstones.md.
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

KEYS_MAX = 100
"""Keys of one batch: a round takes as many messages for one key as for a hundred."""
BARRIER_S = 30.0
"""How long a member may take to finish the work that it had begun."""
LOOK_S = 1.0
"""How often candidates are looked for while none is due."""
RETRY_S = 2.0
"""How soon a blocked key is tried again."""
PARTITIONS_AT_ONCE = 16
"""Partitions looked through between two checkpoints: up to 3,000 candidates, in 0.5 ms."""
SCAN_ROWS = 200
"""Rows that the scan reads with one permit."""
SCAN_PAGE_ROWS = 10
"""To read a page costs as much as so many rows, besides those that are in it."""
SCAN_AGAIN_S = 3600.0
"""How often all copies are scanned for candidates that were not noted."""

_BLOCKED_BY = attrgetter("blocked_by")

log = get_logger(__name__)


class _RoundFailedError(Exception):
    """A round cannot be completed now; the argument says whom it waits for."""


class _Batch(msgspec.Struct):
    """Some keys of one partition that go through the rounds together."""

    partition: int
    keys: list[bytes]
    view: ClusterView
    number: int
    inspections: dict[bytes, Inspection] = msgspec.field(default_factory=dict)
    rows: dict[bytes, CollectRow] = msgspec.field(default_factory=dict)
    """What may be collected, by key, as far as the rounds have shown."""
    retry_floor: int = 0
    """The floor that all members store before the receipts in ``rows`` are removed."""

    @property
    def placement_digest(self) -> int:
        return self.view.route(self.partition).placement_digest

    @property
    def members(self) -> list[bytes]:
        return sorted(self.view.nodes)


class TombstoneCollector:
    """Collects the tombstones of the partitions for which this node is the collector."""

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
        """``after_s`` is that of ``candidates``; the shorter it is, the more often they are due."""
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
        self.dropped = 0
        """Keys whose copies this collector had dropped since the start."""
        self.trimmed = 0
        """Keys whose copies it had trimmed."""

    def set_age(self, after_s: float) -> None:
        """Collect tombstones once they are ``after_s`` seconds old."""
        after_ms = int(after_s * 1000)
        self._candidates.set_age(after_ms=after_ms, together_ms=2 * after_ms)
        self._set_pace(after_s)

    def _set_pace(self, after_s: float) -> None:
        """Look as often as suits candidates that are due after ``after_s`` seconds."""
        self._after_ms = int(after_s * 1000)
        self._look_s = min(LOOK_S, max(0.05, after_s / 4))
        self._retry_s = min(RETRY_S, self._look_s * 2)

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Collect whatever may go, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._scan_again_and_again)
            while True:
                if not await self._collect_due():
                    await trio.sleep(self._look_s)
                if self._candidates.has_overflowed and not self._candidates.is_crowded:
                    # Candidates were not noted for want of room, and now there is some.
                    self._scan_wanted.set()

    async def _collect_due(self) -> bool:
        """Collect a batch of each partition that this node collects; whether any key went."""
        has_collected = False
        for number, partition in enumerate(self._candidates.partitions(), 1):
            if not number % PARTITIONS_AT_ONCE:
                await trio.lowlevel.checkpoint()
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
        return next(ups, None) == view.me

    async def _collect(self, view: ClusterView, partition: int, keys: list[bytes]) -> bool:
        """Take some keys through the rounds; whether any of them was collected."""
        batch = _Batch(partition, keys, view, self._random.getrandbits(63))
        blocked_by: dict[bytes, str] = {}
        collected = 0
        try:
            if self._replica.records.is_alone:
                collected = self._collect_here(partition, keys)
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

    def _collect_here(self, partition: int, keys: Iterable[bytes]) -> int:
        """Collect keys of a node that is alone; returns how many.

        There is nobody to ask and nothing to wait for, so a process that ends soon collects too.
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
        question = InspectKeys(
            batch.partition, batch.placement_digest, view.me, batch.number, batch.keys
        )
        batch.inspections = await self._ask_all(batch, question, Inspection, wait_s=ANSWER_S)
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
        """Return the retry floor that collecting ``row`` requires; None if it has to wait."""
        if not is_strong(row.key):
            return 0
        copy = self._replica.copy_or_nothing(partition, row.key)
        if copy is None or digest_of(row.key, copy) != row.digest:
            return None
        floor = floor_after_collection(decode_record(copy), is_dropped=row.is_dropped)
        now_ms, age_ms = self._clock.wall_ms(), self._after_ms
        return floor if self._floor.may_rise_to(floor, now_ms=now_ms, age_ms=age_ms) else None

    def _row(
        self, partition: int, key: bytes, states: Mapping[bytes, KeyState]
    ) -> CollectRow | None:
        """What to collect of a key whose copies are all the same; None if there is nothing."""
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
        """Leave out the keys that were stored since; each member stores all watermarks first."""
        view = batch.view
        sequences = [(node, i.sequence) for node, i in batch.inspections.items() if i.sequence]
        answers = await self._ask_each(
            batch,
            {
                node: Confirm(
                    batch.partition,
                    batch.placement_digest,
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
        """Have the holders drop or trim their copies; how many keys any of them collected."""
        rows = list(batch.rows.values())
        index_of = {key: index for index, key in enumerate(batch.keys)}
        messages: dict[bytes, Message] = {}
        for node, inspection in batch.inspections.items():
            its = [row for row in rows if inspection.states[index_of[row.key]].digest]
            if its:
                messages[node] = Collect(
                    batch.partition, batch.placement_digest, inspection.boot, its
                )
        collected: dict[bytes, CollectRow] = {}
        try:
            answers = await self._ask_each(batch, messages, Collected, wait_s=ANSWER_S)
        except _RoundFailedError as error:
            # Anti-entropy gives the copies back to those that dropped them, or all drop them later.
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

    # --- asking ---------------------------------------------------------------------------------

    async def _ask_all(
        self, batch: _Batch, message: Message, kind: type[M], *, wait_s: float
    ) -> dict[bytes, M]:
        """Every member's answer. Members that are down are asked too, and fail the round."""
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

    async def _scan_again_and_again(self) -> None:
        while True:
            self._candidates.has_overflowed = False
            self._scan_wanted = trio.Event()
            await self._scan()
            with trio.move_on_after(SCAN_AGAIN_S):
                await self._scan_wanted.wait()

    async def _scan(self) -> None:
        """Note all candidates of the partitions of which this node is a primary."""
        count, read = self._view().ring.partitions, SCAN_ROWS
        # Processes that end before the last partition begin with another one each time.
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
                self._collect_here(partition, self._candidates.due(partition, KEYS_MAX))

    # --- what is known --------------------------------------------------------------------------

    def blocked(self) -> list[tuple[int, str]]:
        """How many candidates wait for what, the most frequent reason first."""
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
                    found.update(map(_BLOCKED_BY, candidates))  # Ten thousands in 1 ms.
        del found[""]
        return [(keys, reason) for reason, keys in found.most_common()]

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "tombstones_collected_total": self.dropped,
            "trimmed_total": self.trimmed,
            "tombstones_pending": self._candidates.count,
        }

    def _check(self) -> None:
        self._candidates._check()


def _ignore(error: StorageError | None) -> None:
    """The removal that follows is committed no earlier than the floor."""


def _down(view: ClusterView) -> list[bytes]:
    """The members that are down, by name."""
    down = [node for node in view.nodes if not view.is_up(node)]
    return sorted(down, key=view.name_of)


def _which_are_down(view: ClusterView, down: Iterable[bytes]) -> str:
    names = [view.name_of(node) for node in down]
    return f"{' and '.join(names)}, which {'is' if len(names) == 1 else 'are'} down"


def _obstacle(view: ClusterView, partition: int, states: Mapping[bytes, KeyState]) -> str:
    """Why a key cannot be collected by these states; empty if it can."""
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
        return ""  # A member without a copy has nothing older either.
    # A member that was just removed stays a primary until others have its tokens.
    primaries = view.route(partition).primaries
    lacking = [n for n in primaries if n not in states or not states[n].digest]
    if lacking:
        return f"{view.name_of(lacking[0])}, which has no copy of them yet"
    return ""
