"""Measures alternatives in turns, and compares their results.

The machine's speed changes over time. Each turn therefore measures all alternatives one after the
other, and ratios are computed within a turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from statistics import median


def order_of_turn[T](turn: int, alternatives: Sequence[T]) -> Sequence[T]:
    """Reverse the order in even turns, so that a drift in speed favours no alternative."""
    return alternatives if turn % 2 else alternatives[::-1]


async def in_turns[T, Result](
    turns: int, alternatives: Sequence[T], measure: Callable[[T], Awaitable[Result]]
) -> list[list[Result]]:
    """Return the results of each turn, in the order of ``alternatives``."""
    found = []
    for turn in range(1, turns + 1):
        results = {each: await measure(each) for each in order_of_turn(turn, alternatives)}
        found.append([results[each] for each in alternatives])
    return found


def median_and_range(ratios: Sequence[float], digits: int = 2) -> str:
    """Format the ratios of all turns.

    >>> median_and_range([1.5, 0.5, 1])
    '1.00 (0.50 to 1.50)'
    """
    return f"{median(ratios):.{digits}f} ({min(ratios):.{digits}f} to {max(ratios):.{digits}f})"
