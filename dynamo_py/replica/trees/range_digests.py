"""Digests of ranges of keys, so that two large copies find where they differ. Pure.

A leaf of the hash tree has keys from everywhere in a partition, so to read one leaf is to read the
whole copy. A range is read on its own. One key in `RANGE_KEYS`, by its hash, is the last one of
its range, so copies with the same keys have the same ranges, in whatever order these were written.
The digest of a range is the XOR of its records' digests, as that of a leaf is.

A new key that ends a range splits the one in which it lies. What each part has is unknown then,
until both are read again (`RangeDigests.next_unknown`), unless no key so far was greater: keys that
come in order, as into a new copy, are never read again. Memory: some 100 bytes a range.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sequence

import msgspec

from dynamo_py.replica.trees.hash_tree import digest_of, leaf_of

RANGE_KEYS = 256
"""Keys of a range, on average: two pages of a scan. A divisor of the number of leaves."""

LARGE_COPY_KEYS = 8192
"""Copies with fewer keys are compared by their leaves: to read them all takes no second."""

RANGES_MAX = 2000
"""Ranges of one answer: some 100 KB."""

RangeDigest = tuple[bytes | None, int | None]
"""The last key of a range (None: it has no end), and the digest, or None while it is unknown."""


KeysAfter = tuple[bytes, bytes | None]
"""The keys after the first one, up to the second; None: up to the last."""


class UnreadRange(msgspec.Struct):
    """A range whose digest is computed by a scan. Writes before its cursor are taken in."""

    cursor: bytes
    """The last key that was read."""
    end: bytes | None
    """The range's last key."""
    digest: int = 0


def ends_range(key: bytes) -> bool:
    """Whether this key is the last one of its range."""
    return not leaf_of(key) % RANGE_KEYS


class RangeDigests:
    """The ranges of one copy."""

    __slots__ = ("_digests", "_ends", "_greatest")

    def __init__(self) -> None:
        self._ends: list[bytes] = []
        """The last keys of all ranges but the last one."""
        self._digests: list[int | UnreadRange] = [0]
        self._greatest = b""
        """The greatest key that was ever added."""

    def add(self, key: bytes, change: int) -> None:
        """Add the digest of a record of ``key``, or remove it by adding it again."""
        if key > self._greatest:
            self._greatest = key
        at = bisect_left(self._ends, key)
        digest = self._digests[at]
        if isinstance(digest, int):
            self._digests[at] = digest ^ change
        elif key <= digest.cursor:
            digest.digest ^= change

    def split(self, key: bytes) -> None:
        """``key``, which ends a range, is new, and is added next."""
        at = bisect_left(self._ends, key)
        self._ends.insert(at, key)
        if key > self._greatest:
            if isinstance(unread := self._digests[at], UnreadRange):
                unread.end = key
            self._digests.append(0)
        else:
            self._digests[at : at + 1] = [self._unread(at), self._unread(at + 1)]

    def join(self, key: bytes) -> None:
        """``key``, which ended a range, is gone."""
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
        """The first range whose digest is unknown; None if there is none."""
        return next((each for each in self._digests if isinstance(each, UnreadRange)), None)

    def take(
        self, unread: UnreadRange, rows: Iterable[tuple[bytes, bytes]], reached: bytes | None
    ) -> None:
        """Take in the rows that follow its cursor, up to ``reached``; None: up to its end."""
        for key, record in rows:
            unread.digest ^= digest_of(key, record)
        if reached is not None:
            unread.cursor = reached
        else:
            self._digests[self._digests.index(unread)] = unread.digest

    def page(self, start: bytes, limit: int) -> list[RangeDigest]:
        """The ranges that begin after ``start``, the end of a range, or with the first key."""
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
    """The ranges after ``start`` of which the digests differ, or one is unknown.

    Where only one side has the end of a range, that counts together with the next one. Also returns
    how far both lists tell: up to this key, or None if it is the end.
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
    """Neighbours as one range."""
    found: list[KeysAfter] = []
    for start, end in ranges:
        if found and found[-1][1] == start:
            start = found.pop()[0]
        found.append((start, end))
    return found


def _joined(ranges: Iterable[RangeDigest], ends: Container[bytes | None]) -> Iterator[RangeDigest]:
    """The ranges joined to those that have these ``ends``."""
    total: int | None = 0
    for end, digest in ranges:
        total = None if total is None or digest is None else total ^ digest
        if end in ends:
            yield end, total
            total = 0
