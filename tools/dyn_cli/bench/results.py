"""Benchmark results, as a JSON document and as a table of medians over repeated runs (turns).

docs/reference/benchmark-command.md explains each field. Unknown values are null. ``version``
changes if a field is removed or changes its meaning. Readers must ignore unknown fields.
"""

from __future__ import annotations

import os
import platform
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import Literal

import msgspec

from dyn_cli.bench.loops import OperationLatencies
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import counted, note, print_table, print_text

PERCENTS = (50.0, 75.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.99)


class Latency(msgspec.Struct, frozen=True, kw_only=True):
    """The latencies of ``count`` operations, in milliseconds."""

    count: int
    mean_ms: float
    max_ms: float
    percentiles_ms: dict[str, float]
    """Latencies keyed by percentile, such as ``"99.9"``."""


class ServerCost(msgspec.Struct, frozen=True, kw_only=True):
    """One server process's resource usage per operation, and its memory use at the end of the
    run."""

    name: str
    cpu_us_per_operation: float | None = None
    rss_bytes: int | None = None
    anonymous_bytes: int | None = None
    written_bytes_per_operation: float | None = None
    commits_per_operation: float | None = None
    """Group commits per operation. Each group commit makes one fdatasync call."""


class ResultRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one measurement."""

    target: str = "dynamo-py"
    workload: str
    choice: str
    records: int
    value_bytes: int
    loop: Literal["closed", "open"]
    in_flight: int | None
    """Number of concurrent requests, for a closed loop."""
    rate_per_s: float | None
    """Number of operations started per second, for an open loop."""
    connections: int
    """The number of clients. Each has its own connections, which its requests share."""
    turn: int
    seconds: float
    operations: int
    """Number of successful operations."""
    per_second: float
    errors: dict[str, int]
    latency: Latency
    by_kind: dict[str, Latency] = {}
    """Latencies by kind of operation. Empty if all operations were of the same kind."""
    client_cpu_us_per_operation: float | None = None
    servers: tuple[ServerCost, ...] = ()
    contexts_read: int = 0
    """Number of overwrites that had to read the record first, because its context was unknown."""
    left_siblings: int = 0
    """Number of puts that left the record with siblings."""
    missing: int = 0
    """Number of reads that found no value."""

    def of_servers(self, figure: Callable[[ServerCost], float | None]) -> float | None:
        """Sum a metric over all servers. Return None if there are no servers or any value is
        unknown."""
        figures = [figure(server) for server in self.servers]
        known = [each for each in figures if each is not None]
        return sum(known) if known and len(known) == len(figures) else None


class MeasuringMachine(msgspec.Struct, frozen=True, kw_only=True):
    """The machine on which the measurements ran."""

    cores: int
    system: str
    python: str


class Results(msgspec.Struct, frozen=True, kw_only=True):
    """The top level of the JSON document."""

    format: Literal["dynamo-py-bench"] = "dynamo-py-bench"
    version: int = 1
    machine: MeasuringMachine
    rows: tuple[ResultRow, ...]


def this_machine() -> MeasuringMachine:
    """Describe the machine that this program is running on."""
    # Count only the cores that this process may use, if the platform can tell.
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return MeasuringMachine(
        cores=cores or 1,
        system=platform.platform(),
        python=platform.python_version(),
    )


def latency_of(found: OperationLatencies) -> Latency:
    """Summarize a latency histogram."""
    return Latency(
        count=found.count,
        mean_ms=found.sum_ns / found.count / 1e6 if found.count else 0.0,
        max_ms=found.highest_ns / 1e6,
        percentiles_ms={f"{percent:g}": found.percentile_ns(percent) / 1e6 for percent in PERCENTS},
    )


def write(results: msgspec.Struct, path: Path) -> None:
    """Write results as indented JSON. Raises `Refused` if the file cannot be written."""
    try:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=1) + b"\n")
    except OSError as error:
        raise Refused(f"{path}: {error.strerror}") from error


# --- the table ------------------------------------------------------------------------------------

Figure = Callable[[ResultRow], float | None]

FIGURES: dict[str, tuple[Figure, int]] = {
    "ops/s": (lambda row: row.per_second, 0),
    "mean ms": (lambda row: row.latency.mean_ms, 2),
    "p50": (lambda row: row.latency.percentiles_ms["50"], 2),
    "p99": (lambda row: row.latency.percentiles_ms["99"], 2),
    "p99.9": (lambda row: row.latency.percentiles_ms["99.9"], 2),
    "max": (lambda row: row.latency.max_ms, 1),
    "client µs": (lambda row: row.client_cpu_us_per_operation, 0),
    "servers µs": (lambda row: row.of_servers(lambda each: each.cpu_us_per_operation), 0),
    "written B": (lambda row: row.of_servers(lambda each: each.written_bytes_per_operation), 0),
    "commits": (lambda row: row.of_servers(lambda each: each.commits_per_operation), 3),
    "RSS MiB": (
        lambda row: row.of_servers(lambda each: each.rss_bytes and each.rss_bytes / 2**20),
        0,
    ),
}
"""The numeric columns of the table. Each has a function that extracts the value from a row, and a
number of decimals. The table shows the median over all turns."""
COLUMNS = ("workload", "keys", "value B", "in flight", *FIGURES, "errors")
LEGEND = (
    "mean to max: latency in ms. client µs to commits: for one operation; bytes written to disk and"
    " group commits are of all servers."
)


def show(rows: Sequence[ResultRow]) -> None:
    """Print a table of all measurements, followed by any counts that have no column."""
    print_table(COLUMNS, [cells(turns) for turns in by_measurement(rows)])
    print_text(LEGEND)
    for count, noun, what in (
        (sum(row.contexts_read for row in rows), "overwrite", "had to read the record first"),
        (sum(row.left_siblings for row in rows), "put", "left a record with several values"),
        (sum(row.missing for row in rows), "read", "found nothing"),
    ):
        if count:
            note(f"{counted(count, noun)} {what}")


def by_measurement(rows: Iterable[ResultRow]) -> list[list[ResultRow]]:
    """Group rows that are repeats of the same measurement, in order of first appearance."""
    turns: dict[tuple[str, ...], list[ResultRow]] = {}
    for row in rows:
        turns.setdefault(_load(row), []).append(row)
    return list(turns.values())


def cells(turns: Sequence[ResultRow]) -> tuple[str, ...]:
    """Return the table cells for the repeats of one measurement, in the order of `COLUMNS`."""
    errors = sum((Counter(row.errors) for row in turns), Counter[str]())
    return (
        *_load(turns[0]),
        *(number(middle(map(figure, turns)), digits) for figure, digits in FIGURES.values()),
        " ".join(f"{kind}:{count}" for kind, count in sorted(errors.items())),
    )


def _load(row: ResultRow) -> tuple[str, ...]:
    """Return the cells that identify a measurement: workload, keys, value size and concurrency."""
    amount = f"{row.in_flight}" if row.loop == "closed" else f"{row.rate_per_s:,.0f}/s"
    clients = f" on {row.connections}" if row.connections > 1 else ""
    return row.workload, f"{row.records:,} {row.choice}", f"{row.value_bytes:,}", amount + clients


def middle(figures: Iterable[float | None]) -> float | None:
    """Return the median, or None if any value is unknown."""
    found = list(figures)
    known = [each for each in found if each is not None]
    return median(known) if known and len(known) == len(found) else None


def number(value: float | None, digits: int) -> str:
    """Format a number with ``digits`` decimals, or as ``-`` if it is unknown."""
    return "-" if value is None else f"{value:,.{digits}f}"


def summary(row: ResultRow) -> str:
    """Summarize a measurement in one line, for progress output."""
    workload, _, value_bytes, in_flight = _load(row)
    percentiles = row.latency.percentiles_ms
    return (
        f"{workload}, {value_bytes} bytes, {in_flight} in flight, turn {row.turn}:"
        f" {row.per_second:,.0f}/s, p50 {percentiles['50']:.2f}, p99 {percentiles['99']:.2f} ms"
    )
