"""Digests of key ranges, with which two replicas locate their differences. No I/O.

The keys of a Merkle tree leaf are scattered over the whole partition, so reading one leaf means
scanning the whole replica. A range of consecutive keys can be read on its own. On average, one key
in `RANGE_KEYS` marks the end of a range, depending only on the key's hash. Replicas with the same
keys therefore have the same ranges, regardless of the order of writes. As with a leaf, the digest
of a range is the XOR of its records' digests.

A new boundary key is *uncut* until the records before it have been reread. The range around it
stays whole meanwhile, so every digest is always known. No reread is needed if the new key is the
greatest so far, as it is when a new replica is copied. Each range takes about 70 bytes of memory.

The digest of a *span* of adjacent ranges is the XOR of their digests. Two replicas divide a span
that differs into `SPAN_PARTS` parts, and repeat that with the parts that differ. These upper levels
are computed on demand, so they add nothing to the cost of a write.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import reduce
from itertools import pairwise
from operator import xor

from dynamo_py.storage.replica.trees.hash_tree import leaf_of

RANGE_KEYS = 256
"""Average number of keys in a range, about two scan pages. It must divide the number of leaves."""

SPAN_PARTS = 8
"""Maximum number of parts into which one request divides a span."""

RANGES_MAX = 2000
"""Maximum number of ranges in one reply, which then has about 100 KB."""

RangeDigest = tuple[bytes | None, int | None]
"""A range's last key (None if it is unbounded) and its digest. Releases before 0.5 send None for
the digest of a range that they have yet to reread."""

KeysAfter = tuple[bytes, bytes | None]
"""A key range as (exclusive start, inclusive end). An end of None means that it is unbounded."""


def ends_range(key: bytes) -> bool:
    """Return whether ``key`` marks the end of a range. This depends only on the key's hash."""
    return leaf_of(key) % RANGE_KEYS == 0


class RangeDigests:
    """The key ranges of one replica, with a digest for each range."""

    __slots__ = ("digests", "ends", "greatest", "uncut")

    def __init__(self) -> None:
        self.ends: list[bytes] = []
        """The last key of each range, except for the final range, which is unbounded."""
        self.digests = array("Q", [0])
        self.uncut: list[bytes] = []
        """The sorted boundary keys that are not in `ends` yet."""
        self.greatest = b""
        """The greatest key that was ever added."""

    def split(self, key: bytes) -> None:
        """Note a new boundary key, before its record is added."""
        # No record follows such a key, so the range after it is empty and needs no reread.
        if key > self.greatest:
            self.ends.append(key)
            self.digests.append(0)
        elif _index(self.ends, key) is None and _index(self.uncut, key) is None:
            insort(self.uncut, key)

    def join(self, key: bytes) -> None:
        """Remove the boundary at ``key``."""
        if (at := _index(self.ends, key)) is not None:
            del self.ends[at]
            # Merge the range that ended at the key into the following range.
            digest = self.digests.pop(at)
            self.digests[at] ^= digest
        elif (at := _index(self.uncut, key)) is not None:
            del self.uncut[at]

    def start_of(self, key: bytes) -> bytes:
        """Return the key after which the range of ``key`` starts."""
        at = bisect_left(self.ends, key)
        return self.ends[at - 1] if at else b""

    def cut(self, key: bytes, digest: int) -> None:
        """End a range at ``key``, given the digest of the records from `start_of` up to ``key``.

        A long range is reread in pages, with a cut after each. The next cut removes a boundary
        that only marked such progress.
        """
        # Remove any earlier boundary at this key. Then split the range around the key: its first
        # part has ``digest``, and XOR leaves the digest of the rest.
        self.join(key)
        start = self.start_of(key)
        at = bisect_left(self.ends, key)
        self.digests[at] ^= digest
        self.digests.insert(at, digest)
        self.ends.insert(at, key)
        # A start that is no real boundary only marked the progress of the previous cut.
        if start and not ends_range(start):
            self.join(start)

    def page(self, start: bytes, limit: int) -> list[RangeDigest]:
        """Return up to ``limit`` ranges that follow ``start``, with their digests.

        ``start`` is the last key of a range, or empty to start with the first range.
        """
        first = bisect_right(self.ends, start)
        ends = [*self.ends[first : first + limit], None]
        return list(zip(ends, self.digests[first : first + limit], strict=False))

    def divide(self, span: KeysAfter) -> list[bytes | None]:
        """Return the bounds of up to `SPAN_PARTS` similar parts of a span, including its own."""
        start, end = span
        first = bisect_right(self.ends, start)
        stop = len(self.ends) if end is None else bisect_left(self.ends, end)
        # Each part gets this many ranges, so every ``step``-th boundary within the span is a bound.
        step = (stop - first) // SPAN_PARTS + 1
        return [start, *self.ends[first + step - 1 : stop : step], end]

    def digests_until(self, bounds: Iterable[bytes | None]) -> list[int | None]:
        """Return the running digest at each of the ascending ``bounds``. O(ranges between them).

        It is None at a bound that is no boundary here, and 0 at the first bound that is.

        The running digest is the XOR of the digests of all ranges since that first boundary.
        """
        found: list[int | None] = []
        reached = None  # The number of ranges up to the previous bound that is a boundary.
        digest = 0
        for bound in bounds:
            count = self._ranges_until(bound)
            if count is None or count < (reached or 0):
                found.append(None)
                continue
            if reached is not None:
                digest = reduce(xor, self.digests[reached:count], digest)
            reached = count
            found.append(digest)
        return found

    def _ranges_until(self, bound: bytes | None) -> int | None:
        """Return the number of ranges up to ``bound``, or None if it is no boundary."""
        if bound is None:
            return len(self.digests)
        if bound == b"":
            return 0
        at = _index(self.ends, bound)
        return None if at is None else at + 1

    def _check(self) -> None:
        assert self.ends == sorted(set(self.ends))
        assert self.uncut == sorted(set(self.uncut) - set(self.ends))
        assert all(key <= self.greatest for key in self.ends + self.uncut)
        assert len(self.digests) == len(self.ends) + 1


