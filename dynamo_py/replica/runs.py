"""Runs: many *plain* records of one partition, which arrive or leave together. No I/O.

A plain record has one small value from one writer, and neither an expiry time nor named fields. Its
bucket is neither strong nor indexed. No row and no Paxos state is derived from such a record, so it
can bypass the commit log (docs/design/ownership-transfer.md).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from operator import lt, not_
from typing import Annotated, Literal, NamedTuple

import msgspec

from dynamo_py.errors import UNREADABLE
from dynamo_py.replica.changes import RecordChange
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.keys import SEPARATOR

RUN_ROWS_MIN = 200
"""Minimum number of records in a run. For fewer, its additional syncs cost more than it saves."""
RUN_ROWS_MAX = 2000
"""Maximum number of records in a run. Other commits wait while a run is being written."""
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
_PAIR = b"\x92"


class RecordRun(NamedTuple):
    """Plain records in key order, as columns."""

    partition: int
    keys: Sequence[bytes]
    records: Sequence[bytes]

    def changes(self, sign: int) -> list[RecordChange]:
        """Return the changes that add (1) or remove (-1) the run, without decoded records."""
        rows = zip(self.keys, self.records, strict=True)
        if sign > 0:
            return [RecordChange(self.partition, key, None, record, None) for key, record in rows]
        return [RecordChange(self.partition, key, record, None, None) for key, record in rows]

    def group_starts(self) -> Iterator[bytes]:
        """Yield a key of each group of a sorted bucket."""
        for bucket, part in buckets_in(self.keys):
            at = part.start
            while is_sorted(bucket) and at < part.stop:
                yield (key := self.keys[at])
                group = group_of(key)  # The byte "0" follows the "/" that ends a group's name.
                at = at + 1 if group == key else bisect_left(self.keys, group + b"0", at)

    def size_bytes(self, part: slice) -> int:
        """Return the size of the keys and the records in a part of the run."""
        return sum(map(len, self.keys[part])) + sum(map(len, self.records[part]))


def buckets_in(keys: Sequence[bytes]) -> Iterator[tuple[bytes, slice]]:
    """Yield the name of each bucket among sorted routing keys, and the positions of its keys."""
    first = 0
    while first < len(keys):
        bucket = keys[first].partition(SEPARATOR)[0]
        end = bisect_left(keys, bucket + b"\1", first + 1)
        yield bucket, slice(first, end)
        first = end


def is_plain(record: bytes) -> bool:
    """Return whether an encoded record is valid, and plain as far as its contents show."""
    try:
        return len(record) <= PLAIN_BYTES_MAX and bool(_decode_plain(_PAIR + record))
    except UNREADABLE:
        return False


def split_run(
    partition: int, rows: Rows, is_indexed: Callable[[bytes], bool]
) -> tuple[RecordRun | None, Rows]:
    """Return a run of the plain ``rows``, if they are enough and in order, and all other rows."""
    if not RUN_ROWS_MIN <= len(rows) <= RUN_ROWS_MAX:
        return None, rows
    keys, records = [row[0] for row in rows], [row[1] for row in rows]
    if not all(map(lt, [b"", *keys], keys)):
        return None, rows
    chosen = [False] * len(rows)
    for bucket, part in buckets_in(keys):
        if not (bucket.startswith(STRONG_KEYS) or is_indexed(keys[part.start])):
            chosen[part] = map(is_plain, records[part])
    if all(chosen):
        return RecordRun(partition, keys, records), ()
    if sum(chosen) < RUN_ROWS_MIN:
        return None, rows
    run = RecordRun(partition, list(compress(keys, chosen)), list(compress(records, chosen)))
    return run, list(compress(rows, map(not_, chosen)))


def rows_per_page(previous: Rows) -> int:
    """Return the number of records to read next, if they are as large as the ``previous`` ones."""
    sample = previous[:: 1 + len(previous) // 16]
    fitting = RUN_BYTES_MAX * len(sample) // (1 + sum(len(record) for _, record in sample))
    return max(RUN_ROWS_MIN, min(RUN_ROWS_MAX, fitting))
