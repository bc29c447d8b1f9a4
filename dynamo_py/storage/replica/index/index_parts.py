"""Tracking of how far each of a node's secondary indexes has been built.

The node's index has one *part* for each indexed field of each bucket, and one part for the index
headers of HTTP clients. A new part is built in the background.

Releases before 0.3 store records without updating the index. To detect that, a node with index
parts writes each batch's sequence number into a row of that batch. If the row does not match the
number of the store's last batch, another release has written to the store, and all parts are
rebuilt.

Release 0.3 keeps that number in a different row, ``index-batch``, and does not support parsed
terms, compound indexes or markers. The index is therefore also rebuilt after an upgrade from 0.3,
and after a downgrade to it.

Invariant: the parts in memory claim only progress that is committed. Any batch may therefore store
them, and they stay valid after a failed commit.

An entry is *stale* if it no longer matches its record, and a *sweep* removes such entries.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

import msgspec

from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.disk_health import last_data_batch
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.terms import has_quoted_step

_ROW = b"index"
_BATCH = b"index-batch-3"
INDEX_RESET: Final = [RowChange(Space.META, 0, key, None) for key in (b"index-batch", _BATCH)]
"""The changes that make the next start of any release build the indexes again."""
_QUOTED = " quoted"
"""The suffix of the codec of a part whose name has a quoted step. Release 0.4 gives such a part
fewer entries. Both releases rebuild a part whose codec differs, so neither trusts the other."""

PartId: TypeAlias = tuple[str, str]
"""A bucket name and a field name, which together identify one part of the index."""
HEADER_PART: Final[PartId] = ("", "")
"""The id of the part that covers the HTTP index headers of all buckets."""
COMPLETE: Final = 2**32
"""The value of `Part.built` for a fully built part. It is greater than any partition number."""
HURRY_S = 1.0
"""Time for which a query makes the build run at full speed. A waiting `find` repeats its query more
often, so the build slows down again only if the `find` has ended."""


class Part(msgspec.Struct, frozen=True, array_like=True):
    """The build state of the index for one field of one bucket."""

    codec: str = ""
    """The codec with which the bucket's values are decoded, and `_QUOTED` if that applies."""
    built: int = 0
    """The next partition to index. All records in lower partitions already have their entries."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of `IndexParts`."""

    parts: dict[str, Part]
    """The parts, keyed by the bucket name and the field name, joined with a NUL."""
    is_swept: bool
    dropped: list[PartId] = []
    """See `IndexParts.dropped`. Release 0.4 ignores this field, and sweeps the whole index."""


_encode = msgspec.msgpack.Encoder().encode
_rows = msgspec.msgpack.Decoder(_Row)
_numbers = msgspec.msgpack.Decoder(int)
_WITHOUT_FIELDS = {HEADER_PART: Part(built=COMPLETE)}


