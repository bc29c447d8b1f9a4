"""The records of a load: their keys and values, and what the client knows of them.

A record is identified by its number, from 0. Random generators are passed in.
"""

from __future__ import annotations

import random
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain

RECORDS_MAX = 1_000_000_000
"""All keys have nine digits, so that they sort by number."""
CONTEXTS_MAX = 200_000
"""How many contexts a client remembers. Each takes about 200 bytes."""
_POOL_BYTES = 65_536


def key_of(number: int) -> bytes:
    """The key of a record: 10 bytes, which sort by number.

    >>> key_of(42)
    b'k000000042'
    """
    return b"k%09d" % number


class Values:
    """Random values of one size, which do not compress and are rarely equal."""

    def __init__(self, value_bytes: int, generator: random.Random) -> None:
        self.size_bytes = value_bytes
        self._pool = generator.randbytes(value_bytes + _POOL_BYTES)
        self._random = generator.random

    def draw(self) -> bytes:
        """The next value."""
        start = int(self._random() * _POOL_BYTES)
        return self._pool[start : start + self.size_bytes]


class Inserted:
    """Counts the records while some are being inserted.

    Inserts get numbers in order. ``count`` stops at the lowest one that is in flight, so every
    record below it has been put.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        """All records below this number exist."""
        self._next = count
        self._finished: set[int] = set()

    def next_number(self) -> int:
        """The number of the next record to insert."""
        number = self._next
        self._next += 1
        return number

    def finish(self, number: int) -> None:
        """Count the record as inserted, also after an error: the put may have happened."""
        assert self.count <= number < self._next
        self._finished.add(number)
        while self.count in self._finished:
            self._finished.remove(self.count)
            self.count += 1


class Contexts:
    """The last context that the client has seen of each record; the least recently used one goes.

    An application passes on the context that it has read. A load must do the same: each of its
    overwrites would add a sibling otherwise.
    """

    def __init__(self, bound: int = CONTEXTS_MAX) -> None:
        assert bound > 0
        self._bound = bound
        self._by_number: OrderedDict[int, bytes] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_number)

    def get(self, number: int) -> bytes | None:
        """The last context of a record; None if it is not known."""
        context = self._by_number.get(number)
        if context is not None:
            self._by_number.move_to_end(number)
        return context

    def remember(self, number: int, context: bytes) -> None:
        """Replace the record's context."""
        self._by_number[number] = context
        self._by_number.move_to_end(number)
        if len(self._by_number) > self._bound:
            self._by_number.popitem(last=False)

    def forget(self, number: int) -> None:
        """Drop a context that does not cover all values, so that the next overwrite reads first."""
        self._by_number.pop(number, None)


def in_partition_order(
    begin: int, end: int, *, partitions: int, partition_of: Callable[[int], int]
) -> Iterator[int]:
    """The numbers from ``begin`` to ``end - 1``, sorted by (partition, key) as on a node's disk.

    ``partition_of`` is called for every number before this returns. Takes four bytes for each.
    """
    assert end <= RECORDS_MAX
    numbers = [array("I") for _ in range(partitions)]
    for number in range(begin, end):
        numbers[partition_of(number)].append(number)
    return chain.from_iterable(numbers)
