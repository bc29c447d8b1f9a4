"""Benchmark workloads, each of which defines a mix of operations and a key distribution.

The workloads `put` and `get` each consist of one kind of operation. A to F are the core workloads
of YCSB (Cooper et al., SoCC 2010). The key distributions also come from YCSB, and follow Gray et
al., "Quickly generating billion-record synthetic databases" (SIGMOD 1994):

- uniform: every record is equally likely.
- zipf: a few records, scattered over the whole range, get most of the operations.
- latest: the most recently inserted records get most of the operations.

Records are identified by their number, from 0. The caller passes in all random generators.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from itertools import accumulate

THETA = 0.99
"""The skew of the Zipfian distribution, as in YCSB."""
SCRAMBLED_ITEMS = 10_000_000_000
"""The number of items that YCSB draws from before it hashes them onto the records. It is a
constant, so the skew does not depend on the number of records."""
_EXACT_TERMS = 1_000

_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 1_099_511_628_211
_64_BITS = (1 << 64) - 1


class OperationKind(Enum):
    """A kind of operation."""

    READ = "read"
    UPDATE = "update"
    """Overwrites a record, passing the last context that the client has seen."""
    INSERT = "insert"
    """Writes a new record."""
    SCAN = "scan"
    READ_MODIFY_WRITE = "read-modify-write"


class Choice(Enum):
    """A key distribution, which determines how records are chosen."""

    UNIFORM = "uniform"
    ZIPF = "zipf"
    LATEST = "latest"


@dataclass(frozen=True, slots=True)
class OperationMix:
    """A mix of operations."""

    name: str
    shares: tuple[tuple[OperationKind, float], ...]
    """The fraction of operations of each kind. The fractions add up to 1."""
    choice: Choice
    """The default key distribution."""

    def has(self, kind: OperationKind) -> bool:
        """Return whether the workload has operations of this kind."""
        return any(each is kind for each, _ in self.shares)

    @property
    def overwrites(self) -> bool:
        """Whether the workload overwrites existing records."""
        return self.has(OperationKind.UPDATE) or self.has(OperationKind.READ_MODIFY_WRITE)


WORKLOADS = {
    each.name: each
    for each in (
        OperationMix("put", ((OperationKind.UPDATE, 1.0),), Choice.UNIFORM),
        OperationMix("get", ((OperationKind.READ, 1.0),), Choice.UNIFORM),
        OperationMix("a", ((OperationKind.READ, 0.5), (OperationKind.UPDATE, 0.5)), Choice.ZIPF),
        OperationMix("b", ((OperationKind.READ, 0.95), (OperationKind.UPDATE, 0.05)), Choice.ZIPF),
        OperationMix("c", ((OperationKind.READ, 1.0),), Choice.ZIPF),
        OperationMix(
            "d", ((OperationKind.READ, 0.95), (OperationKind.INSERT, 0.05)), Choice.LATEST
        ),
        OperationMix("e", ((OperationKind.SCAN, 0.95), (OperationKind.INSERT, 0.05)), Choice.ZIPF),
        OperationMix(
            "f", ((OperationKind.READ, 0.5), (OperationKind.READ_MODIFY_WRITE, 0.5)), Choice.ZIPF
        ),
    )
}


def mix(workload: OperationMix, generator: random.Random) -> Callable[[], OperationKind]:
    """Return a function that picks random kinds of operations in the workload's proportions."""
    kinds, draw = [kind for kind, _ in workload.shares], generator.random
    # The shares divide [0, 1) into one interval per kind. These are the inner boundaries.
    bounds = list(accumulate(share for _, share in workload.shares))[:-1]
    return lambda: kinds[bisect_right(bounds, draw())]


# --- key distributions ----------------------------------------------------------------------------

Chooser = Callable[[], int]
"""A function that returns the number of the record for the next operation."""


def uniform(count: int, generator: random.Random) -> Chooser:
    """Return a chooser that picks each of ``count`` records with equal probability."""
    draw = generator.random
    return lambda: int(draw() * count)


