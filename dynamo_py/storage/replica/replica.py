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

A *run* is a sorted series of many small records of one partition, which bypasses the commit log
(`dynamo_py.storage.replica.runs`). The *gate* rejects the partitions that this node may not store.
The *mirror* forwards writes to a partition's new primaries during a transfer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import repeat

from dynamo_py.causality import (
    HybridClock,
    Minter,
    Record,
    decode_outline,
    decode_record,
    encode_record,
    has_fields,
)
from dynamo_py.causality.intents import TAG, has_shared_holds, is_unfinished, stored_entries
from dynamo_py.causality.races import has_merge_raced, has_missed_replacement
from dynamo_py.config import (
    HINT_BYTES_MAX,
)
from dynamo_py.errors import Damaged, DynamoError, TooManySiblings, without_frames
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import (
    ALL_KEYS,
    DamagedStore,
    FoundRecords,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
)
from dynamo_py.storage.engine import KeyAddress as KeyAddress
from dynamo_py.storage.prefetch import Prefetcher
from dynamo_py.storage.replica.bucket_sizes import BucketMeter
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.conflicts import MISSED_EXPIRY, MISSED_REPLACEMENT, Conflicts
from dynamo_py.storage.replica.hints import Hints
from dynamo_py.storage.replica.occupancy import Occupancy
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.runs import (
    RUN_ROWS_MIN,
    RecordRun,
    Rows,
    buckets_in,
    split_run,
)
from dynamo_py.storage.replica.store import OnCommit, RowStore
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at, trimmed
from dynamo_py.storage.replica.tombstones.safety import assert_may_remove
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.write_mirror import WriteMirror
from dynamo_py.storage.replica.writes import RecordMaker, Write, Written
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.keys import SEPARATOR, short_key
from dynamo_py.wire.peer.replicas import ReplicaPut

LOOKED_UP_TOGETHER = 8
"""Minimum number of keys for which `Replica.stored_among` asks the store which keys exist."""

OnChanges = Callable[[Sequence[RecordChange]], None]
"""A callback for a batch of changed records."""
Derive = Callable[[Sequence[RecordChange]], Sequence[RowChange]]
"""A function that returns the extra row changes, such as index entries, to commit with a batch."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DerivedState:
    """The callbacks that keep state such as Merkle trees and indexes in step with the records."""

    derive: Derive
    on_changes: OnChanges
    """Called with each batch of changed records, once readers can see them."""
    on_run: Callable[[RecordRun, int], None]
    """Replaces `on_changes` and `Replica.on_stored` for a run that is added (1) or removed (-1)."""
    is_indexed: Callable[[bytes], bool]
    """Returns whether a key's bucket has an index, which keeps the key out of a run."""


