"""The stored form of the change log (format 2): rows in a reserved partition of `Space.META`.

    key                           value
    c + partition                 `Coverage` of the partition's log, without its gaps
    d                             the start and end of each period in which the node was down
    g + partition                 the whole `Coverage`, if it has gaps
    j                             `JournalRow` of the latest batch that changed no record
    j + slot                      `JournalRow` of a batch that changed records
    r                             the time of the last restore, by prefix
    p + partition + timestamp     `PackedRow`, compressed with zstd, whose last entry has that time

Values are MessagePack, and numbers in keys are big-endian. Format 1 has no ``g`` rows. Release
0.4 ignores them, and earlier releases never read any of these rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Final, NamedTuple, TypeAlias

import msgspec
import zstandard

from dynamo_py.storage.engine import KeyRange, RowChange, Space, with_prefix
from dynamo_py.storage.replica.store import RowStore

CHANGES: Final = -3
"""The partition number under which `Space.META` stores the log. The ring never uses it."""
COVERAGE, DOWNTIMES, GAPS, JOURNAL, RESTORES, PACKED = b"c", b"d", b"g", b"j", b"r", b"p"
LOG_RESET: Final = RowChange(Space.META, CHANGES, JOURNAL, b"")
"""An empty journal row. It counts as damaged, so the next start begins a new log."""
OPEN: Final = 2**62
"""The end of a gap that has not ended yet."""
GAPS_MAX = 64
"""Maximum number of gaps in one partition's log. Beyond it, the closest gaps are joined."""
ROW_OVERHEAD_BYTES = 32
"""Approximate disk space of a packed row, in addition to its value."""
PACKED_ENTRIES = 1024
"""The `weight_of` its entries at which a packed row ends, as soon as the timestamp changes."""
ENTRY_BYTES = 256
"""The total length of keys that costs as much to read as one entry."""

Entry: TypeAlias = tuple[int, bytes]
"""The time at which this node stored a change, and the routing key."""
Period: TypeAlias = tuple[int, int]
"""The timestamps at which a period starts and ends."""
Submission: TypeAlias = tuple[int, list[tuple[int, bytes]]]
"""A timestamp, and the partition and key of each change that was stored at that time."""


class Coverage(NamedTuple):
    """The period for which a partition's log is complete."""

    start: int
    """The time after which every change is in the log, unless it has been trimmed."""
    taken_over: int = 0
    """The time at which the log last moved, or its node gained or lost the partition, or 0."""
    downtimes: tuple[tuple[int, int], ...] = ()
    """The periods in which the earlier owners of the log were not running."""
    gaps: tuple[Period, ...] = ()
    """The periods, in order, in which readers were served by other logs than this one.

    The log lacks no entry for them. But a reader may have seen states that have been lost since,
    and this log would not show it. The last gap is `OPEN` unless the node is a primary in sync.
    """

    @property
    def last_event(self) -> int:
        """The latest time at which the log started, moved, had no owner or served no readers."""
        return max(self.start, self.taken_over, *[end for _, end in self.downtimes + self.gaps])

    def had_no_owner_at(self, timestamp: int) -> bool:
        """Return whether ``timestamp`` is within one of the `downtimes`."""
        return is_within(timestamp, self.downtimes)


class JournalRow(msgspec.Struct, array_like=True, gc=False):
    """The changes of one batch, and the state of the log after it."""

    sequence: int
    """The number of the batch."""
    clock_floor: int
    trimmed: int
    """The time up to which entries may have been deleted."""
    packed_bytes: int
    submissions: list[Submission]


class PackedRow(msgspec.Struct, array_like=True, gc=False):
    """Consecutive entries of one partition."""

    stored_ms: int
    """The wall time from which the row ages. Timestamps are ahead of it if a clock was wrong."""
    entries: list[Entry]


encode = msgspec.msgpack.Encoder().encode
decode_coverage = msgspec.msgpack.Decoder(Coverage).decode
decode_downtimes = msgspec.msgpack.Decoder(list[tuple[int, int]]).decode
decode_journal = msgspec.msgpack.Decoder(JournalRow).decode
decode_restores = msgspec.msgpack.Decoder(dict[bytes, int]).decode
_decode_packed = msgspec.msgpack.Decoder(PackedRow).decode


class Packer:
    """Encodes and decodes packed rows. Each node has its own, because zstd is not thread-safe."""

    def __init__(self) -> None:
        self._compress = zstandard.ZstdCompressor(level=1).compress
        self._decompress = zstandard.ZstdDecompressor().decompress

    def pack(self, row: PackedRow) -> bytes:
        """Return the stored form of ``row``."""
        return self._compress(encode(row))

    def unpack(self, value: bytes) -> PackedRow:
        """Return the row that `pack` has encoded."""
        return _decode_packed(self._decompress(value))


def overlaps(first: Sequence[Period], second: Sequence[Period]) -> list[Period]:
    """Return the periods that are within both a period of ``first`` and one of ``second``."""
    pairs = {
        (max(start, other_start), min(end, other_end))
        for start, end in first
        for other_start, other_end in second
    }
    return sorted((start, end) for start, end in pairs if start < end)


