"""What two ways to do the same cost beside each other, measured in turns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median

from dyn_cli.bench.results import FIGURES, ResultRow


def ratios(name: str, pairs: Sequence[tuple[ResultRow, ResultRow]]) -> str:
    """A line with the medians of the second rows' figures divided by the first ones'."""

    def times(figure: Callable[[ResultRow], float]) -> str:
        return f"{median(figure(after) / figure(before) for before, after in pairs):.2f}"

    return (
        f"{name}: {times(lambda row: _client_us(row) + _servers_us(row))} times the CPU"
        f" ({times(_servers_us)} of the servers, {times(_client_us)} of the client),"
        f" {times(lambda row: row.per_second)} times as many a second"
    )


def _client_us(row: ResultRow) -> float:
    """The client's CPU for an operation."""
    return FIGURES["client µs"][0](row) or 0.0


def _servers_us(row: ResultRow) -> float:
    """The servers' CPU for an operation."""
    return FIGURES["servers µs"][0](row) or 0.0
