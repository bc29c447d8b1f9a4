"""The keys and values of benchmark records, and the client's state for each record.

Records are numbered from 0. The caller passes in all random generators.
"""

from __future__ import annotations

import random
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain

RECORDS_MAX = 1_000_000_000
"""Maximum number of records. Every key has nine digits, so that keys sort in numeric order."""
CONTEXTS_MAX = 200_000
"""Maximum number of contexts that a client caches. Each takes about 200 bytes."""
_POOL_BYTES = 65_536


def key_of(number: int) -> bytes:
    """Return the 10-byte key of a record. Keys sort in numeric order.

    >>> key_of(42)
    b'k000000042'
    """
    return b"k%09d" % number


class Values:
    """Generates random values of a fixed size, which are incompressible and rarely equal."""

    def __init__(self, value_bytes: int, generator: random.Random) -> None:
        self.size_bytes = value_bytes
        self._pool = generator.randbytes(value_bytes + _POOL_BYTES)
        self._random = generator.random

    def draw(self) -> bytes:
        """Return the next value."""
        # Slicing one pool of random bytes is cheaper than generating each value.
        start = int(self._random() * _POOL_BYTES)
        return self._pool[start : start + self.size_bytes]


class Inserted:
    """Tracks the number of records while inserts are in flight.

    Inserts get consecutive numbers, but may finish out of order. ``count`` never passes an insert
    that is still in flight, so every record below it has been written, unless its insert failed.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        """The inserts of all records below this number have finished."""
        self._next = count
        self._finished: set[int] = set()

    def next_number(self) -> int:
        """Allocate the number of the next record to insert."""
        number = self._next
        self._next += 1
        return number

    def finish(self, number: int) -> None:
        """Mark an insert as finished. Call this after an error too: the put may have been
        applied."""
        assert self.count <= number < self._next
        self._finished.add(number)
        while self.count in self._finished:
            self._finished.remove(self.count)
            self.count += 1


class Contexts:
    """An LRU cache of the last context that the client has seen for each record.

    An application passes the context from its last read when it overwrites a key. A benchmark must
    do the same, because otherwise every overwrite would add a sibling.
    """

    def __init__(self, bound: int = CONTEXTS_MAX) -> None:
        assert bound > 0
        self._bound = bound
        self._by_number: OrderedDict[int, bytes] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_number)

    def get(self, number: int) -> bytes | None:
        """Return the record's last context, or None if it is not cached."""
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
    """Return the numbers ``begin`` to ``end - 1`` in a node's storage order, (partition, key).

    ``partition_of`` is called for every number before this function returns. It uses four bytes of
    memory per number.
    """
    assert end <= RECORDS_MAX
    numbers = [array("I") for _ in range(partitions)]  # "I" is an unsigned 32-bit integer.
    for number in range(begin, end):
        numbers[partition_of(number)].append(number)
    return chain.from_iterable(numbers)
