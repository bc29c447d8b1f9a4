"""Stores hints: records that this node keeps for primaries that did not answer.

A key has one hint, even if several nodes have missed it: one merged record, and its *targets*, the
nodes that still have to get it. (DeCandia et al. 2007, section 4.6)
`dynamo_py.maintenance.hinted_handoff` delivers the hints, and removes each target that has stored
the record; a hint goes with its last target.

The hints' bytes are bounded. A node whose store is full refuses new ones, so that the coordinator
turns to another fallback; hints that it has accepted stay.

The backlog of each target (how many hints, bytes, how old) is kept in memory. After a start one
scan counts it, page by page. Changes up to the scan's position are counted at once, those beyond
it when the scan gets there.

Invariant: once counted, the backlogs are those of the stored hints. No method awaits between
reading a hint and handing its successor to the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from dynamo_py.causality import Record, decode_record, encode_record
from dynamo_py.config import HINT_BYTES_MAX
from dynamo_py.errors import Damaged, DynamoError, Overloaded, ProtocolError, StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.runtime.process_limits import msgpack_encode
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, Space

AGE_STEP_MS = 10_000
"""Precision of the oldest hint's age: hints are counted by steps of this length."""
COUNT_ROWS = 400
COUNT_PARTITIONS = 32
"""`Hints.count_page` reads pages of this many rows, and ends with the page that completes them."""
DAMAGED_MAX = 1000
"""Damaged hints that are remembered until `Hints.drop_damaged`; more are found again later."""
FULL_RETRY_S = 1.0
"""``retry_after`` of a refusal by a full store."""

_FORMAT = b"\x01"


class Hint(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One key's record, and the ids of the nodes it is for, sorted."""

    targets: tuple[bytes, ...]
    record: bytes
    since_ms: int

    def merged(self, record: Record, target: bytes) -> Hint:
        """The hint with ``record`` merged in and ``target`` added."""
        held = decode_record(self.record).merge(record)
        targets = tuple(sorted({*self.targets, target}))
        return Hint(targets, encode_record(held), self.since_ms)

    def with_targets(self, *, removed: Iterable[bytes], added: Iterable[bytes] = ()) -> Hint:
        """The hint for other targets: without ``removed``, with ``added``."""
        targets = (set(self.targets) - set(removed)) | set(added)
        return Hint(tuple(sorted(targets)), self.record, self.since_ms)


_encode = msgpack_encode()
_decoder = msgspec.msgpack.Decoder(Hint)


def encode_hint(hint: Hint) -> bytes:
    """``hint`` as it is stored."""
    return _FORMAT + _encode(hint)


def decode_hint(data: bytes) -> Hint:
    """The hint in ``data``; raises `ProtocolError`."""
    if data[:1] != _FORMAT:
        raise ProtocolError(f"a hint of format {data[:1].hex()}; this version reads 01")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"not a hint: {error}") from None


class HintPage(NamedTuple):
    """Hints of one partition in key order, without damaged ones."""

    rows: list[tuple[bytes, Hint]]
    next_start: bytes | None


class HintBacklog(msgspec.Struct, frozen=True):
    """The hints that wait for one target. A hint for two targets is in both backlogs."""

    count: int
    bytes: int
    """Of keys and hints, as stored."""
    age_ms: int
    """Age of the oldest by the wall clock; up to `AGE_STEP_MS` too high."""


