"""Storage for hints: records that this node keeps for primaries that did not answer.

A key has at most one hint, even if several nodes have missed its writes. The hint consists of one
merged record and its *targets*, which are the nodes that still need the record (DeCandia et al.
2007, section 4.6). `dynamo_py.background.repair.hinted_handoff` delivers the hints, and removes
each target that has stored the record. A hint is deleted when its last target is removed.

The total size of the hints is limited by a quota. When the quota is used up, the node rejects new
hints, so that the coordinator tries another fallback. Hints that were already accepted are kept.

Each target's backlog (the number, size and age of its hints) is tracked in memory. After the node
starts, a scan counts the stored hints page by page. A change to a key that the scan has already
passed is counted immediately. Other changes are counted when the scan reaches them.

Invariants: once the scan has finished, the backlogs match the stored hints. No method awaits
between reading a hint and submitting its replacement to the store.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import msgspec

from dynamo_py.causality import Record, decode_record, encode_record
from dynamo_py.config import HINT_BYTES_MAX
from dynamo_py.errors import Damaged, DynamoError, Overloaded, ProtocolError, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.process_limits import msgpack_encode
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.store import OnCommit, RowStore

AGE_STEP_MS = 10_000
"""Precision of the reported age of the oldest hint. Hints are grouped into intervals this long."""
COUNT_ROWS = 400
COUNT_PARTITIONS = 32
"""`Hints.count_page` reads at most this many partitions, in pages of `COUNT_ROWS` rows. It stops
early once it has read `COUNT_ROWS` rows in total."""
DAMAGED_MAX = 1000
"""Maximum number of damaged hints queued for `Hints.drop_damaged`. Later scans find the rest."""
FULL_RETRY_S = 1.0
"""The ``retry_after`` of the error that is raised when the hint quota is used up."""

_FORMAT = b"\x01"


class Hint(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A key's record, with the sorted ids of the nodes that it must be delivered to."""

    targets: tuple[bytes, ...]
    record: bytes
    since_ms: int

    def merged(self, record: Record, target: bytes) -> Hint:
        """Return a new hint with ``record`` merged in and ``target`` added."""
        held = decode_record(self.record).merge(record)
        targets = tuple(sorted({*self.targets, target}))
        return Hint(targets, encode_record(held), self.since_ms)

    def with_targets(self, *, removed: Iterable[bytes], added: Iterable[bytes] = ()) -> Hint:
        """Return a new hint whose targets exclude ``removed`` and include ``added``."""
        targets = (set(self.targets) - set(removed)) | set(added)
        return Hint(tuple(sorted(targets)), self.record, self.since_ms)


_encode = msgpack_encode()
_decoder = msgspec.msgpack.Decoder(Hint)


def encode_hint(hint: Hint) -> bytes:
    """Encode a hint in its storage format."""
    return _FORMAT + _encode(hint)


def decode_hint(data: bytes) -> Hint:
    """Decode a stored hint. Raises `ProtocolError` if ``data`` is not a valid hint."""
    if data[:1] != _FORMAT:
        raise ProtocolError(f"a hint of format {data[:1].hex()}; this version reads 01")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"not a hint: {error}") from None


class HintPage(NamedTuple):
    """A page of one partition's hints, in key order. Damaged hints are omitted."""

    rows: list[tuple[bytes, Hint]]
    next_start: bytes | None


class HintBacklog(msgspec.Struct, frozen=True):
    """Stats about the hints that are waiting to be delivered to one node.

    A hint with two targets counts in the backlogs of both.
    """

    count: int
    bytes: int
    """Total stored size of the hints and their keys."""
    age_ms: int
    """Wall-clock age of the oldest hint. It may be too high by up to `AGE_STEP_MS`."""


