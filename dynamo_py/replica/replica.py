"""This node's replica of each key, and the hints that it keeps for other nodes.

This module knows nothing about the ring, other nodes or quorums. The caller has already decided
that this node should hold the record. Each change reads the stored record, merges into it, and
submits the result to the store in one synchronous function, so no other change can interleave. The
store makes the new record visible to readers immediately, and reports the commit later.

Invariants:

- A stored record descends from the record that it replaces, which means that it has seen all of
  that record's writes. The only exception is the data that `Replica.collect` removes.
- A write's dot (its unique version) is issued from the same stored record that the write is then
  applied to.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from dynamo_py.causality import (
    EMPTY,
    HybridClock,
    Minter,
    Record,
    decode_outline,
    decode_record,
    encode_record,
    has_fields,
)
from dynamo_py.config import (
    HINT_BYTES_MAX,
)
from dynamo_py.errors import (
    Damaged,
    DynamoError,
    without_frames,
)
from dynamo_py.replica.conflicts import Conflicts
from dynamo_py.replica.hints import Hints
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.replica.tombstones.collection_candidates import is_gone_at, trimmed
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.replica.write_mirror import WriteMirror
from dynamo_py.replica.writes import RecordMaker, Write, Written
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, RowPage, Space
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.peer.replicas import ReplicaPut

LOOKED_UP_TOGETHER = 8
"""Minimum number of keys for which one bulk query checks which keys exist before they are read."""

KeyAddress = tuple[int, bytes]
"""A key's address in the store: its partition and the key."""

OnChange = Callable[[int, bytes, bytes | None, bytes | None, int], None]
"""A callback for a changed record. Its arguments are the partition, the key, the encoded record
before and after the change, and the digest of the old record (0 if unknown)."""
OnRecord = Callable[[int, bytes, Record | None], None]
"""A callback that gets the partition, the key, and the new record (None if it was removed)."""
Derive = Callable[[bytes, bytes | None, bytes | None], Sequence[RowChange]]
"""A function that returns the extra row changes, such as index entries, to commit with a record.
Its arguments are the key, the old record and the new record."""


class _RecordChange(msgspec.Struct, frozen=True, gc=False):
    """A key's stored record before and after a change."""

    partition: int
    key: bytes
    held: bytes | None
    """The encoded record before the change, or None if there was none."""
    record: Record
    encoded: bytes
    """The encoded form of `record`, which is the record after the change."""
    held_digest: int
    """The digest of `held`, or 0 if it is unknown."""