def scrambled_zipfian(count: int, generator: random.Random) -> Chooser:
    """Return a chooser that favours a few of ``count`` records, scattered over the whole range."""
    ranks = Zipfian(SCRAMBLED_ITEMS, generator)
    return lambda: fnv_64(ranks.choose()) % count


def latest(inserted: Callable[[], int], generator: random.Random) -> Chooser:
    """Return a chooser that favours the most recently inserted records.

    ``inserted`` returns the current number of records, which must be at least 1 and never decrease.
    """
    ranks = Zipfian(inserted(), generator)

    def choose() -> int:
        count = inserted()
        ranks.grow(count)
        return count - 1 - ranks.choose()

    return choose


def spread(chooser: Chooser, *, chosen: int, count: int) -> Chooser:
    """Return a chooser that picks from ``chosen`` evenly spaced records out of ``count``.

    ``chooser`` must return numbers below ``chosen``.
    """
    assert 0 < chosen <= count
    step = count // chosen
    return lambda: chooser() * step


class Zipfian:
    """Chooses item k of ``count`` with a probability proportional to ``(k + 1) ** -THETA``.

    The formulas, and the names zeta and eta, are from Gray et al. (see the module's docstring).
    """

    def __init__(self, count: int, generator: random.Random) -> None:
        assert count > 0
        self._random = generator.random
        self._count = 0
        self._zeta = 0.0
        self._eta = 0.0
        self.grow(count)

    def grow(self, count: int) -> None:
        """Increase the number of items to ``count``. The number must never decrease.

        This updates the two constants that `choose` needs. Zeta is the sum of all items' weights,
        and eta scales the approximation for the items after the first two.
        """
        assert count >= self._count
        if count == self._count:
            return
        # Add a few new weights one by one. For many, the approximation in `zeta` is faster.
        if count - self._count < _EXACT_TERMS:
            more = (number**-THETA for number in range(self._count + 1, count + 1))
            self._zeta += sum(more)
        else:
            self._zeta = zeta(count)
        self._count = count
        # `rest` is the probability of all items after the first two. If there are none, `choose`
        # never uses eta, and 1.0 only avoids a division by zero.
        rest = 1 - zeta(2) / self._zeta if count > 2 else 1.0
        self._eta = (1 - (2 / count) ** (1 - THETA)) / rest

    def choose(self) -> int:
        """Return a random item from 0 to ``count - 1``. Item 0 is the most frequent."""
        drawn = self._random()
        # Zeta is the sum of all weights. Items 0 and 1 have the weights 1 and 0.5**THETA, and are
        # chosen exactly. For the other items, a formula approximates the distribution.
        share = drawn * self._zeta
        if share < 1:
            return 0
        if share < 1 + 0.5**THETA:
            return 1
        rank = int(self._count * (self._eta * drawn - self._eta + 1) ** (1 / (1 - THETA)))
        return min(rank, self._count - 1)


def zeta(count: int) -> float:
    """Return the sum of ``k ** -THETA`` for k from 1 to ``count``, accurate to ten digits.

    Terms after the first thousand are approximated with the Euler-Maclaurin formula.

    >>> round(zeta(10_000_000_000), 6)
    26.469028
    """
    exact = min(count, _EXACT_TERMS)
    total: float = sum(number**-THETA for number in range(1, exact + 1))
    if count > exact:
        # The remaining terms add up to their integral, plus corrections for the values and the
        # slopes at both ends.
        integral = (count ** (1 - THETA) - exact ** (1 - THETA)) / (1 - THETA)
        ends = (count**-THETA - exact**-THETA) / 2
        slopes = -THETA * (count ** (-THETA - 1) - exact ** (-THETA - 1)) / 12
        total += integral + ends + slopes
    return total


def fnv_64(number: int) -> int:
    """Return YCSB's hash of a number: the absolute value of FNV-1a over its eight bytes."""
    hashed = _FNV_OFFSET
    for _ in range(8):
        hashed = ((hashed ^ (number & 0xFF)) * _FNV_PRIME) & _64_BITS
        number >>= 8
    # YCSB is written in Java, where a hash with its top bit set is a negative number.
    return hashed if hashed < 1 << 63 else (1 << 64) - hashed