class Replica:
    """The records and hints that one node stores. Use it only from the event loop's thread.

    ``on_damage`` is called with the partition whenever a read finds a damaged record.
    ``before_fields`` is called before a record with named fields is stored, and can reject the
    record by raising an exception.
    """

    scanned_rows = 0
    """The number of rows that `scan` has returned, with which a caller can bound its work."""

    def __init__(
        self,
        store: RowStore,
        minter: Minter,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        on_damage: Callable[[int], None],
        derived: DerivedState,
        hint_bytes_max: int = HINT_BYTES_MAX,
        before_fields: Callable[[], None],
    ) -> None:
        self._store = store
        self._minter = minter
        self._clock = clock
        self._wall_ms = wall_ms
        self._on_damage = on_damage
        self._derive = derived.derive
        self._on_changes = derived.on_changes
        self._on_run = derived.on_run
        self._is_indexed = derived.is_indexed
        self._before_fields = before_fields
        self.before_entries: Subscribers[[]] = Subscribers()
        """Like ``before_fields``, for a record or a proposal with a transaction's entries."""
        self.before_shared_holds: Subscribers[[]] = Subscribers()
        """Like ``before_entries``, if several of the entries are intents."""
        self.on_strong: Subscribers[[int, bytes, bytes | None, bytes | None]] = Subscribers()
        """Called after the record of a key in a strong bucket has changed. The arguments are the
        partition, the key, and the encoded record before and after the change."""
        self.on_stored: Subscribers[[Sequence[RecordChange]]] = Subscribers()
        """Called with the records that a write or a merge has changed."""
        self.on_purged: Subscribers[[Sequence[RecordChange]]] = Subscribers()
        """Called after tombstone collection has removed whole records."""
        self.on_scanned: Subscribers[[int, Sequence[tuple[bytes, bytes]]]] = Subscribers()
        """Called with the partition and the readable rows of each page of `scan`."""
        self.on_unreadable: Subscribers[[int, Sequence[bytes]]] = Subscribers()
        """Called with the partition and the keys whenever a read finds damaged records."""
        self.on_replacing_damage: Subscribers[[int]] = Subscribers()
        """Called with the partition before a write or a merge replaces a damaged record."""
        self.unreliable = frozenset[int]()
        """The partitions in which known damage may have lost data without a trace."""
        self.unchanged: set[int] = set()
        """The partitions that are being erased. Any change to a record removes its partition."""
        self.mirror = WriteMirror()
        self.gate = PartitionGate()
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
        self.conflicts = Conflicts(wall_ms)
        self.bucket_sizes = BucketMeter(store)
        self.occupancy = Occupancy(is_empty=store.is_empty(Space.RECORDS))

    # --- reading -------------------------------------------------------------------------------

    @property
    def prefetch(self) -> Prefetcher:
        """Loads records in threads, so that a later read does not wait for the disk."""
        return self._store.prefetch

    def get(self, partition: int, key: bytes) -> bytes | None:
        """Return the key's encoded record, or None. Raises `Damaged` if the record is corrupt."""
        try:
            return self._store.get(Space.RECORDS, partition, key)
        except Damaged:
            self.on_unreadable(partition, (key,))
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

    def read_ordinary(self, addresses: Sequence[KeyAddress]) -> FoundRecords:
        """Return the records of several keys, with one call to the store.

        The result omits the keys that have a hint or a damaged record, and may omit large records.
        Use `read` for these keys.
        """
        found = self._store.get_records(addresses)
        if not self.hints.may_hold_any:
            return found
        hint_of = self.hints.get_or_nothing
        return {address: record for address, record in found.items() if hint_of(*address) is None}

    def is_damaged(self, partition: int, key: bytes) -> bool:
        """Return whether the key's record is unreadable, or may be missing or outdated."""
        try:
            self.get(partition, key)
        except Damaged:
            return True
        return partition in self.unreliable

    def report_damage(self, partition: int) -> None:
        """Report that some of this node's stored data about ``partition`` was lost."""
        self._on_damage(partition)

    def scan(
        self, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        """Return a page of the partition's records, in key order."""
        page = self._store.scan(Space.RECORDS, partition, start, limit, within)
        self.scanned_rows += len(page.rows)
        self.on_scanned(partition, page.rows)
        if page.damaged_keys:
            self.on_unreadable(partition, page.damaged_keys)
            self._on_damage(partition)
        return page

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        """Return the records in a range of keys from the first ``partitions``, about ``limit``."""
        found = self._store.scan_across(partitions, keys, limit)
        for partition, rows in found.rows.items():
            if rows:
                self.scanned_rows += len(rows)
                self.on_scanned(partition, rows)
        return found

    # --- writing -------------------------------------------------------------------------------

    def write(
        self,
        writes: Sequence[tuple[int, bytes, Write]],
        on_commit: OnCommit,
        *,
        hinted_for: bytes | None = None,
        returns_records: bool = True,
    ) -> Sequence[Written | DynamoError]:
        """Apply clients' writes, each given with its partition and key, and store the new records.

        Each write gets a new dot, unless this node has already applied it. On a fallback,
        ``hinted_for`` names the primary, and the records are stored as hints for that primary.
        ``on_commit`` is called once, when all stored writes are committed, or never if none was.
        Without ``returns_records``, the results may omit their records, to save memory in a burst.

        Returns a result or an error for each write, so a rejected write does not affect the others.
        The error is `TooManySiblings` if the key would have too many (never for a delete),
        `DeadlineExceeded` if a retry is too late to tell whether the first attempt was applied, or
        `Damaged` if the write is meant to replace this node's record and that record is damaged.

        Store errors are raised instead of returned, and mean that nothing was written.
        """
        if self.gate.is_active:
            self.gate.check(each[:2] for each in writes)
        held = self._read_for_writes(writes)
        hints, record_after = self.hints, self.records.after
        # `held` has one item for each distinct key, and none for a damaged record.
        are_keys_new = not any(held.values()) and len(held) == len(writes)
        involves_hints = hinted_for is not None or hints.may_hold_any
        if are_keys_new and not involves_hints and all(write.is_plain for _, _, write in writes):
            return self._write_new_keys(writes, on_commit)
        self._clock.follow_wall()
        outcomes: list[Written | DynamoError] = []
        changes: dict[KeyAddress, RecordChange] = {}
        for partition, key, write in writes:
            address = partition, key
            try:
                copy = held.get(address)
                if copy is None and address not in held:
                    self._before_write_over_damage(partition, write)
                hint = hints.get_or_nothing(partition, key) if hints.may_hold_any else None
                written = record_after(partition, key, copy, write, hint.record if hint else None)
                record, encoded = written.record, written.encoded
                if hinted_for is not None:
                    hints.keep(partition, key, record, encoded, target=hinted_for)
            except (DynamoError, MemoryError) as error:
                if copy and isinstance(error, TooManySiblings):  # They may predate this process.
                    self.conflicts.note(key, decode_outline(copy))
                outcomes.append(without_frames(refusal_of(error)))
                continue
            outcomes.append(written if returns_records else written.without_record())
            if hinted_for is None:
                held[address] = encoded
                base = written.base
                if address in changes:  # Only the last record of each key is stored.
                    copy, base = changes[address].before, 0
                changes[address] = RecordChange(partition, key, copy, encoded, record, base)
        if changes or any(isinstance(each, Written) for each in outcomes):
            self._store_changes(list(changes.values()), on_commit)
        return outcomes

    def _before_write_over_damage(self, partition: int, write: Write) -> None:
        """Prepare to replace a damaged record, or raise `Damaged` if ``write`` depends on it."""
        if write.keeps_damage:
            raise all_replicas_damaged()
        self._before_replacing_damage(partition)
        # Without a context, the write replaces the stored record, so it must be readable.
        if write.context is None:
            raise Damaged("the copy that this write would replace is damaged")

    def _before_replacing_damage(self, partition: int) -> None:
        """Report that the contents of a damaged record are about to be lost."""
        self.records.record_loss(partition)
        self.on_replacing_damage(partition)

    def _write_new_keys(
        self, writes: Sequence[tuple[int, bytes, Write]], on_commit: OnCommit
    ) -> Sequence[Written]:
        """Apply plain writes to distinct keys that have no record, as in a bulk load."""
        first = self.records.first(writes)
        created = [
            RecordChange(partition, key, None, written.encoded, written.record)
            for (partition, key, _), written in zip(writes, first, strict=True)
        ]
        self._store_changes(created, on_commit)
        return first

    def _read_for_writes(self, writes: Sequence[tuple[int, bytes, Write]]) -> FoundRecords:
        """Like `_read_records`, and verify the misses if any write has to report damage."""
        addresses, trusts_misses = [], True
        for partition, key, write in writes:
            addresses.append((partition, key))
            trusts_misses &= not write.keeps_damage
        return self._read_records(addresses, trusts_misses=trusts_misses)

    def _read_records(
        self, addresses: Sequence[KeyAddress], *, trusts_misses: bool
    ) -> FoundRecords:
        """Return each key's stored record or None, omitting keys whose records are damaged.

        ``trusts_misses`` saves a check, so that a record whose key is damaged may count as missing.
        """
        found = self._store.get_records(addresses, is_for_write=trusts_misses)
        if len(found) < len(addresses):
            # The store omits damaged and large records, so read those one at a time.
            for address in dict.fromkeys(addresses):
                if address not in found:
                    with suppress(Damaged):
                        found[address] = self.get(*address)
        return found

    def allow_entries_of(self, record: bytes) -> None:
        """Lock out the releases that would misread a strong record. Raises `StorageError`."""
        if entries := stored_entries(record):
            self.before_entries()
            if has_shared_holds(entries):
                self.before_shared_holds()

    def merge(
        self, records: Sequence[ReplicaPut], on_commit: OnCommit | None, *, durable: bool = False
    ) -> Sequence[RecordChange]:
        """Merge records from other nodes into this node's stored records, and return the results.

        A record with ``hinted_for`` is merged into the key's hint instead. If a record was derived
        from exactly the record that is stored here (as its ``base`` digest shows), it replaces the
        stored record without a merge.

        ``on_commit`` is called once, when everything is committed, even if nothing changed. With
        ``durable``, it is called only after an fsync, regardless of the durability setting. If it
        is None, the commit may be deferred (see `RowStore.submit`).

        Raises `ProtocolError` if a record cannot be decoded. Store errors propagate. In both cases,
        ``on_commit`` is not called.
        """
        if self.gate.is_active:
            self.gate.check((put.partition, put.key) for put in records)
        copies = [(put.partition, put.key) for put in records if put.hinted_for is None]
        held = self._read_records(copies, trusts_misses=True)
        changes = []
        for put in records:
            partition, key, encoded = put.partition, put.key, put.record
            # Announce named fields and transaction entries before they are stored, because older
            # releases cannot handle them.
            if has_fields(encoded):
                self._before_fields()
            # The first two tests are quick filters for transaction entries, which start with `TAG`.
            # `in` takes nearly twice as long as `find`, because it first tries an integer.
            if key.find(STRONG_KEYS) >= 0 and TAG in encoded:
                self.allow_entries_of(encoded)
            if put.hinted_for is not None:
                record = decode_record(encoded)
                self.hints.keep(partition, key, record, encoded, target=put.hinted_for)
                continue
            address = partition, key
            base = put.base
            copy = held.get(address)
            if copy is None and address not in held:
                self._before_replacing_damage(partition)
            digest = digest_of(key, copy) if base and copy is not None else 0
            # No merge is needed if the incoming record already includes the stored record. `base`
            # is the digest of the record that the sender has applied its write to, or 0.
            if copy is None or copy == encoded or (base and digest == base):
                record = decode_outline(encoded)
            else:
                record, encoded = self._merged(key, copy, encoded)
            held[address] = encoded
            changes.append(RecordChange(partition, key, copy, encoded, record, digest))
        self._store_changes(changes, on_commit, durable=durable)
        return changes

    @property
    def suspect_merges(self) -> int:
        """The number of warnings about merges that were due, whether they were logged or not."""
        return self.conflicts.warnings.warned + self.records.expiry_warnings.warned

    def _merged(self, key: bytes, held: bytes, incoming: bytes) -> tuple[Record, bytes]:
        """Return the merge of two encoded records, and its encoded form."""
        old, record = decode_record(held), decode_record(incoming)
        merged = old.merge(record)
        has_marks = has_fields(held) or has_fields(incoming)  # Stamps and origins are fields.
        if has_marks and has_merge_raced(old, record, merged, self._wall_ms()):
            self.records.expiry_warnings.note(key, MISSED_EXPIRY)
        has_origins = len(merged.siblings) > 1 and self.records.stores_marks
        if has_origins and (
            has_missed_replacement(old, record) or has_missed_replacement(record, old)
        ):
            self.conflicts.warnings.note(key, MISSED_REPLACEMENT)
        return merged, incoming if merged == record else encode_record(merged)

    def merge_many(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> Sequence[RecordChange]:
        """Like `merge`, but store a page of repairs as a run if possible, which is not atomic."""
        if len(puts) >= RUN_ROWS_MIN and all(
            put.is_repair and put.partition == puts[0].partition and put.hinted_for is None
            for put in puts
        ):
            run, _ = self.new_run(puts[0].partition, [(put.key, put.record) for put in puts])
            if run is not None:
                self.add_run(run, ignore)  # If its commit fails, so does the next one.
                added = set(run.keys)
                # The other records, such as those of existing keys, need an ordinary merge.
                rest = [put for put in puts if put.key not in added]
                return [*run.changes(1), *self.merge(rest, on_commit)]
        return self.merge(puts, on_commit)

    def stored_among(self, partition: int, keys: Sequence[bytes]) -> Collection[bytes]:
        """Return the subset of ``keys`` that may have a record. The others certainly have none.

        If there are only a few keys, all are returned, because reading them individually is cheaper
        than checking first.
        """
        if len(keys) < LOOKED_UP_TOGETHER:
            return keys
        return self._store.stored_among(Space.RECORDS, partition, keys)

    def _store_changes(
        self, changes: Sequence[RecordChange], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Submit the records that have changed, and send all of them to the mirror's receivers.

        ``on_commit`` also waits for any hints that were submitted to the store earlier.
        """
        changed = [each for each in changes if each.before != each.after]
        if len(changed) < len(changes):
            durable = True  # An unchanged record may still be pending, so `on_commit` must wait.
        written = ((each.partition, each.key, each.after) for each in changes if each.after)
        mirrored = self.mirror.mirrored(written, on_commit or ignore)
        if mirrored:
            on_commit = mirrored.on_commit
        rows = self._rows_of(changed)
        for each in changed:
            if each.before is None:  # Otherwise scans already look into the partition.
                bucket = each.key.partition(SEPARATOR)[0]
                try:  # Every put passes here, so the usual case avoids the call of `add`.
                    self.occupancy.seen[bucket] |= 1 << each.partition
                except KeyError:
                    self.occupancy.add(bucket, each.partition)
        try:
            self._store.submit(rows, on_commit, durable=durable)
        except DynamoError:
            # A CRDT that lacks a refused change must not count as outdated, or it would grow.
            for each in changed:
                self.records.actors.forget_value(each.key)
            raise
        self.on_stored(changed)
        if mirrored:
            # Send only now, so that a write that the store rejects is not mirrored.
            mirrored.send()
        self._report(changed)

    def _rows_of(self, changes: Sequence[RecordChange]) -> list[RowChange]:
        """Return the row changes that store ``changes`` and the rows derived from them."""
        space = Space.RECORDS
        rows = [RowChange(space, each.partition, each.key, each.after) for each in changes]
        rows += self._derive(changes)
        return rows

    def _report(self, changes: Sequence[RecordChange]) -> None:
        """Update the state derived from the records, after the store has accepted ``changes``."""
        self._on_changes(changes)
        self.conflicts.note_changes(changes)
        self.bucket_sizes.note_changes(changes)
        # A change stops the erasure of its partition.
        if self.unchanged:
            self.unchanged -= {change.partition for change in changes}
        for change in changes:
            if change.key.startswith(STRONG_KEYS):
                self.on_strong(change.partition, change.key, change.before, change.after)

    def collect(self, partition: int, rows: Sequence[tuple[bytes, int, bool]]) -> list[int]:
        """Purge or trim some records, and return the indices of the ``rows`` that were changed.

        A row has a key, the digest that its record must still have, and whether to purge the whole
        record. That fails if it still has a live value according to this node's clock. Otherwise,
        only the record's obsolete metadata is trimmed.

        Only the tombstone collector may call this, after it has shown that no member holds an older
        version of the keys. Store errors propagate, and mean that nothing has changed.
        """
        changes: dict[bytes, RecordChange] = {}
        indices = []
        now_ms = self._wall_ms()
        for index, (key, digest, is_dropped) in enumerate(rows):
            held = self.record_or_none(partition, key)
            if held is None or digest_of(key, held) != digest or key in changes:
                continue
            record = decode_record(held)
            # A record that an unfinished transaction uses must stay as it is.
            if is_unfinished(record):
                continue
            if is_dropped and not is_gone_at(record, now_ms):
                continue
            after = None if is_dropped else trimmed(record)
            # `trimmed` returns the same object if there is nothing to trim.
            if after is record:
                continue
            encoded = None if after is None else encode_record(after)
            changes[key] = RecordChange(partition, key, held, encoded, after, digest)
            indices.append(index)
        if done := list(changes.values()):
            assert_may_remove(done, rows, now_ms)
            # If the commit fails, the records are collected again later.
            self._store.submit(self._rows_of(done), ignore)
            purged = [change for change in done if change.after is None]
            for change in purged:
                self._minter.forget(short_key(change.key))
                self.records.actors.forget_value(change.key)
            self.on_purged(purged)
            self._report(done)
        return indices

    def drop(self, partition: int, page: RowPage) -> int:
        """Delete all records of a scanned page, including damaged records, and return how many.

        A node that is no longer a primary of the partition calls this after the primaries have
        received the records. The page must still be current, or a newer record could be
        deleted. If the store raises an error, nothing is deleted.
        """
        changes = [RecordChange(partition, key, held, None, None) for key, held in page.rows]
        changes += [RecordChange(partition, key, None, None, None) for key in page.damaged_keys]
        if changes:
            # This node forgets its own CRDT changes, so it must use a new actor for later ones.
            self.records.record_loss(partition)
            # If the commit fails, the records are dropped again later.
            self._store.submit(self._rows_of(changes), ignore)
            for change in changes:
                self._minter.forget(short_key(change.key))
                self.records.actors.forget_value(change.key)
            self._report(changes)
        return len(changes)

    def record_or_none(self, partition: int, key: bytes) -> bytes | None:
        """Return the key's encoded record, or None if the record is missing or damaged."""
        try:
            return self.get(partition, key)
        except Damaged:
            self.records.record_loss(partition)
            return None

    # --- runs ----------------------------------------------------------------------------------

    def split_run(
        self, partition: int, rows: Rows, *, is_arriving: bool = False
    ) -> tuple[RecordRun | None, Rows]:
        """Return the ``rows`` that can be added or removed as a run, and the other rows."""
        if self.mirror.covers(partition) or partition in self.unreliable:
            return None, rows
        return split_run(partition, rows, self._is_indexed, is_arriving=is_arriving)

    def new_run(self, partition: int, rows: Rows) -> tuple[RecordRun | None, Rows]:
        """Like `split_run`, but leave out the keys that have a record, and so need a merge."""
        run, rest = self.split_run(partition, rows, is_arriving=True)
        try:
            held = self._store.stored_among(Space.RECORDS, partition, run.keys) if run else ()
        except DamagedStore:
            # It is unknown which keys exist, so all rows take the ordinary path.
            return None, rows
        # Split again without those keys, because too few rows may be left for a run.
        if held:
            new = [row for row in rows if row[0] not in held]
            run, rest = self.split_run(partition, new, is_arriving=True)
            rest = [*rest, *(row for row in rows if row[0] in held)]
        return (run, rest) if run else (None, rows)

    def add_run(self, run: RecordRun, on_commit: OnCommit) -> None:
        """Store the result of `new_run`. Do not await in between. Store errors propagate."""
        self.gate.check(zip(repeat(run.partition), run.keys))
        if run.collectable:
            if any(map(has_fields, run.records)):
                self._before_fields()
            # Submit the entries of the due index first. An entry without its record is harmless,
            # but a record without its entry would never be collected.
            self._store.submit(self._derive(run.collectable), None)
        for bucket, _ in buckets_in(run.keys):
            self.occupancy.add(bucket, run.partition)
        self._submit_run(run, run.records, 1, on_commit)

    def drop_run(self, run: RecordRun, on_commit: OnCommit) -> None:
        """Like `drop`, for the result of `split_run`."""
        self.records.record_loss(run.partition)
        self._submit_run(run, repeat(None), -1, on_commit)
        self._minter.forget_all(list(map(short_key, run.keys)))

    def _submit_run(
        self, run: RecordRun, values: Iterable[bytes | None], sign: int, on_commit: OnCommit
    ) -> None:
        """Submit a run that adds (``sign`` is 1) or removes (-1) records, and report it."""
        rows = map(RowChange, repeat(Space.RECORDS), repeat(run.partition), run.keys, values)
        self._store.submit_run(list(rows), on_commit)
        self._on_run(run, sign)
        self.unchanged.discard(run.partition)
        self.bucket_sizes.note_run(run, sign)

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
        self.unchanged.clear()
        self.occupancy.forget()  # A removal may have been lost.

    def _check(self) -> None:
        self._minter._check()
        self.hints._check()
        self.records.sibling_warnings._check()
        self.records.growth_warnings._check()
        self.conflicts._check()


def all_replicas_damaged() -> Damaged:
    """Return the error for a key of which no readable record is left."""
    return Damaged(
        "every replica of this key is damaged on disk: replace it with a put that has no"
        " context, or run `dyn-cli scrub` if that fails",
        outcome="not_applied",
    )