class _Backlog(msgspec.Struct):
    """The running counts from which a `HintBacklog` is made."""

    count: int = 0
    bytes: int = 0
    ages: dict[int, int] = msgspec.field(default_factory=dict)
    """The number of hints by `AGE_STEP_MS` of their ``since_ms``."""
    partitions: dict[int, int] = msgspec.field(default_factory=dict)
    """The number of hints by partition."""

    def add(self, partition: int, hint: Hint, size: int, sign: int) -> None:
        self.count += sign
        self.bytes += sign * size
        _add_to(self.ages, hint.since_ms // AGE_STEP_MS, sign)
        _add_to(self.partitions, partition, sign)


class Hints:
    """All hints of one node. Belongs to the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        *,
        wall_ms: Callable[[], int],
        bytes_max: int = HINT_BYTES_MAX,
        on_dropped: Callable[[int], None],
    ) -> None:
        """``on_dropped`` is called with the partition of a hint that is deleted, or was damaged."""
        self._store = store
        self._wall_ms = wall_ms
        self.bytes_max = bytes_max
        self.may_hold_any = not store.is_empty(Space.HINTS)
        """Whether there may be a hint for some key. Most nodes have none, and look none up."""
        self._pending_bytes = 0
        self.on_targets: Subscribers[[]] = Subscribers()
        """Called when the number of targets has changed, or hints have to be counted."""
        self._on_dropped = on_dropped
        self.on_kept: Subscribers[[int, bytes]] = Subscribers()
        """Called with partition and key when a hint was handed to the store."""
        self.refused = 0
        """Hints refused since the start because the store was full."""
        self.lost = 0
        """Hints dropped since the start because they were damaged."""
        self._backlogs: dict[bytes, _Backlog] = {}
        self._rows: dict[int, int] = {}
        """The number of hints by partition."""
        self._damaged: dict[tuple[int, bytes], None] = {}
        self._counted_to: tuple[int, bytes] | None = (0, b"") if self.may_hold_any else None
        """Partition and key of the last hint that was counted; None: all are."""

    # --- reading -------------------------------------------------------------------------------

    def get(self, partition: int, key: bytes) -> Hint | None:
        """The key's hint. Raises `Damaged`."""
        data = self._store.get(Space.HINTS, partition, key)
        return None if data is None else _readable(data)

    def get_or_nothing(self, partition: int, key: bytes) -> Hint | None:
        """The key's hint; None also if it is damaged."""
        try:
            return self.get(partition, key) if self.may_hold_any else None
        except Damaged:
            self._on_dropped(partition)
            return None

    def page(self, partition: int, start: bytes, limit: int) -> HintPage:
        """The next hints after ``start``, from at most ``limit`` rows."""
        page = self._store.scan(Space.HINTS, partition, start, limit)
        rows = []
        for key, data in page.rows:
            try:
                rows.append((key, _readable(data)))
            except Damaged:
                self._note_damage(partition, key)
        for key in page.damaged_keys:
            self._note_damage(partition, key)
        return HintPage(rows, page.next_start)

    def partitions(self) -> list[int]:
        """The partitions that have hints, as far as they are counted; sorted."""
        return sorted(self._rows)

    def partitions_for(self, target: bytes) -> list[int]:
        """The partitions that have hints for ``target``, as far as they are counted; sorted."""
        backlog = self._backlogs.get(target)
        return [] if backlog is None else sorted(backlog.partitions)

    # --- changing ------------------------------------------------------------------------------

    def keep(
        self,
        partition: int,
        key: bytes,
        record: Record,
        encoded: bytes,
        *,
        target: bytes,
    ) -> None:
        """Merge ``record``, whose bytes are ``encoded``, into the key's hint, and add ``target``.

        A damaged hint is replaced. Raises `Overloaded` if the store is full, and what the store
        raises. What is submitted to the store afterwards is committed no earlier.
        """
        try:
            held, was_damaged = self.get(partition, key), False
        except Damaged:
            held, was_damaged = None, True
        hint = (
            Hint((target,), encoded, self._wall_ms())
            if held is None
            else held.merged(record, target)
        )
        data = encode_hint(hint)
        growth = len(data) - len(encode_hint(held)) if held else len(key) + len(data)
        self._refuse_if_full(growth)
        self.may_hold_any = True
        pending = max(0, growth)
        self._pending_bytes += pending

        def committed(error: StorageError | None) -> None:
            self._pending_bytes -= pending

        try:
            self._replace(partition, key, held, hint, data, committed)
        except DynamoError:
            self._pending_bytes -= pending
            raise
        if was_damaged:
            self.lost += 1
            self._on_dropped(partition)
            self.recount()  # It may have been counted before it was damaged.
        self.on_kept(partition, key)

    def replace_targets(
        self,
        partition: int,
        key: bytes,
        record: bytes,
        *,
        removed: Iterable[bytes],
        added: Iterable[bytes] = (),
    ) -> bool:
        """Change the targets of a hint that still has this ``record``; return whether it has.

        A hint with a newer record keeps its targets: those in ``removed`` have not got it yet.
        A hint without targets is deleted. Raises what the store raises.
        """
        held = self.get_or_nothing(partition, key)
        if held is None or held.record != record:
            return False
        hint = held.with_targets(removed=removed, added=added)
        if hint.targets:
            self._replace(partition, key, held, hint, encode_hint(hint), _ignore)
        else:
            self._replace(partition, key, held, None, None, _ignore)
            self._on_dropped(partition)
        return True

    def drop_damaged(self) -> int:
        """Delete the damaged hints found so far, and count again; return how many there were.

        Their records and targets cannot be read, so they are lost already. Those that the store
        does not delete now are tried again by the next call.
        """
        dropped = 0
        for partition, key in list(self._damaged):
            if self._is_damaged(partition, key):
                try:
                    self._store.submit((RowChange(Space.HINTS, partition, key, None),), _ignore)
                except DynamoError:
                    continue
                dropped += 1
                self._on_dropped(partition)
            del self._damaged[partition, key]
        self.lost += dropped
        if dropped:
            self.recount()  # Some may have been counted before they were damaged.
        return dropped

    def _is_damaged(self, partition: int, key: bytes) -> bool:
        try:
            self.get(partition, key)
        except Damaged:
            return True
        return False

    def _replace(
        self,
        partition: int,
        key: bytes,
        held: Hint | None,
        hint: Hint | None,
        data: bytes | None,
        on_commit: OnCommit,
    ) -> None:
        self._store.submit((RowChange(Space.HINTS, partition, key, data),), on_commit)
        if self._counted_to is not None and (partition, key) > self._counted_to:
            return  # The count will find it.
        targets = len(self._backlogs)
        self._damaged.pop((partition, key), None)
        if held is not None:
            self._add(partition, key, held, -1)
        if hint is not None:
            self._add(partition, key, hint, 1)
        if len(self._backlogs) != targets:
            self.on_targets()

    # --- the bound -----------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """Bytes of hints, committed and about to be: an upper bound."""
        return self._store.hint_bytes + self._pending_bytes

    def _refuse_if_full(self, growth: int) -> None:
        if growth > 0 and self.size_bytes + growth > self.bytes_max:
            self.refused += 1
            raise Overloaded(
                f"this node's hint store is full: {self.size_bytes} of {self.bytes_max} bytes",
                retry_after=FULL_RETRY_S,
            )

    # --- backlogs ------------------------------------------------------------------------------

    @property
    def is_counted(self) -> bool:
        """Whether the backlogs include all hints."""
        return self._counted_to is None

    def recount(self) -> None:
        """Count again: after a failed commit, changes that were counted are lost."""
        self._backlogs.clear()
        self._rows.clear()
        self._counted_to = (0, b"")
        self.on_targets()

    def count_page(self, partitions: int) -> bool:
        """Count a page of hints, of ``partitions`` partitions; return whether all are counted."""
        if self._counted_to is None:
            return True
        rows = 0
        partition, start = self._counted_to
        for _ in range(COUNT_PARTITIONS):
            page = self._store.scan(Space.HINTS, partition, start, COUNT_ROWS)
            for key, data in page.rows:
                self._count_row(partition, key, data)
            for key in page.damaged_keys:
                self._note_damage(partition, key)
            rows += len(page.rows)
            if page.next_start is None:
                partition, start = partition + 1, b""
            else:
                start = page.next_start
            if partition == partitions:
                self._counted_to = None
                return True
            self._counted_to = (partition, start)
            if rows >= COUNT_ROWS:
                break
        return False

    def _count_row(self, partition: int, key: bytes, data: bytes) -> None:
        try:
            self._add(partition, key, _readable(data), 1)
        except Damaged:
            self._note_damage(partition, key)

    def _note_damage(self, partition: int, key: bytes) -> None:
        if len(self._damaged) < DAMAGED_MAX:
            self._damaged[partition, key] = None

    def _add(self, partition: int, key: bytes, hint: Hint, sign: int) -> None:
        size = len(key) + len(encode_hint(hint))
        for target in hint.targets:
            backlog = self._backlogs.setdefault(target, _Backlog())
            backlog.add(partition, hint, size, sign)
            if not backlog.count:
                del self._backlogs[target]
        _add_to(self._rows, partition, sign)

    @property
    def has_damaged(self) -> bool:
        """Whether damaged hints were found and not dropped yet."""
        return bool(self._damaged)

    def targets(self) -> tuple[bytes, ...]:
        """The nodes that hints are for, as far as they are counted; sorted."""
        return tuple(sorted(self._backlogs))

    def backlog(self, target: bytes) -> HintBacklog:
        """The hints for ``target``, as far as they are counted."""
        found = self._backlogs.get(target)
        if found is None:
            return HintBacklog(0, 0, 0)
        age_ms = self._wall_ms() - min(found.ages) * AGE_STEP_MS
        return HintBacklog(found.count, found.bytes, max(0, age_ms))

    def _check(self) -> None:
        assert self._pending_bytes >= 0
        for each in self._backlogs.values():
            assert 0 < each.count == sum(each.ages.values()) == sum(each.partitions.values())
        assert all(count > 0 for count in self._rows.values())
        assert self.may_hold_any or not self._backlogs


def _readable(data: bytes) -> Hint:
    """The hint in ``data``; raises `Damaged` where this version cannot read it."""
    try:
        return decode_hint(data)
    except ProtocolError as error:
        raise Damaged(error.message) from None


def _add_to(counts: dict[int, int], place: int, sign: int) -> None:
    """Add ``sign`` to a count; a count of 0 is removed."""
    left = counts.get(place, 0) + sign
    if left:
        counts[place] = left
    else:
        del counts[place]


def _ignore(error: StorageError | None) -> None:
    """After a failed commit the old targets remain, and are sent the hint again."""