class _Backlog(msgspec.Struct):
    """The running totals from which a `HintBacklog` is computed."""

    count: int = 0
    bytes: int = 0
    ages: dict[int, int] = msgspec.field(default_factory=dict)
    """The number of hints by creation time, keyed by ``since_ms // AGE_STEP_MS``."""
    partitions: dict[int, int] = msgspec.field(default_factory=dict)
    """The number of hints in each partition."""

    def add(self, partition: int, hint: Hint, size: int, sign: int) -> None:
        self.count += sign
        self.bytes += sign * size
        _add_to(self.ages, hint.since_ms // AGE_STEP_MS, sign)
        _add_to(self.partitions, partition, sign)


class Hints:
    """All hints that one node stores. Use it only from the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        *,
        wall_ms: Callable[[], int],
        bytes_max: int = HINT_BYTES_MAX,
        on_dropped: Callable[[int], None],
    ) -> None:
        """``on_dropped`` is called with a hint's partition if it is deleted or found damaged."""
        self._store = store
        self._wall_ms = wall_ms
        self.bytes_max = bytes_max
        self.may_hold_any = not store.is_empty(Space.HINTS)
        """False if the node certainly has no hints. That is the usual case, and saves lookups."""
        self.is_closed = False
        """Whether new hints are rejected, because this node is about to leave the cluster."""
        self._pending_bytes = 0
        self.on_targets: Subscribers[[]] = Subscribers()
        """Called when the number of target nodes changes, or when the hints need recounting."""
        self._on_dropped = on_dropped
        self.on_kept: Subscribers[[int, bytes]] = Subscribers()
        """Called with the partition and the key after a hint was submitted to the store."""
        self.refused = 0
        """Number of hints rejected since the node started, because the quota was used up."""
        self.lost = 0
        """Number of hints dropped since the node started, because they were damaged."""
        self._backlogs: dict[bytes, _Backlog] = {}
        self._rows: dict[int, int] = {}
        """The number of hints in each partition."""
        self._damaged: dict[tuple[int, bytes], None] = {}
        self._counted_to: tuple[int, bytes] | None = (0, b"") if self.may_hold_any else None
        """The partition and key that the counting scan has reached, or None if it has finished."""

    # --- reading -------------------------------------------------------------------------------

    def get(self, partition: int, key: bytes) -> Hint | None:
        """Return the key's hint, or None if it has none. Raises `Damaged` if it is unreadable."""
        data = self._store.get(Space.HINTS, partition, key)
        return None if data is None else _decode_stored(data)

    def get_or_nothing(self, partition: int, key: bytes) -> Hint | None:
        """Return the key's hint, or None if the hint is missing or damaged."""
        try:
            return self.get(partition, key) if self.may_hold_any else None
        except Damaged:
            self._on_dropped(partition)
            return None

    def page(self, partition: int, start: bytes, limit: int) -> HintPage:
        """Return a page of the hints after the key ``start``, reading at most ``limit`` rows."""
        page = self._store.scan(Space.HINTS, partition, start, limit)
        rows = []
        for key, data in page.rows:
            try:
                rows.append((key, _decode_stored(data)))
            except Damaged:
                self._remember_damaged(partition, key)
        for key in page.damaged_keys:
            self._remember_damaged(partition, key)
        return HintPage(rows, page.next_start)

    def partitions(self) -> list[int]:
        """Return the sorted partitions that have hints, among the hints counted so far."""
        return sorted(self._rows)

    def may_have_any(self, partition: int) -> bool:
        """Return False only if ``partition`` has neither a stored nor a pending hint."""
        return partition in self._rows or not self.is_counted

    def partitions_for(self, target: bytes) -> list[int]:
        """Return the sorted partitions with hints for ``target``, among those counted so far."""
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
        """Merge ``record`` into the key's hint, and add ``target`` to the hint's targets.

        ``encoded`` is the encoded form of ``record``. A damaged hint is replaced. Changes that are
        submitted to the store after this call are never committed before the hint.

        Raises `Overloaded` if the hint quota is used up, or if `is_closed` is set. The coordinator
        then tries another fallback. Store errors propagate.
        """
        if self.is_closed:
            raise Overloaded("this node is leaving, and takes no hints", retry_after=FULL_RETRY_S)
        try:
            held = self.get(partition, key)
            was_damaged = False
        except Damaged:
            held = None
            was_damaged = True
        hint = (
            Hint((target,), encoded, self._wall_ms())
            if held is None
            else held.merged(record, target)
        )
        data = encode_hint(hint)
        # The quota counts each hint's key once, when the hint is created.
        growth = len(data) - len(encode_hint(held)) if held else len(key) + len(data)
        self._reject_if_full(growth)
        self.may_hold_any = True
        # The store counts only committed hints, so reserve the growth until the commit ends.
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
            self.recount()  # The hint may have been counted before it was damaged.
        self.on_kept(partition, key)

    def replace_targets(
        self,
        partition: int,
        key: bytes,
        record: bytes,
        *,
        removed: Collection[bytes],
        added: Iterable[bytes] = (),
    ) -> bool:
        """Change the targets of a hint if it still holds ``record``, and return whether it did.

        If the hint now holds a newer record, it keeps its targets, because the nodes in ``removed``
        have not received that record yet. A hint that is left without targets is deleted. Store
        errors propagate.
        """
        held = self.get_or_nothing(partition, key)
        if held is None or held.record != record:
            return False
        hint = held.with_targets(removed=removed, added=added)
        for target in held.targets:
            if target not in hint.targets:
                assert target in removed, "a hint keeps the targets that have not been served"
                assert held.record == record, "a hint with a newer record keeps its targets"
        # If the commit fails, the old targets just receive the hint again.
        if hint.targets:
            self._replace(partition, key, held, hint, encode_hint(hint), ignore)
        else:
            self._replace(partition, key, held, None, None, ignore)
            self._on_dropped(partition)
        return True

    def drop_damaged(self) -> int:
        """Delete the damaged hints found so far, and return how many were deleted.

        Their records and targets are unreadable, so deleting them loses nothing more. The backlogs
        are then recounted. If the store rejects a deletion, the next call retries it.
        """
        dropped = 0
        for partition, key in list(self._damaged):
            # A write may have replaced the hint since it was found damaged.
            if self._is_damaged(partition, key):
                try:
                    self._store.submit((RowChange(Space.HINTS, partition, key, None),), ignore)
                except DynamoError:
                    continue
                dropped += 1
                self._on_dropped(partition)
            del self._damaged[partition, key]
        self.lost += dropped
        if dropped:
            self.recount()  # Some hints may have been counted before they were damaged.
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
        """Submit ``hint`` in place of ``held``, and update the backlogs.

        ``data`` is the encoded ``hint``. Both are None to delete the key's hint.
        """
        self._store.submit((RowChange(Space.HINTS, partition, key, data),), on_commit)
        if self._counted_to is not None and (partition, key) > self._counted_to:
            return  # The counting scan has yet to reach this key.
        targets = len(self._backlogs)
        self._damaged.pop((partition, key), None)
        if held is not None:
            self._add(partition, key, held, -1)
        if hint is not None:
            self._add(partition, key, hint, 1)
        if len(self._backlogs) != targets:
            self.on_targets()

    # --- the quota --------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """An upper bound on the total size of the committed and pending hints."""
        return self._store.hint_bytes + self._pending_bytes

    def _reject_if_full(self, growth: int) -> None:
        if growth > 0 and self.size_bytes + growth > self.bytes_max:
            self.refused += 1
            raise Overloaded(
                f"this node's hint store is full: {self.size_bytes} of {self.bytes_max} bytes",
                retry_after=FULL_RETRY_S,
            )

    # --- backlogs ------------------------------------------------------------------------------

    @property
    def is_counted(self) -> bool:
        """Whether the counting scan has finished, so that the backlogs include all hints."""
        return self._counted_to is None

    def recount(self) -> None:
        """Reset the backlogs and restart the counting scan.

        This is needed after a failed commit, which loses changes that were already counted.
        """
        self._backlogs.clear()
        self._rows.clear()
        self._counted_to = (0, b"")
        self.on_targets()

    def count_page(self, partitions: int) -> bool:
        """Add the next page of stored hints to the backlogs, and return whether all are counted.

        ``partitions`` is the number of partitions in the ring.
        """
        if self._counted_to is None:
            return True
        rows = 0
        partition, start = self._counted_to
        following = iter(self._store.occupied(Space.HINTS, range(partition + 1, partitions)))
        for _ in range(COUNT_PARTITIONS):
            page = self._store.scan(Space.HINTS, partition, start, COUNT_ROWS)
            for key, data in page.rows:
                self._count_row(partition, key, data)
            for key in page.damaged_keys:
                self._remember_damaged(partition, key)
            rows += len(page.rows)
            if page.next_start is None:
                # Go to the next partition with hints. The number ``partitions`` means the end.
                partition, start = next(following, partitions), b""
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
            self._add(partition, key, _decode_stored(data), 1)
        except Damaged:
            self._remember_damaged(partition, key)

    def _remember_damaged(self, partition: int, key: bytes) -> None:
        if len(self._damaged) < DAMAGED_MAX:
            self._damaged[partition, key] = None

    def _add(self, partition: int, key: bytes, hint: Hint, sign: int) -> None:
        """Add a hint to the backlogs of its targets (``sign`` is 1), or subtract it (-1)."""
        size = len(key) + len(encode_hint(hint))
        for target in hint.targets:
            backlog = self._backlogs.setdefault(target, _Backlog())
            backlog.add(partition, hint, size, sign)
            if not backlog.count:
                del self._backlogs[target]
        _add_to(self._rows, partition, sign)

    @property
    def has_damaged(self) -> bool:
        """Whether any damaged hints are waiting to be deleted by `drop_damaged`."""
        return bool(self._damaged)

    def targets(self) -> tuple[bytes, ...]:
        """Return the sorted ids of the target nodes of the hints counted so far."""
        return tuple(sorted(self._backlogs))

    def backlog(self, target: bytes) -> HintBacklog:
        """Return the number, size and age of the hints for ``target`` counted so far."""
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


def _decode_stored(data: bytes) -> Hint:
    """Decode a stored hint. Raises `Damaged` if this release cannot decode it."""
    try:
        return decode_hint(data)
    except ProtocolError as error:
        raise Damaged(error.message) from None


def _add_to(counts: dict[int, int], entry: int, sign: int) -> None:
    """Add ``sign`` to one entry of ``counts``, and remove the entry if it reaches 0."""
    count = counts.get(entry, 0) + sign
    if count:
        counts[entry] = count
    else:
        del counts[entry]
