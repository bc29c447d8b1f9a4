"""Measures alternatives in turns, and compares their results.

The machine's speed changes over time. Each turn therefore measures all alternatives one after the
other, and ratios are computed within a turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import TypeVar

import click
import trio

from dyn_cli.bench.results import FIGURES, ResultRow

T = TypeVar("T")
Work = Callable[[], Awaitable[object]]


def order_of_turn(turn: int, alternatives: Sequence[T]) -> Sequence[T]:
    """Reverse the order in even turns, so that a drift in speed favours no alternative."""
    return alternatives if turn % 2 else alternatives[::-1]


def median_and_range(ratios: Sequence[float], digits: int = 2) -> str:
    """Format the ratios of all turns.

    >>> median_and_range([1.5, 0.5, 1])
    '1.00 (0.50 to 1.50)'
    """
    return f"{median(ratios):.{digits}f} ({min(ratios):.{digits}f} to {max(ratios):.{digits}f})"


async def compare_durations(
    name: str, work: Work, baseline_name: str, baseline: Work, turns: int
) -> None:
    """Time two functions in turns, and print the comparison."""
    took_s: dict[Work, list[float]] = {work: [], baseline: []}
    for turn in range(turns):
        for each in order_of_turn(turn, [work, baseline]):
            started_s = trio.current_time()
            await each()
            took_s[each].append(trio.current_time() - started_s)
    print_durations(name, took_s[work], baseline_name, took_s[baseline])


def print_durations(
    name: str, took_s: Sequence[float], baseline_name: str, baseline_s: Sequence[float]
) -> None:
    """Print the median of each side's durations, and the median of the turns' ratios."""
    ratio = median(own / base for own, base in zip(took_s, baseline_s, strict=True))
    click.echo(
        f"{name}: {median(took_s) * 1000:.1f} ms;"
        f" {baseline_name}: {median(baseline_s) * 1000:.2f} ms; {ratio:.2f} times"
    )


def cost_ratios(name: str, pairs: Sequence[tuple[ResultRow, ResultRow]]) -> str:
    """Format the median ratios of CPU time and throughput. Each pair starts with its baseline."""

    def times(figure: Callable[[ResultRow], float]) -> str:
        return f"{median(figure(row) / figure(baseline) for baseline, row in pairs):.2f}"

    return (
        f"{name}: {times(lambda row: _client_us(row) + _servers_us(row))} times the CPU"
        f" ({times(_servers_us)} of the servers, {times(_client_us)} of the client),"
        f" {times(lambda row: row.per_second)} times as many a second"
    )


def _client_us(row: ResultRow) -> float:
    """Return the client's CPU time per operation."""
    return FIGURES["client µs"][0](row) or 0.0


def _servers_us(row: ResultRow) -> float:
    """Return the servers' CPU time per operation."""
    return FIGURES["servers µs"][0](row) or 0.0