def is_within(timestamp: int, periods: Iterable[Period]) -> bool:
    """Return whether ``timestamp`` is after the start and before the end of any of ``periods``."""
    return any(start < timestamp < end for start, end in periods)


def left_at(gaps: Sequence[Period]) -> int:
    """Return the start of the open gap, or `OPEN` if there is none."""
    if not gaps:
        return OPEN
    start, end = gaps[-1]
    return start if end == OPEN else OPEN


def as_gaps(periods: Iterable[Period], after: int) -> tuple[Period, ...]:
    """Return at most `GAPS_MAX` ordered gaps that contain all of ``periods`` after a time."""
    gaps: list[Period] = []
    for start, end in overlaps(list(periods), [(after, OPEN)]):
        # The periods are sorted, so one can only overlap the previous gap, which it then extends.
        if gaps and start < gaps[-1][1]:
            previous_start, previous_end = gaps[-1]
            gaps[-1] = previous_start, max(end, previous_end)
        else:
            gaps.append((start, end))
    while len(gaps) > GAPS_MAX:  # Join the two gaps that are closest to each other.
        distances = [next_start - end for (_, end), (next_start, _) in pairwise(gaps)]
        at = distances.index(min(distances))
        (start, _), (_, end) = gaps[at : at + 2]
        gaps[at : at + 2] = [(start, end)]
    return tuple(gaps)


def weight_of(entries: Sequence[Entry]) -> int:
    """Return the number of entries, or a higher number if their keys are long."""
    return max(len(entries), sum(map(len, map(itemgetter(1), entries))) // ENTRY_BYTES)


def in_rows(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Split entries in time order into rows, keeping entries with the same timestamp together."""
    first = 0
    while first < len(entries):
        # Long keys weigh more than one entry, so halve the count until the row is light enough.
        count = PACKED_ENTRIES
        while count > 1 and weight_of(entries[first : first + count]) > PACKED_ENTRIES:
            count //= 2
        end = first + count
        while end < len(entries) and entries[end][0] == entries[end - 1][0]:
            end += 1
        yield list(entries[first:end])
        first = end


def log_row(key: bytes, value: bytes | None) -> RowChange:
    """Return the change that stores a row of the log, or deletes it if ``value`` is None."""
    return RowChange(Space.META, CHANGES, key, value)


def numbered_key(kind: bytes, number: int) -> bytes:
    """Return the key for a partition or a journal slot."""
    return kind + number.to_bytes(2, "big")


def number_in(key: bytes) -> int:
    """Return the partition or the journal slot of a row."""
    return int.from_bytes(key[1:3], "big")


def packed_key(partition: int, last: int) -> bytes:
    """Return the key of the packed row whose last entry has the timestamp ``last``."""
    return numbered_key(PACKED, partition) + last.to_bytes(8, "big")


def last_in(key: bytes) -> int:
    """Return the timestamp of the last entry of a packed row."""
    return int.from_bytes(key[3:], "big")


def packed_range(partition: int) -> KeyRange:
    """Return the keys of a partition's packed rows."""
    return with_prefix(numbered_key(PACKED, partition))


def coverage_rows(partition: int, coverage: Coverage | None) -> dict[bytes, bytes | None]:
    """Return the rows that store a partition's coverage, with None for each row to delete."""
    return {
        numbered_key(COVERAGE, partition): encode(coverage[:3]) if coverage else None,
        numbered_key(GAPS, partition): encode(coverage) if coverage and coverage.gaps else None,
    }


def load_coverage(store: RowStore, page_rows: int) -> dict[int, Coverage]:
    """Return the stored coverage of each partition, unless one of its rows is damaged."""
    with_gaps = dict(scan_rows(store, with_prefix(GAPS), page_rows))
    found = {}
    for key, value in scan_rows(store, with_prefix(COVERAGE), page_rows):
        # A partition without gaps has no second row. A damaged row has the value None.
        whole = with_gaps.get(GAPS + key[1:], value)
        if value and whole:
            # The first three fields of a `Coverage` are everything except its gaps.
            plain, coverage = decode_coverage(value), decode_coverage(whole)
            # They differ if release 0.4 has replaced the log since the gaps were stored.
            found[number_in(key)] = coverage if coverage[:3] == plain[:3] else plain
    return found


def scan_rows(
    store: RowStore, within: KeyRange, page_rows: int
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the log's rows in a range, in scan order, with None as the value of a damaged row.

    The key of a damaged row can be outside the range. It says nothing about the row's position, so
    the damaged rows of a page come first, where a caller that stops early still sees them.
    """
    start: bytes | None = b""
    while start is not None:
        page = store.scan(Space.META, CHANGES, start, page_rows, within)
        yield from ((key, None) for key in page.damaged_keys)
        # A damaged key can equal an intact one, which must not hide it.
        yield from (row for row in page.rows if row[0] not in page.damaged_keys)
        start = page.next_start
