"""Compares the cost of two alternatives that were measured alternately under the same load."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median

from dyn_cli.bench.results import FIGURES, ResultRow


def ratios(name: str, pairs: Sequence[tuple[ResultRow, ResultRow]]) -> str:
    """Format the median ratios of CPU time and throughput, second row to first, over all pairs."""

    def times(figure: Callable[[ResultRow], float]) -> str:
        return f"{median(figure(after) / figure(before) for before, after in pairs):.2f}"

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
