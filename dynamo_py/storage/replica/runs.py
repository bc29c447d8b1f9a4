"""Runs: many small records of one partition, which arrive or leave together. No I/O.

A plain record has one small value from one writer, and neither an expiry time nor named fields. Its
bucket is neither strong nor indexed. No row and no Paxos state is derived from such a record, so it
can bypass the commit log (docs/design/ownership-transfer.md).

A run that arrives may also have records that only need entries in the due index, such as expiring
values and tombstones. Those entries are committed first.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import compress, repeat
from operator import add, lt, not_
from typing import Annotated, Literal, NamedTuple

import msgspec

from dynamo_py.causality import Record, decode_record, has_fields
from dynamo_py.errors import UNREADABLE, ProtocolError
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.terms import HEADER_INDEX

RUN_ROWS_MIN = 200
"""Minimum number of records in a run. For fewer, its additional syncs cost more than it saves."""
RUN_ROWS_MAX = 2000
"""Maximum number of records in a run. Other commits wait while a run is being written."""
BUSY_RUN_ROWS = 1000
"""Replaces `RUN_ROWS_MAX` for the runs that arrive at a node with clients."""
DECODED_ROWS_MAX = 500
"""Maximum size of a page in which most records are not plain, and take longer to process."""
RUN_BYTES_MAX = 1024 * 1024
"""Approximate maximum size of a run's records."""
PLAIN_BYTES_MAX = RUN_BYTES_MAX // RUN_ROWS_MIN
"""Maximum size of a plain record."""

Rows = Sequence[tuple[bytes, bytes]]
_Count = Annotated[int, msgspec.Meta(ge=0)]
_Dot = tuple[_Count, _Count, Annotated[int, msgspec.Meta(ge=1)]]
_Sibling = tuple[_Dot, bytes, _Count, bytes, bool, Literal[0]]
_Record = tuple[tuple[tuple[_Dot], tuple[()]], tuple[_Sibling], tuple[()], tuple[()]]
# The format byte 2 is also a MessagePack number, so `_PAIR` turns a record into one valid array.
_decode_plain = msgspec.msgpack.Decoder(tuple[Literal[2], _Record]).decode
_HEADER_INDEX = HEADER_INDEX.encode()
_PAIR = b"\x92"


class RecordRun(NamedTuple):
    """Records in key order, as columns."""

    partition: int
    keys: Sequence[bytes]
    records: Sequence[bytes]
    collectable: Sequence[RecordChange] = ()
    """The changes that add the records which may need entries in the due index."""

    def changes(self, sign: int) -> list[RecordChange]:
        """Return the changes that add (1) or remove (-1) the run, without decoded records."""
        rows = zip(self.keys, self.records, strict=True)
        if sign > 0:
            return [RecordChange(self.partition, key, None, record, None) for key, record in rows]
        return [RecordChange(self.partition, key, record, None, None) for key, record in rows]

    def group_starts(self) -> Iterator[bytes]:
        """Yield a key of each group of a sorted bucket.

        In a sorted bucket, the keys with the same text before their first ``/`` form a group.
        """
        for bucket, part in buckets_in(self.keys):
            if not is_sorted(bucket):
                continue
            at = part.start
            while at < part.stop:
                key = self.keys[at]
                yield key
                group = group_of(key)
                if group == key:
                    at += 1
                else:  # Skip the group. The byte "0" follows the "/" that ends its name.
                    at = bisect_left(self.keys, group + b"0", at)

    def size_bytes(self, part: slice) -> int:
        """Return the size of the keys and the records in a part of the run."""
        return sum(map(len, self.keys[part])) + sum(map(len, self.records[part]))


def buckets_in(keys: Sequence[bytes]) -> Iterator[tuple[bytes, slice]]:
    """Yield the name of each bucket among sorted routing keys, and the positions of its keys."""
    first = 0
    while first < len(keys):
        bucket = keys[first].partition(SEPARATOR)[0]
        # A NUL follows the bucket's name in each key, so this bound is above all of its keys.
        end = bisect_left(keys, bucket + b"\1", first + 1)
        yield bucket, slice(first, end)
        first = end


