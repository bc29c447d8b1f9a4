"""Starts temporary clusters, runs commands on them, and waits until they are idle."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

import trio

from dyn_cli.bench.servers import cpu_s, metric, metrics_page, servers_of
from dyn_cli.cluster.waiting import HINTS, SYNC
from dyn_cli.dev import REPLICAS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster

IDLE_CORES = 0.2
"""The cluster is idle once all nodes together have used at most this many cores for `IDLE_S`."""
IDLE_S = 1.5
POLL_S = 0.25
SETTLED_S = 600.0


class ClusterSetup(NamedTuple):
    """The size of a temporary cluster, and where it runs."""

    nodes: int
    partitions: int
    first_port: int | None
    data_parent: Path | None

    def started(
        self, *, is_secure: bool = False, source: Path | None = None
    ) -> AbstractAsyncContextManager[DevCluster]:
        """Run such a cluster for the duration of a block. See `temporary_cluster`."""
        return temporary_cluster(
            nodes=self.nodes,
            partitions=self.partitions,
            replicas=min(self.nodes, REPLICAS),
            parent=self.data_parent,
            first_port=self.first_port,
            is_secure=is_secure,
            source=source,
        )


class CommandCost(NamedTuple):
    """A command's duration, including its startup, and its peak memory."""

    seconds: float
    memory_mb: float


def command_line(cluster: DevCluster, arguments: Sequence[str]) -> list[str]:
    """Return the command line that runs `dyn-cli` with these arguments on the cluster."""
    nodes = (f"--node={address}" for address in cluster.addresses)
    return [sys.executable, "-m", "dyn_cli", *arguments, *nodes]


async def run_command(cluster: DevCluster, *arguments: str) -> CommandCost:
    """Run a `dyn-cli` command on the cluster. Exit if it fails."""

    def run() -> CommandCost:
        started_s = time.monotonic()
        process = subprocess.Popen(command_line(cluster, arguments), stdout=subprocess.DEVNULL)
        # Unlike `Popen.wait`, `wait4` also reports the process's peak memory.
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise SystemExit(f"dyn-cli {' '.join(arguments)} has failed")
        return CommandCost(time.monotonic() - started_s, usage.ru_maxrss / 1024)  # From KiB.

    return await trio.to_thread.run_sync(run)


def nodes_cpu_s(cluster: DevCluster) -> float:
    """Return the CPU time that all running nodes have used so far."""
    return sum(cpu_s(server.pid) for server in servers_of(cluster))


async def until_idle(cluster: DevCluster) -> float:
    """Wait until the nodes are idle and their replicas are equal.

    Return how long the nodes stayed busy. The wait for anti-entropy counts only if it repaired any
    records.
    """
    busy_s = await _busy_s(cluster)
    repaired_before = await _repaired_records(cluster)
    started_s = time.monotonic()
    await cluster.wait_for(HINTS, SYNC, within_s=SETTLED_S, poll_s=POLL_S)
    if await _repaired_records(cluster) > repaired_before:
        busy_s += time.monotonic() - started_s
        busy_s += await _busy_s(cluster)
    return busy_s


async def _busy_s(cluster: DevCluster) -> float:
    """Wait until the nodes have been idle for `IDLE_S`, and return the time until that began."""
    started_s = idle_since_s = time.monotonic()
    while time.monotonic() < idle_since_s + IDLE_S:
        before_s = nodes_cpu_s(cluster)
        await trio.sleep(POLL_S)
        if nodes_cpu_s(cluster) - before_s > IDLE_CORES * POLL_S:
            idle_since_s = time.monotonic()
    return idle_since_s - started_s


async def _repaired_records(cluster: DevCluster) -> float:
    pages = [await metrics_page(server) for server in servers_of(cluster)]
    return sum(metric(page, "dynamo_exchanged_records_total") or 0 for page in pages)
