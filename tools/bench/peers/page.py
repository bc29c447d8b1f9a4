"""Writes the results of `make bench-peers` into README.md and docs/reference/performance.md.

A benchmark consists of several runs, and each run measures every system in several turns. A figure
is the median over the turns of a run, taken from the run with the median result. In the pages, each
table is enclosed by an HTML comment with the table's name and by ``<!-- end -->``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Literal

from bench.peers.results import (
    Figure,
    Load,
    Measurement,
    OpenLoopResult,
    Run,
    figure,
    loads,
    ratios,
)
from dyn_cli.bench.results import number
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import counted

SYSTEMS = ("store", "etcd", "valkey")
ROOT = Path(__file__).parents[3]
README = Path("README.md")
PERFORMANCE = Path("docs/reference/performance.md")
HEADLINES: tuple[tuple[Literal["C", "Python"], str, str], ...] = (
    ("Python", "one at a time", "Python, one request at a time"),
    ("Python", "16 threads", "Python, 16 threads"),
    ("Python", "64 in flight, asyncio", "Python, 64 concurrent asyncio tasks"),
    ("C", "one at a time", "C, one request at a time"),
    ("C", "64 in flight", "C, 64 concurrent requests on one connection"),
    ("C", "64 connections", "C, 64 connections with one request each"),
)
"""The client, concurrency and label of each row in README.md: every load of puts and gets."""
FIGURES: dict[str, Figure] = {
    "per_second": lambda each: each.per_second,
    "p99": lambda each: each.p99_ms,
    "C": lambda each: each.servers_cpu_us,
    "Python": lambda each: each.client_cpu_us,
}
"""Functions that extract each figure from a measurement. The entries ``C`` and ``Python`` return
the CPU time that is shown in that client's table: the servers' for C, and the client's for
Python."""
CPU_OF = {"C": "server", "Python": "client"}
NAMES = {"store": "dynamo-py", "etcd": "etcd", "valkey": "Valkey"}


def table(runs: Sequence[Run], client: str) -> str:
    """Return the Markdown table of all loads from one client."""
    cpu = CPU_OF[client]
    lines = [
        f"| load from {client} | dynamo-py requests/s | etcd requests/s | **dynamo-py ÷ etcd**"
        f" | dynamo-py p99 ms | etcd p99 ms | dynamo-py {cpu} CPU µs | etcd {cpu} CPU µs"
        " | Valkey requests/s |",
        "|---|--:|--:|--:|--:|--:|--:|--:|--:|",
    ]
    for load in loads(runs):
        if load.client != client:
            continue
        lines.append(f"| {' | '.join(_cells(runs, load))} |")
    turns = max(each.turn for run in runs for each in run.measurements)
    extent = f"{counted(len(runs), 'run')} of {counted(turns, 'turn')}"
    return "\n".join([*lines, "", f"{extent}{_with_versions(runs, SYSTEMS)}."])


def _cells(runs: Sequence[Run], load: Load) -> list[str]:
    """Return one row of `table`. The last argument of `cell` is the number of decimal places."""

    def cell(system: str, name: str, digits: int) -> str:
        return number(figure(runs, load, system, FIGURES[name]), digits)

    return [
        _label(load),
        cell("store", "per_second", 0),
        cell("etcd", "per_second", 0),
        _ratio_cell(runs, load, "**{}**"),
        cell("store", "p99", 1),
        cell("etcd", "p99", 1),
        # The client's name selects the CPU time that its table shows (see `FIGURES`).
        cell("store", load.client, 0),
        cell("etcd", load.client, 0),
        cell("valkey", "per_second", 0),
    ]


def open_loop_table(runs: Sequence[Run]) -> str:
    """Return the Markdown table of the open loops, with the median of all runs in each cell."""
    lines = [
        "| open loop | system | requests/s | requests | p50 ms | p99 ms | **p99.9 ms** |"
        " range of p99.9 |",
        "|---|---|--:|--:|--:|--:|--:|--:|",
    ]
    loops = [each for run in runs for each in run.open_loops]
    for operation in dict.fromkeys(each.operation for each in loops):
        for system in ("store", "etcd"):
            own = [each for each in loops if (each.operation, each.system) == (operation, system)]
            cells = [f"{operation}s", NAMES[system], *_open_loop_cells(own)]
            lines.append(f"| {' | '.join(cells)} |")
    checkpoints = counted(sum(each.checkpoints for each in loops), "checkpoint")
    extent = f"{counted(len(runs), 'run')}{_with_versions(runs, ['etcd'])}"
    return "\n".join([*lines, "", f"{extent}. A node completed {checkpoints} during these loads."])


def _open_loop_cells(loops: Sequence[OpenLoopResult]) -> list[str]:
    """Return the figures of one row of `open_loop_table`. ``loops`` has one result per run."""

    def median_ms(percentile: str) -> str:
        return number(median(each.percentiles_ms[percentile] for each in loops), 1)

    slowest_ms = [each.percentiles_ms["99.9"] for each in loops]
    return [
        number(median(each.per_second for each in loops), 0),
        number(median(each.requests for each in loops), 0),
        median_ms("50"),
        median_ms("99"),
        f"**{median_ms('99.9')}**",
        f"{number(min(slowest_ms), 1)} to {number(max(slowest_ms), 1)}",
    ]


def _with_versions(runs: Sequence[Run], systems: Sequence[str]) -> str:
    versions = runs[0].versions
    names = [f"{NAMES[system]} {versions[system]}" for system in systems if system in versions]
    return f", with {' and '.join(names)}" if names else ""


def headline(runs: Sequence[Run]) -> str:
    """Return the Markdown table for README.md: the store's throughput, and its ratio to etcd's."""
    lines = [
        "| client | writes per second | compared with etcd"
        " | reads per second | compared with etcd |",
        "|---|--:|--:|--:|--:|",
    ]
    for client, way, label in HEADLINES:
        cells = [label]
        for operation in ("put", "get"):
            load = Load(client, way, operation)
            cells.append(number(figure(runs, load, "store", FIGURES["per_second"]), 0))
            cells.append(_ratio_cell(runs, load, "{} times"))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _label(load: Load) -> str:
    return f"{load.operation}s, {load.way}"


def _ratio_cell(runs: Sequence[Run], load: Load, template: str) -> str:
    """Put the median throughput ratio into ``template``, and add the range of the runs."""
    found = ratios(runs, load, FIGURES["per_second"], "store", "etcd")
    cell = template.format(number(median(found) if found else None, 2))
    return f"{cell} ({min(found):.2f} to {max(found):.2f})" if len(found) > 1 else cell


def tables(runs: Sequence[Run]) -> dict[tuple[Path, str], str]:
    """Return each table whose loads were measured, by its page and its name."""
    clients = [client for client in CPU_OF if any(load.client == client for load in loads(runs))]
    found = {(PERFORMANCE, f"from {client}"): table(runs, client) for client in clients}
    if any(run.open_loops for run in runs):
        found[PERFORMANCE, "open loop"] = open_loop_table(runs)
    # The README's table has rows for both the C and the Python clients.
    if len(clients) == len(CPU_OF):
        found[README, "headline"] = headline(runs)
    return found


def update_pages(runs: Sequence[Run], root: Path = ROOT) -> None:
    """Write the tables into the pages. Raise `Refused` if any measured request failed."""
    for run in runs:
        results: list[Measurement | OpenLoopResult] = [*run.measurements, *run.open_loops]
        for each in results:
            if each.failed:
                raise Refused(f"{each.system}: {each.failed} requests have failed: {each.failure}")
    for (page, name), text in tables(runs).items():
        _replace(root / page, name, text)


def _replace(page: Path, name: str, text: str) -> None:
    """Replace the text between the comments ``<!-- name -->`` and ``<!-- end -->``."""
    place = re.compile(rf"(<!-- {name} -->\n).*?(<!-- end -->)", re.DOTALL)
    before = page.read_text(encoding="utf-8")
    after, count = place.subn(lambda found: f"{found[1]}{text}\n{found[2]}", before)
    if count != 1:
        raise Refused(f"{page} has {count} places for {name!r}: one is needed")
    page.write_text(after, encoding="utf-8")
