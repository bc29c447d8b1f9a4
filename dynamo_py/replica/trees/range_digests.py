"""Digests of key ranges, with which two large replicas locate their differences. No I/O.

The keys of a Merkle tree leaf are scattered over the whole partition, so reading one leaf means
scanning the whole replica. A range of consecutive keys can be read on its own. On average, one key
in `RANGE_KEYS` marks the end of a range, depending only on the key's hash. Replicas with the same
keys therefore have the same ranges, regardless of the order of writes. As with a leaf, the digest
of a range is the XOR of its records' digests.

A new key that ends a range splits an existing range in two. The digests of both parts are unknown
until they are reread (`RangeDigests.next_unknown`). No reread is needed if the new key is the
greatest so far. So keys that arrive in ascending order, as they do when a new replica is copied,
are never reread. Each range takes about 100 bytes of memory.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sequence

import msgspec

from dynamo_py.replica.trees.hash_tree import digest_of, leaf_of

RANGE_KEYS = 256
"""Average number of keys in a range, about two scan pages. It must divide the number of leaves."""

LARGE_REPLICA_KEYS = 8192
"""Minimum number of keys for a replica to be compared by ranges. Smaller replicas are compared by
their Merkle tree leaves, because scanning them takes less than a second."""

RANGES_MAX = 2000
"""Maximum number of ranges in one reply, which then has about 100 KB."""

RangeDigest = tuple[bytes | None, int | None]
"""A range's last key (None if it is unbounded) and its digest (None while that is unknown)."""


KeysAfter = tuple[bytes, bytes | None]
"""A key range as (exclusive start, inclusive end). An end of None means that it is unbounded."""


class UnreadRange(msgspec.Struct):
    """A range whose digest is being recomputed by a scan.

    Writes to keys that the scan has already passed update the partial digest directly.
    """

    cursor: bytes
    """The last key that the scan has read."""
    end: bytes | None
    """The last key of the range, or None if the range is unbounded."""
    digest: int = 0


def ends_range(key: bytes) -> bool:
    """Return whether ``key`` marks the end of a range. This depends only on the key's hash."""
    return not leaf_of(key) % RANGE_KEYS


class RangeDigests:
    """The key ranges of one replica, with a digest for each range."""

    __slots__ = ("_digests", "_ends", "_greatest")

    def __init__(self) -> None:
        self._ends: list[bytes] = []
        """The last key of each range, except for the final range, which is unbounded."""
        self._digests: list[int | UnreadRange] = [0]
        self._greatest = b""
        """The greatest key that was ever added."""

    def add(self, key: bytes, change: int) -> None:
        """XOR a record's digest into the key's range. Adding the same digest again removes it."""
        if key > self._greatest:
            self._greatest = key
        at = bisect_left(self._ends, key)
        digest = self._digests[at]
        if isinstance(digest, int):
            self._digests[at] = digest ^ change
        elif key <= digest.cursor:
            digest.digest ^= change

    def split(self, key: bytes) -> None:
        """Split a range at a new boundary key. Call this just before you `add` that key."""
        at = bisect_left(self._ends, key)
        self._ends.insert(at, key)
        if key > self._greatest:
            if isinstance(unread := self._digests[at], UnreadRange):
                unread.end = key
            self._digests.append(0)
        else:
            self._digests[at : at + 1] = [self._unread(at), self._unread(at + 1)]

    def join(self, key: bytes) -> None:
        """Join the two ranges around the boundary ``key``, because that key was removed."""
        at = bisect_left(self._ends, key)
        del self._ends[at]
        before, after = self._digests[at : at + 2]
        if isinstance(before, int) and isinstance(after, int):
            self._digests[at : at + 2] = [before ^ after]
        else:
            self._digests[at : at + 2] = [self._unread(at)]

    def _unread(self, at: int) -> UnreadRange:
        return UnreadRange(self._ends[at - 1] if at else b"", self._end(at))

    def _end(self, at: int) -> bytes | None:
        return self._ends[at] if at < len(self._ends) else None

    def next_unknown(self) -> UnreadRange | None:
        """Return the first range whose digest is unknown, or None if all digests are known."""
        return next((each for each in self._digests if isinstance(each, UnreadRange)), None)

    def take(
        self, unread: UnreadRange, rows: Iterable[tuple[bytes, bytes]], reached: bytes | None
    ) -> None:
        """Add the next scanned rows to the digest of a range that is being reread.

        ``reached`` is the last key that the scan has covered. None means that the scan has reached
        the end of the range, so its digest is now known.
        """
        for key, record in rows:
            unread.digest ^= digest_of(key, record)
        if reached is not None:
            unread.cursor = reached
        else:
            self._digests[self._digests.index(unread)] = unread.digest

    def page(self, start: bytes, limit: int) -> list[RangeDigest]:
        """Return up to ``limit`` ranges that follow ``start``, with their digests.

        ``start`` is the last key of a range, or empty to start with the first range.
        """
        first = bisect_left(self._ends, start + b"\0") if start else 0
        return [
            (self._end(at), digest if isinstance(digest, int) else None)
            for at, digest in enumerate(self._digests[first : first + limit], first)
        ]

    def _check(self) -> None:
        assert self._ends == sorted(set(self._ends))
        assert all(ends_range(key) for key in self._ends)
        assert len(self._digests) == len(self._ends) + 1
        for at, digest in enumerate(self._digests):
            if isinstance(digest, UnreadRange):
                start = self._ends[at - 1] if at else b""
                assert digest.end == self._end(at)
                assert digest.cursor >= start


def differing_ranges(
    mine: Sequence[RangeDigest], theirs: Sequence[RangeDigest], start: bytes
) -> tuple[list[KeysAfter], bytes | None]:
    """Compare two replicas' range digests after ``start``, and return the ranges that differ.

    A range whose digest is unknown on either side counts as different. If only one replica has a
    boundary, the ranges on both sides of it are compared as a single range.

    Also returns the last key that both lists cover, or None if both reach the end of the partition.
    """
    common = {end for end, _ in mine} & {end for end, _ in theirs}
    if not common:
        return [(start, None)], None
    found: list[KeysAfter] = []
    reached: bytes | None = start
    for (end, ours), (_, other) in zip(_joined(mine, common), _joined(theirs, common), strict=True):
        if ours is None or ours != other:
            found.append((reached or b"", end))
        reached = end
    return found, reached


def adjoined(ranges: Iterable[KeysAfter]) -> list[KeysAfter]:
    """Merge adjacent ranges into single ranges."""
    found: list[KeysAfter] = []
    for start, end in ranges:
        if found and found[-1][1] == start:
            start = found.pop()[0]
        found.append((start, end))
    return found


def _joined(ranges: Iterable[RangeDigest], ends: Container[bytes | None]) -> Iterator[RangeDigest]:
    """Combine consecutive ranges and their digests, keeping only the boundaries in ``ends``."""
    total: int | None = 0
    for end, digest in ranges:
        total = None if total is None or digest is None else total ^ digest
        if end in ends:
            yield end, total
            total = 0