class IndexParts:
    """Tracks which fields a node indexes, and how far the index of each field has been built."""

    def __init__(
        self,
        store: RowStore,
        *,
        has_fields: bool,
        number_batches: Callable[[Callable[[int], list[RowChange]]], None],
        now: Callable[[], float],
    ) -> None:
        """``has_fields`` is True if the store may already hold values with named fields.

        Create this object before any change is submitted to the store.

        ``number_batches`` registers a function that turns a batch's sequence number into a row. The
        store then adds that row to every later batch. ``now`` returns the time in seconds.
        """
        self._store, self._now = store, now
        self._number_batches = number_batches
        self._hurried_until: dict[PartId, float] = {}
        self._is_unsaved = False
        """Whether the next batch has to store the parts."""
        self.progress = 0
        """Number of pages of records that the builder has indexed since the node started."""
        self.parts: dict[PartId, Part] = {}
        self.is_swept = True
        """Whether the index is free of stale entries, which no longer match their records."""
        self.dropped: list[PartId] = []
        """The only parts that have stale entries. If this is empty, any part may have some."""
        row = load_state(self._store, _ROW, _rows.decode, missing=None, damaged=None)
        number = load_state(self._store, _BATCH, _numbers.decode, missing=None, damaged=None)
        # The store has never needed an index, or its stored state is current, or all parts have to
        # be rebuilt.
        if row is None and not has_fields:
            self.parts = dict(_WITHOUT_FIELDS)
        elif row is not None and number == last_data_batch(store):
            self.parts = {_parse_part_id(name): part for name, part in row.parts.items()}
            self.is_swept, self.dropped = row.is_swept, row.dropped
        else:
            self.is_swept = row is None
            self._is_unsaved = True  # Otherwise, a new batch number would validate the old row.
        self.is_stored = row is not None
        """Whether the store has a row that describes the parts."""
        if self.is_stored:
            self._number_batches(self._rows_for_batch)

    def recover(self) -> None:
        """Store the parts with the next batch, because a failed commit may have lost their row.

        This submits nothing, because each failure would then cause the next one.
        """
        self._is_unsaved = True

    def built(self, part_id: PartId) -> int:
        """Return how many partitions are indexed for a field, or 0 if the part does not exist.

        See `Part.built`.
        """
        return self.parts.get(part_id, Part()).built

    def unbuilt(self) -> tuple[str, int] | None:
        """Return the bucket name and partition to index next, or None if all parts are built.

        The name is empty for the part that covers HTTP index headers. Parts that a query waits for
        come first.
        """
        # False sorts first, so the minimum prefers a hurried part, and then the least built.
        incomplete = [
            (not self._is_hurried(part_id), part.built, part_id[0])
            for part_id, part in self.parts.items()
            if part.built < COMPLETE
        ]
        if not incomplete:
            return None
        _, partition, name = min(incomplete)
        return name, partition

    def hurry(self, part_id: PartId) -> None:
        """Record that a query needs a part. If it is not complete, see `HURRY_S`."""
        if part_id in self.parts and self.built(part_id) < COMPLETE:
            self._hurried_until[part_id] = self._now() + HURRY_S

    def _is_hurried(self, part_id: PartId) -> bool:
        until = self._hurried_until.get(part_id)
        return until is not None and self._now() < until

    @property
    def is_waited_for(self) -> bool:
        """Whether a query has recently needed a part that is still not complete."""
        return any(map(self._is_hurried, self._hurried_until))

    def mark_built(self, name: str, partition: int, built: int) -> None:
        """Record that bucket ``name`` is indexed in ``partition``, and that ``built`` is next."""
        for part_id, part in self.parts.items():
            if part_id[0] == name and part.built == partition:
                self.parts[part_id] = Part(part.codec, built)
                if built == COMPLETE:
                    self._hurried_until.pop(part_id, None)
        self.save()

    def mark_stale(self) -> None:
        """Record that the index may contain stale entries, which no longer match their records."""
        if self.is_stored:
            self.is_swept, self.dropped = False, []
            self.save()

    def mark_unbuilt(self) -> None:
        """Record that any entry may be missing or stale."""
        self.parts = {part_id: Part(part.codec) for part_id, part in self.parts.items()}
        self.is_swept, self.dropped = False, []
        self.save()

    def mark_swept(self) -> None:
        """Record that all stale entries have been removed from the index."""
        self.is_swept, self.dropped = True, []
        self.save()

    def want(self, codecs: Mapping[PartId, str]) -> bool:
        """Set the fields to index, and return whether any building or cleanup is needed.

        ``codecs`` maps each bucket and field to the codec of the bucket's values. Parts for all
        other fields are dropped.
        """
        # The part for HTTP index headers is always wanted. `_QUOTED` in a codec makes a part that
        # release 0.4 has built count as different, so that it is built again.
        wanted = {
            part_id: codec + _QUOTED if has_quoted_step(part_id[1]) else codec
            for part_id, codec in {HEADER_PART: "", **codecs}.items()
        }
        # Keep the progress of the parts that are still wanted with the same codec.
        parts = {
            part_id: part
            for part_id, part in self.parts.items()
            if wanted.get(part_id) == part.codec
        }
        for part_id in self._hurried_until.keys() - parts.keys():
            del self._hurried_until[part_id]
        # Dropped parts leave stale entries. List them, unless the whole index needs a sweep.
        may_all_be_stale = not self.is_swept and not self.dropped
        if len(parts) < len(self.parts) and not may_all_be_stale:
            self.dropped = sorted({*self.dropped, *(self.parts.keys() - parts.keys())})
            self.is_swept = False
        for part_id, codec in wanted.items():
            if part_id not in parts:
                parts[part_id] = Part(codec)
        if parts != self.parts:
            self.parts = parts
            self.save()
        return self.unbuilt() is not None or not self.is_swept

    def save(self) -> None:
        """Write the parts to the store, unless this store has never had an index."""
        if self.is_stored or self.parts != _WITHOUT_FIELDS:
            with suppress(DynamoError):  # The next batch stores the parts anyway.
                self._store.submit((self.row(),), ignore)

    def row(self) -> RowChange:
        """Make the next batch store the parts, and return a change that only causes a batch."""
        self.is_stored = self._is_unsaved = True
        self._number_batches(self._rows_for_batch)
        return RowChange(Space.META, 0, _BATCH, None)

    def _rows_for_batch(self, batch: int) -> list[RowChange]:
        """Return the row with the batch's number, and the row of the parts if they have changed."""
        rows = [RowChange(Space.META, 0, _BATCH, _encode(batch))]
        if self._is_unsaved:
            self._is_unsaved = False
            parts = {"\0".join(part_id): part for part_id, part in self.parts.items()}
            value = _encode(_Row(parts, self.is_swept, self.dropped))
            rows.append(RowChange(Space.META, 0, _ROW, value))
        return rows


def _parse_part_id(name: str) -> PartId:
    bucket, _, field = name.partition("\0")
    return bucket, field
