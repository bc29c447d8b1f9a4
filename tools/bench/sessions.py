"""`python -m bench.sessions`: shows that purging keeps up with expiry, at any size of the store.

    steady   writes new sessions at a fixed rate, and prints the size of the nodes every minute
    beside   lets a few keys expire beside many live ones, and times their way to the change feed

Both parts run a dev cluster with default settings, except for ``--log-mib``.
"""

from __future__ import annotations

import secrets
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any

import click
import trio

from dyn_cli.bench.servers import metric, metrics_page, servers_of, used
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py import Store, connect

VALUE = bytes(100)
TICK_S = 0.02
"""Interval at which the sessions that are due are written."""
IN_FLIGHT_MAX = 256
"""Maximum number of sessions that are being written."""
REPORT_S = 60.0
FILL_KEYS = 5000
CODES, CODE_TTL_S, LIVE_TTL_S = 100, 10, 86_400
METRICS = ("records", "tombstones_pending", "tombstones_overdue_seconds", "change_log_bytes")
HEADING = (
    "minute  written/s  stored keys    pending  overdue s  disk MB  change log MB  memory MB"
    "  cores (all nodes)"
)


async def _metrics(cluster: DevCluster, *names: str) -> list[float]:
    """Return the mean of each metric over the nodes."""
    pages = [await metrics_page(server) for server in servers_of(cluster)]
    values = [[metric(page, f"dynamo_{name}") for page in pages] for name in names]
    if len(pages) < len(cluster.nodes) or any(None in each for each in values):
        raise Failed("a node has not reported its metrics")
    return [mean(value or 0 for value in each) for each in values]


def _disk_bytes(directory: Path) -> int:
    """Return the disk space of all stores and commit logs below ``directory``."""
    total = 0
    for file in directory.rglob("store*"):
        try:
            total += file.stat().st_blocks * 512
        except FileNotFoundError:  # A checkpoint has just deleted this segment of the log.
            continue
    return total


class Writer:
    """Writes sessions with random keys at a fixed rate."""

    def __init__(self, store: Store, per_s: int, ttl_s: float, batch: int) -> None:
        self._batch = batch
        self._sessions = store.bucket("sessions")
        self._per_s, self._ttl_s = per_s, ttl_s
        self._slots = trio.Semaphore(max(2, IN_FLIGHT_MAX // batch))
        self.written = 0

    async def run(self) -> None:
        """Write until cancelled. After a stall, catch up with the schedule."""
        started_s, sent = trio.current_time(), 0
        async with trio.open_nursery() as nursery:
            while True:
                while sent < (trio.current_time() - started_s) * self._per_s:
                    await self._slots.acquire()
                    nursery.start_soon(self._put)
                    sent += self._batch
                await trio.sleep(TICK_S)

    async def _put(self) -> None:
        keys = [secrets.token_hex(16) for _ in range(self._batch)]
        if len(keys) == 1:
            await self._sessions.put(keys[0], VALUE, ttl=self._ttl_s, timeout=30)
        else:
            values = dict.fromkeys(keys, VALUE)
            await self._sessions.overwrite_many(values, ttl=self._ttl_s, timeout=30)
        self.written += len(keys)
        self._slots.release()


async def steady(cluster: DevCluster, writer: Writer, minutes: int) -> None:
    """Print the mean size of a node every minute, while sessions are written and expire."""
    click.echo(HEADING)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        started_s, written, cpu_s = trio.current_time(), 0, 0.0
        for minute in range(1, minutes + 1):
            await trio.sleep_until(started_s + minute * REPORT_S)
            rate, written = (writer.written - written) / REPORT_S, writer.written
            keys, pending, overdue_s, log_bytes = await _metrics(cluster, *METRICS)
            nodes = [each for server in servers_of(cluster) if (each := used(server.pid))]
            cpu_s, before_s = sum(each.cpu_s for each in nodes), cpu_s
            disk_mb = _disk_bytes(cluster.directory.path) / len(nodes) / 1e6
            click.echo(
                f"{minute:6}{rate:11,.0f}{keys:13,.0f}{pending:11,.0f}{overdue_s:11.0f}"
                f"{disk_mb:9.0f}{log_bytes / 1e6:15.1f}"
                f"{mean(each.anonymous_bytes for each in nodes) / 1e6:11.0f}"
                f"{(cpu_s - before_s) / REPORT_S:7.2f}"
            )
        nursery.cancel_scope.cancel()


async def beside(store: Store, live_keys: int) -> None:
    """Print how long the feed takes to report the expiry of `CODES` keys beside ``live_keys``."""
    for first in range(0, live_keys, FILL_KEYS):
        numbers = range(first, min(first + FILL_KEYS, live_keys))
        sessions = {f"{number:09}": VALUE for number in numbers}
        await store.bucket("sessions").overwrite_many(sessions, ttl=LIVE_TTL_S, timeout=120)
    codes = store.bucket("codes")
    waiting = {f"code {number}" for number in range(CODES)}
    await codes.overwrite_many(dict.fromkeys(waiting, VALUE), ttl=CODE_TTL_S)
    expired_s = trio.current_time() + CODE_TTL_S
    async for change in codes.changes():
        if not change.values:
            waiting.discard(change.key)
        if not waiting:
            break
    click.echo(
        f"beside {live_keys:,} live keys with a ttl, the feed reported the last of {CODES} keys"
        f" {trio.current_time() - expired_s:.0f} s after its expiry"
    )


async def _measure(
    part: str,
    nodes: int,
    rate: int,
    ttl: float,
    batch: int,
    minutes: int,
    keys: int,
    log_mib: int | None,
    port: int | None,
) -> None:
    async with (
        temporary_cluster(nodes=nodes, replicas=min(3, nodes), first_port=port) as cluster,
        connect(*cluster.addresses) as store,
    ):
        if log_mib is not None:
            for node in (await store.admin.status()).nodes:
                await store.admin.set_config(node.name, {"change_log_bytes": log_mib * 1024**2})
        if part == "steady":
            await steady(cluster, Writer(store, rate, ttl, batch), minutes)
        else:
            await beside(store, keys)


@click.command(context_settings={"show_default": True})
@click.option("--part", type=click.Choice(["steady", "beside"]), default="steady")
@click.option("--nodes", type=click.IntRange(1), default=3)
@click.option("--rate", type=click.IntRange(1), default=2000, help="New sessions per second.")
@click.option("--ttl", type=click.FloatRange(0.001), default=60.0, help="Lifetime of a session.")
@click.option("--batch", type=click.IntRange(1), default=100, help="Sessions per call. 1 uses put.")
@click.option("--minutes", type=click.IntRange(1), default=20, help="Duration of steady.")
@click.option("--keys", type=click.IntRange(0), default=1_000_000, help="Live keys of beside.")
@click.option(
    "--log-mib", type=click.IntRange(1), help="Change log limit, to reach the steady state sooner."
)
@click.option("--port", type=int, help="First port to try.")
def main(**options: Any) -> None:
    """Measure the purging of expired keys on real nodes."""
    try:
        trio.run(until_signal, partial(_measure, **options))
    except Failed as error:
        raise click.ClickException(error.message) from error


if __name__ == "__main__":
    main()
