"""Random choice of an operation's key, with a uniform or a Zipf distribution."""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Protocol

ZIPF_EXPONENT = 0.99
"""The same exponent as in the Yahoo! Cloud Serving Benchmark (Cooper et al. 2010)."""


class KeyChooser(Protocol):
    """A function that chooses a random key from a fixed list."""

    def __call__(self, random: random.Random, /) -> str:
        """Return the key for the next operation. This consumes exactly one random number."""
        ...


def numbered(prefix: str, count: int) -> tuple[str, ...]:
    """Return ``count`` keys: prefix-0, prefix-1 and so on."""
    return tuple(f"{prefix}-{number}" for number in range(count))


def uniform(keys: Sequence[str]) -> KeyChooser:
    """Return a chooser that picks each key with equal probability."""
    return _by_weight(keys, [1.0] * len(keys))


def zipf(keys: Sequence[str], *, exponent: float = ZIPF_EXPONENT) -> KeyChooser:
    """Return a chooser that favours a few hot keys.

    The probability of the k-th key, counting from 1, is proportional to ``k ** -exponent``.
    """
    return _by_weight(keys, [rank**-exponent for rank in range(1, len(keys) + 1)])


def _by_weight(keys: Sequence[str], weights: Sequence[float]) -> KeyChooser:
    """Return a chooser that picks each key in proportion to its weight, in O(log keys)."""
    assert keys, "there must be a key to choose"
    cumulative = list(accumulate(weights))
    # The product below may be rounded up to the sum of all weights, which is past the last key.
    last = len(keys) - 1

    def choose(random: random.Random, /) -> str:
        return keys[min(last, bisect_right(cumulative, random.random() * cumulative[-1]))]

    return choose