def _index(keys: list[bytes], key: bytes) -> int | None:
    at = bisect_left(keys, key)
    return at if keys[at : at + 1] == [key] else None


def differing_spans(
    bounds: Sequence[bytes | None], mine: Sequence[int | None], theirs: Sequence[int | None]
) -> list[KeysAfter]:
    """Return the parts of a span that may differ, given both replicas' `digests_until` its bounds.

    The parts on both sides of a bound that either replica lacks are compared as a single part.
    """
    # The XOR of the two running digests changes across a part exactly if that part differs.
    xors = [None if a is None or b is None else a ^ b for a, b in zip(mine, theirs, strict=True)]
    # Keep the bounds that both replicas have, and always the two ends of the span.
    kept = [at for at, each in enumerate(xors) if each is not None or at in (0, len(xors) - 1)]
    return [
        (bounds[first] or b"", bounds[last])
        for first, last in pairwise(kept)
        if xors[first] is None or xors[first] != xors[last]
    ]


def overlapping(ranges: Iterable[KeysAfter], others: Sequence[KeysAfter]) -> list[KeysAfter]:
    """Return the ``ranges`` that share keys with ``others``, which are sorted and disjoint."""
    starts = [start for start, _ in others]
    found = []
    for start, end in ranges:
        # Of the others that start before this range ends, the last reaches furthest.
        count = len(starts) if end is None else bisect_left(starts, end)
        if count == 0:
            continue
        _, other_end = others[count - 1]
        if other_end is None or other_end > start:
            found.append((start, end))
    return found


def differing_ranges(
    mine: Sequence[RangeDigest], theirs: Sequence[RangeDigest], start: bytes
) -> tuple[list[KeysAfter], bytes | None]:
    """Compare two replicas' range digests after ``start``, and return the ranges that differ.

    A range whose digest is unknown on either side counts as different. If only one replica has a
    boundary, the ranges on both sides of it are compared as a single range.

    Also returns the last key that both lists cover, or None if both reach the end of the partition.
    """
    common = {end for end, _ in mine} & {end for end, _ in theirs}
    # Without a common boundary, nothing can be compared, so all remaining keys may differ.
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