class Replica:
    """The records and hints that one node stores. Use it only from the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        minter: Minter,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        on_damage: Callable[[int], None],
        on_change: OnChange,
        on_record: OnRecord,
        derive: Derive,
        hint_bytes_max: int = HINT_BYTES_MAX,
        before_fields: Callable[[], None],
    ) -> None:
        """Create a replica that keeps its records in ``store``.

        ``on_damage`` is called with the partition whenever a read finds a damaged record.
        ``on_change`` and then ``on_record`` are called for each changed record, in the order of the
        changes, once readers can see the change. ``before_fields`` is called before a record with
        named fields is stored, and can reject the record by raising an exception.
        """
        self._store = store
        self._minter = minter
        self._wall_ms = wall_ms
        self._on_damage = on_damage
        self._before_fields = before_fields
        self._on_change = on_change
        self._on_record = on_record
        self._derive = derive
        self.on_strong: Subscribers[[int, bytes, bytes | None, bytes | None]] = Subscribers()
        """Called after the record of a key in a strong bucket has changed. The arguments are the
        partition, the key, and the encoded record before and after the change."""
        self.mirror = WriteMirror()
        self.records = RecordMaker(
            minter,
            clock,
            wall_ms=wall_ms,
            before_fields=before_fields,
            may_hold_hints=lambda: self.hints.may_hold_any,
        )
        self.hints: Hints = Hints(
            store, wall_ms=wall_ms, bytes_max=hint_bytes_max, on_dropped=self.records.record_loss
        )
        self.conflicts = Conflicts()

    # --- reading -------------------------------------------------------------------------------

    def get(self, partition: int, key: bytes) -> bytes | None:
        """Return the key's encoded record, or None. Raises `Damaged` if the record is corrupt."""
        try:
            return self._store.get(Space.RECORDS, partition, key)
        except Damaged:
            self._on_damage(partition)
            raise

    def read(self, partition: int, key: bytes) -> tuple[bytes | None, tuple[bytes, ...]]:
        """Return the key's record merged with its hint, if any, and the hint's target nodes."""
        copy = self.get(partition, key)
        hint = self.hints.get_or_nothing(partition, key)
        if hint is None:
            return copy, ()
        if copy is None:
            return hint.record, hint.targets
        merged = decode_record(copy).merge(decode_record(hint.record))
        return encode_record(merged), hint.targets

    def report_damage(self, partition: int) -> None:
        """Report that some of this node's stored data about ``partition`` was lost."""
        self._on_damage(partition)

    def scan(
        self, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        """Return a page of the partition's records, in key order."""
        page = self._store.scan(Space.RECORDS, partition, start, limit, within)
        if page.damaged_keys:
            self._on_damage(partition)
        return page

    # --- writing -------------------------------------------------------------------------------

    def write(
        self,
        writes: Sequence[tuple[int, bytes, Write]],
        on_commit: OnCommit,
        *,
        hinted_for: bytes | None = None,
    ) -> Sequence[Written | DynamoError]:
        """Apply clients' writes, each given with its partition and key, and store the new records.

        Each write gets a new dot, unless this node has already applied it. On a fallback,
        ``hinted_for`` names the primary, and the records are stored as hints for that primary.
        ``on_commit`` is called once, when all stored writes are committed, or never if none was.

        Returns a result or an error for each write, so a rejected write does not affect the others.
        The error is `TooManySiblings` if the key would have too many (never for a delete),
        `DeadlineExceeded` if a retry is too late to tell whether the first attempt was applied, or
        `Damaged` if the write is meant to replace this node's record and that record is damaged.

        Store errors are raised instead of returned, and mean that nothing was written.
        """
        held = self._read_records([(partition, key) for partition, key, _ in writes])
        if (
            hinted_for is None
            and len(held) == len(writes)
            and not any(held.values())
            and not self.hints.may_hold_any
            and all(write.is_plain for _, _, write in writes)
        ):
            first = self.records.first(writes)  # A fast path for bulk loads of new keys.
            copies = [
                _RecordChange(partition, key, None, written.record, written.encoded, 0)
                for (partition, key, _), written in zip(writes, first, strict=True)
            ]
            self._store_changes(copies, on_commit)
            return first
        outcomes: list[Written | DynamoError] = []
        changes: list[_RecordChange] = []
        for partition, key, write in writes:
            address = partition, key
            try:
                if write.context is None and address not in held:
                    raise Damaged("the copy that this write would replace is damaged")
                copy = held.get(address)
                hint = self.hints.get_or_nothing(partition, key)
                kept = None if hint is None else hint.record
                written = self.records.after(partition, key, copy, write, kept)
                record, encoded = written.record, written.encoded
                if hinted_for is not None:
                    self.hints.keep(partition, key, record, encoded, target=hinted_for)
            except (DynamoError, MemoryError) as error:
                outcomes.append(without_frames(refusal_of(error)))
                continue
            outcomes.append(written)
            if hinted_for is None:
                held[address] = encoded
                changes.append(_RecordChange(partition, key, copy, record, encoded, written.base))
        if any(isinstance(each, Written) for each in outcomes):
            self._store_changes(changes, on_commit)
        return outcomes

    def _read_records(self, addresses: Sequence[KeyAddress]) -> dict[KeyAddress, bytes | None]:
        """Return each key's stored record or None, omitting keys whose records are damaged."""
        found: dict[KeyAddress, bytes | None] = dict.fromkeys(addresses)
        wanted: Sequence[KeyAddress] = list(found)
        if len(wanted) >= LOOKED_UP_TOGETHER:
            wanted = self._possibly_stored(wanted)
        for address in wanted:
            try:
                found[address] = self.get(*address)
            except Damaged:
                self.records.record_loss(address[0])
                del found[address]
        return found

    def _possibly_stored(self, addresses: Sequence[KeyAddress]) -> Sequence[KeyAddress]:
        """Filter out keys that certainly have no record, if enough keys share a partition."""
        if len(addresses) < LOOKED_UP_TOGETHER * len({partition for partition, _ in addresses}):
            return addresses
        keys: dict[int, list[bytes]] = {}
        for partition, key in addresses:
            keys.setdefault(partition, []).append(key)
        stored = {partition: self.stored_among(partition, each) for partition, each in keys.items()}
        return [address for address in addresses if address[1] in stored[address[0]]]

    def merge(
        self, records: Sequence[ReplicaPut], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Merge records from other nodes into this node's stored records.

        A record with ``hinted_for`` is merged into the key's hint instead. If a record was derived
        from exactly the record that is stored here (as its ``base`` digest shows), it replaces the
        stored record without a merge.

        ``on_commit`` is called once, when everything is committed, even if nothing changed. With
        ``durable``, it is called only after an fsync, regardless of the durability setting. If it
        is None, the commit may be deferred (see `RowStore.submit`).

        Raises `ProtocolError` if a record cannot be decoded. Store errors propagate. In both cases,
        ``on_commit`` is not called.
        """
        copies = [(put.partition, put.key) for put in records if put.hinted_for is None]
        held = self._read_records(copies)
        changes = []
        for put in records:
            partition, key, encoded = put.partition, put.key, put.record
            if has_fields(encoded):
                self._before_fields()
            if put.hinted_for is not None:
                record = decode_record(encoded)
                self.hints.keep(partition, key, record, encoded, target=put.hinted_for)
                continue
            address = partition, key
            change = _merged(partition, key, held.get(address), encoded, put.base)
            held[address] = change.encoded
            changes.append(change)
        self._store_changes(changes, on_commit, durable=durable)

    def stored_among(self, partition: int, keys: Sequence[bytes]) -> Collection[bytes]:
        """Return the subset of ``keys`` that may have a record. The others certainly have none.

        If there are only a few keys, all are returned, because reading them individually is cheaper
        than checking first.
        """
        if len(keys) < LOOKED_UP_TOGETHER:
            return keys
        return self._store.stored_among(Space.RECORDS, partition, keys)

    def _store_changes(
        self, copies: Sequence[_RecordChange], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Submit the changed records to the store, and notify the callbacks of each change.

        ``on_commit`` also waits for any hints that were submitted to the store earlier.
        """
        changes = []
        changed = []
        for copy in copies:
            if copy.held == copy.encoded:
                durable = True  # The record may still be pending, so `on_commit` must wait.
            else:
                changes.append(RowChange(Space.RECORDS, copy.partition, copy.key, copy.encoded))
                changes += self._derive(copy.key, copy.held, copy.encoded)
                changed.append(copy)
        written = ((copy.partition, copy.key, copy.encoded) for copy in copies)
        mirrored = self.mirror.mirrored(written, on_commit or _ignore)
        if mirrored:
            on_commit = mirrored.on_commit
        self._store.submit(changes, on_commit, durable=durable)
        if mirrored:
            # Send only now, so that a write that the store rejects is not mirrored.
            mirrored.send()
        for copy in changed:
            partition, key, record = copy.partition, copy.key, copy.record
            self._on_change(partition, key, copy.held, copy.encoded, copy.held_digest)
            if key.startswith(STRONG_KEYS):
                self.on_strong(partition, key, copy.held, copy.encoded)
            self._on_record(partition, key, record)
            if len(record.siblings) > 1 or self.conflicts.values:
                self.conflicts.note(key, record)

    def collect(self, partition: int, key: bytes, digest: int, *, is_dropped: bool) -> bool:
        """Purge or trim the key's record if its digest is still ``digest``. Return True if done.

        With ``is_dropped`` the whole record is purged, unless it still has a live value according
        to this node's clock. Otherwise, only its obsolete metadata is trimmed.

        Only the tombstone collector may call this, after it has shown that no member holds an older
        version of the key. Store errors propagate.
        """
        held = self.record_or_none(partition, key)
        if held is None or digest_of(key, held) != digest:
            return False
        record = decode_record(held)
        if is_dropped and not is_gone_at(record, self._wall_ms()):
            return False
        after = None if is_dropped else trimmed(record)
        if after is record:
            return False
        encoded = None if after is None else encode_record(after)
        change = RowChange(Space.RECORDS, partition, key, encoded)
        self._store.submit((change, *self._derive(key, held, encoded)), _ignore)
        if after is None:
            self._minter.forget(key)
        self._on_change(partition, key, held, encoded, digest)
        if key.startswith(STRONG_KEYS):
            self.on_strong(partition, key, held, encoded)
        self._on_record(partition, key, after)
        return True

    def drop(self, partition: int, page: RowPage) -> int:
        """Delete all records of a scanned page, including damaged records, and return how many.

        A node that is no longer a primary of the partition calls this after the primaries have
        received the records. Do not await between `scan` and this call, or a newer record could be
        deleted. If the store raises an error, nothing is deleted.
        """
        keys = [*(key for key, _ in page.rows), *page.damaged_keys]
        if keys:
            self.records.record_loss(partition)
            gone = [RowChange(Space.RECORDS, partition, key, None) for key in keys]
            gone += [each for key, held in page.rows for each in self._derive(key, held, None)]
            self._store.submit(gone, _ignore)
        for key, held in page.rows:
            self._on_change(partition, key, held, None, 0)
            if key.startswith(STRONG_KEYS):
                self.on_strong(partition, key, held, None)
        for key in keys:
            self._minter.forget(key)
            self._on_record(partition, key, None)
        return len(keys)

    def record_or_none(self, partition: int, key: bytes) -> bytes | None:
        """Return the key's encoded record, or None if the record is missing or damaged."""
        try:
            return self.get(partition, key)
        except Damaged:
            self.records.record_loss(partition)
            return None

    # --- failures ------------------------------------------------------------------------------

    @property
    def boot(self) -> int:
        """A random 64-bit id of this process. It is replaced after a failed commit."""
        return self._minter.boot

    def commit_failed(self) -> None:
        """Recover from a failed commit: issue future dots under new actors, and recount the hints.

        The old actors could repeat a dot, because records with their latest dots may have reached
        other nodes without being stored here.
        """
        self._minter.draw_boot()
        self.hints.recount()

    def _check(self) -> None:
        self._minter._check()
        self.hints._check()
        self.records.sibling_warnings._check()
        self.conflicts._check()


def _merged(
    partition: int, key: bytes, held: bytes | None, encoded: bytes, base: int
) -> _RecordChange:
    """Merge the incoming record ``encoded`` into the stored record ``held``.

    ``base`` is the digest of the record from which the incoming record was derived. If it matches
    ``held``, no merge is needed.
    """
    merged = EMPTY
    held_digest = digest_of(key, held) if base and held is not None else 0
    if held != encoded:
        is_descendant = held is None or (base and held_digest == base)
        merged = record = decode_outline(encoded) if is_descendant else decode_record(encoded)
        if held is not None and not is_descendant:
            merged = decode_record(held).merge(record)
            if merged != record:
                encoded = encode_record(merged)
    return _RecordChange(partition, key, held, merged, encoded, held_digest)


def _ignore(error: object) -> None:
    """Ignore a commit's result. If it failed, the records are collected or dropped again later."""