def is_plain(record: bytes) -> bool:
    """Return whether an encoded record is valid, and plain as far as its contents show."""
    try:
        return len(record) <= PLAIN_BYTES_MAX and bool(_decode_plain(_PAIR + record))
    except UNREADABLE:
        return False


def _are_plain(records: Sequence[bytes]) -> Iterable[bool]:
    """Apply `is_plain` to many records, which is faster if all of them are plain."""
    with suppress(*UNREADABLE):
        is_small = max(map(len, records)) <= PLAIN_BYTES_MAX
        if is_small and all(map(_decode_plain, map(add, repeat(_PAIR), records))):
            return [True] * len(records)
    return map(is_plain, records)


def _as_collectable(encoded: bytes) -> Record | None:
    """Decode a record from which only entries of the due index are derived, or return None.

    Such a record is small, has one sibling, and has no HTTP index header.
    """
    if len(encoded) > PLAIN_BYTES_MAX or (has_fields(encoded) and _HEADER_INDEX in encoded):
        return None
    try:
        record = decode_record(encoded)
    except ProtocolError:
        return None
    return record if len(record.siblings) == 1 else None


def split_run(
    partition: int, rows: Rows, is_indexed: Callable[[bytes], bool], *, is_arriving: bool
) -> tuple[RecordRun | None, Rows]:
    """Return a run of the suitable ``rows``, if they are enough and in order, and the rest."""
    if not RUN_ROWS_MIN <= len(rows) <= RUN_ROWS_MAX:
        return None, rows
    keys = [key for key, _ in rows]
    records = [record for _, record in rows]
    # Compare each key with the key before it.
    is_ascending = all(map(lt, [b"", *keys], keys))
    if not is_ascending:
        return None, rows
    # For each row, whether it joins the run.
    chosen = [False] * len(rows)
    decoded: list[RecordChange] = []
    for bucket, part in buckets_in(keys):
        # Paxos state and index entries must change in the same commit as their record.
        if bucket.startswith(STRONG_KEYS) or is_indexed(keys[part.start]):
            continue
        # Buckets are mostly uniform, and a failing `is_plain` costs more than decoding. So if the
        # first arriving record is not plain, go straight to decoding all of them below.
        if not is_arriving or is_plain(records[part.start]):
            chosen[part] = _are_plain(records[part])
        if is_arriving and not all(chosen[part]):
            # An arriving run also takes the records that only need entries in the due index.
            for at in range(part.start, part.stop):
                if not chosen[at] and (record := _as_collectable(records[at])) is not None:
                    chosen[at] = True
                    decoded.append(RecordChange(partition, keys[at], None, records[at], record))
    if all(chosen):
        return RecordRun(partition, keys, records, decoded), ()
    if sum(chosen) < RUN_ROWS_MIN:
        return None, rows
    keys, records = list(compress(keys, chosen)), list(compress(records, chosen))
    rest = list(compress(rows, map(not_, chosen)))
    return RecordRun(partition, keys, records, decoded), rest


def rows_per_page(previous: Rows) -> int:
    """Return the number of records to read next, if they are like the ``previous`` ones."""
    # Estimate from at most 16 records how many fit into a run.
    stride = 1 + len(previous) // 16
    sample = [record for _, record in previous[::stride]]
    fitting = RUN_BYTES_MAX * len(sample) // (1 + sum(map(len, sample)))
    # Records that are not plain have to be decoded, so a page of them must be smaller.
    plain_count = sum(map(is_plain, sample))
    if plain_count < len(sample) / 2:
        fitting = min(fitting, DECODED_ROWS_MAX)
    return max(RUN_ROWS_MIN, min(RUN_ROWS_MAX, fitting))
