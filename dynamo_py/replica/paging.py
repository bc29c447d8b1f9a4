"""Reads one copy of a partition in key order, a page at a time.

`read_page` returns records, for clients' scans and for new copies, about
`dynamo_py.storage.engine.SCAN_BYTES_MAX` bytes at most. `count_keys` counts the keys of each bucket
that readers see: tombstones and expired values are left out.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo_py.causality import decode_record, encode_record
from dynamo_py.causality.siblings import Record
from dynamo_py.replica.replica import Replica
from dynamo_py.storage.engine import ABOVE_ALL, KeyRange, RowPage, with_prefix
from dynamo_py.wire.client.buckets import BucketKeys, CountKeys, KeyCounts
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.replicas import GetPage

ROWS_MAX = 500
"""Rows in one page: some milliseconds to read, and to leave out values."""
COUNTED_ROWS = 250
"""Rows that `count_keys` counts at once."""

BARE_FROM_BYTES = 1024
"""Shorter records keep their values: taking them out would cost more than sending them."""

ROWS_FOR_NAME = 8
SEEKS_MAX = 32
"""For names alone: rows that are read of a bucket at a time, and how often in one page."""
AFTER_BUCKET = b"\x01"
"""Behind a bucket's name it makes a key after all of the bucket's."""


def read_page(replica: Replica, asked: GetPage) -> RowPage:
    """Read the next records of a partition.

    If they are asked for *bare*, large ones have empty values; tombstones can still be told from
    them.
    """
    limit = max(1, min(asked.limit, ROWS_MAX))
    page = replica.scan(asked.partition, asked.start, limit, keys_of(asked))
    if not asked.bare:
        return page
    rows = (
        (key, record if len(record) < BARE_FROM_BYTES else _without_values(record))
        for key, record in page.rows
    )
    return RowPage(tuple(rows), page.damaged_keys, page.next_start)


def keys_of(asked: GetPage) -> KeyRange:
    """The range of which ``asked`` wants a page."""
    # Who reads the keys that begin so learns no other one, such as that of a damaged row.
    allowed = with_prefix(asked.prefix)
    high = min(allowed.high, asked.high or ABOVE_ALL)
    return KeyRange(max(allowed.low, asked.low), high, asked.reverse)


def _without_values(encoded: bytes) -> bytes:
    record = decode_record(encoded)
    siblings = tuple(
        msgspec.structs.replace(s, value=None if s.value is None else b"") for s in record.siblings
    )
    return encode_record(msgspec.structs.replace(record, siblings=siblings))


def count_keys(
    replica: Replica, asked: CountKeys, *, has_one_winner: Callable[[bytes], bool]
) -> KeyCounts:
    """The counts of the page that begins after ``asked.start``.

    ``has_one_winner`` says of a routing key whether readers see the last write alone.
    """
    counts: dict[bytes, tuple[int, int]] = {}
    start: bytes | None = asked.start
    for _ in range(SEEKS_MAX if asked.names_only else 1):
        assert start is not None
        page = replica.scan(
            asked.partition, start, ROWS_FOR_NAME if asked.names_only else COUNTED_ROWS
        )
        for routing, data in page.rows:
            bucket, _, key = routing.partition(SEPARATOR)
            if asked.names_only and bucket in counts:
                continue
            size = _live_bytes(decode_record(data), asked.now_ms, has_one_winner(routing))
            if size is not None:
                keys, total = counts.get(bucket, (0, 0))
                counts[bucket] = (keys + 1, total + len(key) + size)
        start = page.next_start
        if start is None:
            break
        if asked.names_only and (bucket := start.partition(SEPARATOR)[0]) in counts:
            start = bucket + AFTER_BUCKET
    found = [
        BucketKeys(bucket.decode(errors="replace"), *counted) for bucket, counted in counts.items()
    ]
    return KeyCounts(found, start)


def _live_bytes(record: Record, now_ms: int, has_one_winner: bool) -> int | None:
    """The size of the values that readers see; None if there is none."""
    if has_one_winner:
        winner = record.winner(now_ms)
        return None if winner is None else len(winner.value or b"")
    values = record.values(now_ms)
    return sum(len(each.value or b"") for each in values) if values else None
