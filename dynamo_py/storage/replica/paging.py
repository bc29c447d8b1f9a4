"""Paged reads of this node's replica of a partition, in key order.

`page_reader` reads records, both for clients' scans and for bootstrapping new replicas. A page
holds at most about `dynamo_py.storage.engine.SCAN_BYTES_MAX` bytes. `count_keys` counts the live
keys of each bucket, so it skips tombstones and expired values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from dynamo_py.causality import decode_record, encode_record
from dynamo_py.causality.visibility import visible_values
from dynamo_py.storage.engine import ABOVE_ALL, KeyRange, RowPage, with_prefix
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.runs import (
    RUN_ROWS_MAX,
)
from dynamo_py.wire.client.buckets import BucketKeys, CountKeys, KeyCounts
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.replicas import GetPage

ROWS_MAX = 500
"""Maximum number of rows in a page. Reading them and stripping values takes a few milliseconds."""
COUNTED_ROWS = 250
"""Maximum number of rows that one call of `count_keys` counts."""

BARE_FROM_BYTES = 1024
"""Minimum size of a record whose values are stripped in a request without values (``bare``). For
smaller records, stripping the values would cost more than sending them."""

ROWS_PER_SEEK = 8
SEEKS_MAX = 32
"""Maximum number of scans in one request that lists only bucket names. Each scan reads
`ROWS_PER_SEEK` rows, and then skips the rest of a bucket in which it has found a live key."""
AFTER_BUCKET = b"\x01"
"""Appending this to a bucket's name gives a key that sorts after all keys of that bucket."""


def page_reader(replica: Replica, asked: GetPage) -> Callable[[int], RowPage]:
    """Return a function that reads the requested page of records from a given partition.

    If ``asked.bare`` is set, the values of large records are replaced with empty bytes. Tombstones
    remain distinguishable from such emptied values.
    """
    start, limit, keys = asked.start, limit_of(asked), keys_of(asked)

    def read(partition: int) -> RowPage:
        page = replica.scan(partition, start, limit, keys)
        if not asked.bare:
            return page
        return RowPage(tuple(bare_rows(page.rows)), page.damaged_keys, page.next_start)

    return read


def bare_rows(rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return ``rows`` with empty bytes in place of the values of large records."""
    return [
        row if len(row[1]) < BARE_FROM_BYTES else (row[0], _without_values(row[1])) for row in rows
    ]


def limit_of(asked: GetPage) -> int:
    """Return the number of rows to read for a page request."""
    return max(1, min(asked.limit, RUN_ROWS_MAX if asked.patient else ROWS_MAX))


def keys_of(asked: GetPage) -> KeyRange:
    """Return the range of keys that a page request covers."""
    # Clamp the range to the prefix, so that the reader learns no key outside it, not even the key
    # of a damaged row.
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
    """Return the number and size of each bucket's live keys in the page after ``asked.start``.

    ``has_one_winner`` returns True for a routing key whose readers see only the last write, instead
    of all siblings.
    """
    counts: dict[bytes, tuple[int, int]] = {}
    start: bytes | None = asked.start
    # A list of names takes many short scans, each of which can skip a bucket. A count takes one.
    scans = SEEKS_MAX if asked.names_only else 1
    limit = ROWS_PER_SEEK if asked.names_only else COUNTED_ROWS
    for _ in range(scans):
        assert start is not None
        page = replica.scan(asked.partition, start, limit)
        for routing, data in page.rows:
            bucket, _, key = routing.partition(SEPARATOR)
            if asked.names_only and bucket in counts:
                continue
            size = live_bytes(data, asked.now_ms, has_one_winner(routing))
            if size is not None:
                keys, total = counts.get(bucket, (0, 0))
                counts[bucket] = (keys + 1, total + len(key) + size)
        start = page.next_start
        if start is None:
            break
        # One live key proves that a bucket exists, so skip the rest of that bucket.
        if asked.names_only and (bucket := start.partition(SEPARATOR)[0]) in counts:
            start = bucket + AFTER_BUCKET
    found = [
        BucketKeys(bucket.decode(errors="replace"), *counted) for bucket, counted in counts.items()
    ]
    return KeyCounts(found, start)


def live_bytes(record: bytes, now_ms: int, has_one_winner: bool) -> int | None:
    """Return the total size of the values that readers see, or None if they see no value."""
    values = visible_values(decode_record(record), now_ms, has_one_winner)
    return sum(len(each.value or b"") for each in values) if values else None
