"""`python -m bench.backups`: compares backup, export, restore and import times with a bulk load.

The benchmark fills three nodes with ``dyn-cli bench load``, and then takes a backup and an export.
It restores and imports them into a second cluster with a different number of nodes and partitions.
The output shows each command's duration and peak memory. It also shows the time until the nodes are
idle and their replicas are equal, and the nodes' CPU time and disk writes until then.

``--kills N`` kills each command except the initial load up to N times at random moments, and reruns
it until it completes.

``--turns`` also measures the latency of other clients' gets and puts while backups are running.

``--drop`` also drops the bucket and restores it into the first cluster. The line ``collect`` shows
the tombstone collection that would follow minutes later.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import trio

from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow
from dyn_cli.bench.servers import metric, metrics_page, servers_of, used
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.cluster.waiting import HINTS, SYNC
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.failures import ExitStatus

RATE_PER_S = 200.0
"""Rate of the other clients' gets and puts during backups."""
START_S = 0.6
"""Approximate startup time of a command. Commands are never killed earlier than this."""
SAMPLE = 2000
"""Number of records that the other clients use. Each record is read once before a turn."""
IDLE_CORES, IDLE_S = 0.2, 1.5
"""The cluster counts as idle once all nodes together have used at most this many cores for this
long."""
POLL_S = 0.25
SETTLED_S = 600.0


class ClusterShape(NamedTuple):
    """The size of a cluster."""

    nodes: int
    partitions: int


class CommandCost(NamedTuple):
    """A command's total duration and peak memory over all of its runs."""

    seconds: float
    memory_mb: float
    runs: int


def run(
    arguments: Sequence[str], cluster: DevCluster, kill_after_s: Sequence[float]
) -> CommandCost:
    """Run a `dyn-cli` command to completion.

    For each delay in ``kill_after_s``, the command is first started and then killed after that
    delay.
    """
    command = _command(arguments, cluster)
    started_s, memory_mb, runs = time.monotonic(), 0.0, 0
    for kill_s in (*kill_after_s, None):
        runs += 1
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        if kill_s is not None:
            try:
                process.wait(kill_s)
            except subprocess.TimeoutExpired:
                os.kill(process.pid, signal.SIGKILL)
        if process.returncode is None:
            _, ended, used = os.wait4(process.pid, 0)
            status = os.waitstatus_to_exitcode(ended)
            memory_mb = max(memory_mb, used.ru_maxrss / 1024)
        else:  # The command finished before the time to kill it.
            status, kill_s = process.returncode, None
        # If a backup or export was killed after it had finished, the rerun refuses to overwrite it.
        is_already_done = (
            status == ExitStatus.REFUSED and runs > 1 and arguments[0] in ("backup", "export")
        )
        if not status or is_already_done:
            break
        if kill_s is None:
            raise SystemExit(f"dyn-cli {' '.join(arguments)} has failed")
    return CommandCost(time.monotonic() - started_s, memory_mb, runs)


def _command(arguments: Sequence[str], cluster: DevCluster) -> list[str]:
    nodes = (f"--node={address}" for address in cluster.addresses)
    return [sys.executable, "-m", "dyn_cli", *arguments, *nodes]


async def until_idle(cluster: DevCluster) -> float:
    """Wait until the nodes are idle and their replicas are equal.

    Return how long the nodes stayed busy. The comparison of equal replicas does not count.
    """
    busy_s = await _busy_s(cluster)
    before = await _repaired(cluster)
    started_s = time.monotonic()
    await cluster.wait_for(HINTS, SYNC, within_s=SETTLED_S, poll_s=POLL_S)
    if await _repaired(cluster) > before:
        busy_s += time.monotonic() - started_s + await _busy_s(cluster)
    return busy_s


async def _busy_s(cluster: DevCluster) -> float:
    """Wait until the nodes have been idle for `IDLE_S`, and return when that period started."""
    started_s = idle_since_s = time.monotonic()
    while time.monotonic() < idle_since_s + IDLE_S:
        before_s = _nodes_usage(cluster)[0]
        await trio.sleep(POLL_S)
        if _nodes_usage(cluster)[0] - before_s > IDLE_CORES * POLL_S:
            idle_since_s = time.monotonic()
    return idle_since_s - started_s


async def _repaired(cluster: DevCluster) -> float:
    pages = [await metrics_page(server) for server in servers_of(cluster)]
    return sum(metric(page, "dynamo_exchanged_records_total") or 0 for page in pages)


def _nodes_usage(cluster: DevCluster) -> tuple[float, int]:
    """Return the CPU time of all nodes, and the bytes that they have written to disk."""
    found = [each for server in servers_of(cluster) if (each := used(server.pid))]
    return sum(each.cpu_s for each in found), sum(each.written_bytes or 0 for each in found)


async def measure_others(cluster: DevCluster, plan: LoadPlan, turns: int) -> None:
    """Measure gets and puts alternately with and without a backup running. Print the p99 ratio."""
    ratios = []
    for turn in range(1, turns + 1):
        asked = replace(plan, turn=turn, seed=turn)
        alone = await measure(asked, cluster.addresses, servers_of(cluster))
        # Remove the backups only afterwards, because that blocks the clients in this process.
        with TemporaryDirectory() as directory:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_back_up_repeatedly, cluster, directory)
                during_backup = await measure(asked, cluster.addresses, servers_of(cluster))
                nursery.cancel_scope.cancel()
        click.echo(
            f"p99 {_p99_ms(alone):.1f} ms alone, {_p99_ms(during_backup):.1f} ms in a backup"
        )
        ratios.append(_p99_ms(during_backup) / _p99_ms(alone))
    click.echo(f"other clients' p99 latency is {median(ratios):.2f} times as high during a backup")


async def _back_up_repeatedly(cluster: DevCluster, directory: str) -> None:
    for number in count():
        command = _command(("backup", f"{directory}/{number}"), cluster)
        await trio.run_process(command, capture_stdout=True, capture_stderr=True)


def _p99_ms(row: ResultRow) -> float:
    return row.latency.percentiles_ms["99"]


class Commands:
    """Runs commands one after another, and prints each command's cost next to the first's."""

    def __init__(self, records: int, kills: int) -> None:
        self._records = records
        self._kills = kills
        self._random = random.Random(1)
        self._load_s = self._settled_load_s = 0.0

    async def run(
        self, name: str, command: Sequence[str], cluster: DevCluster, *, loads: float
    ) -> float:
        """Run a command, wait until the nodes are idle, and return the command's own duration.

        ``loads`` is the expected duration as a multiple of the load's, which spreads out the kills.
        """
        kills = self._kills if self._load_s else 0
        within_s = loads * self._load_s
        moments = [START_S + self._random.uniform(0, 2 * within_s / kills) for _ in range(kills)]
        cpu_s, written_bytes = _nodes_usage(cluster)
        taken = await trio.to_thread.run_sync(run, command, cluster, moments)
        settled_s = taken.seconds + await until_idle(cluster)
        cpu_after_s, written_after_bytes = _nodes_usage(cluster)
        if not self._load_s:
            self._load_s, self._settled_load_s = taken.seconds, settled_s
        click.echo(
            f"{name:8}{taken.seconds:6.1f} s{taken.seconds / self._load_s:6.2f} loads,"
            f" until idle{settled_s:6.1f} s{settled_s / self._settled_load_s:6.2f} loads;"
            f" nodes{(cpu_after_s - cpu_s) / self._records * 1e6:5.0f} us"
            f"{(written_after_bytes - written_bytes) / self._records / 1000:5.1f} KB per record;"
            f"{taken.memory_mb:4.0f} MB{taken.runs:3} runs"
        )
        return taken.seconds


async def restore_after_drop(
    commands: Commands, cluster: DevCluster, bucket: str, folder: str
) -> None:
    """Restore into a dropped bucket, and then let tombstone collection run without its delay."""
    await commands.run("drop", ("bucket", "drop", bucket, "--force"), cluster, loads=1)
    await commands.run("again", ("restore", folder), cluster, loads=1)
    *others, last = (("config", "set", node.name, "forget_after_s=1") for node in cluster.nodes)
    for change in others:
        await trio.to_thread.run_sync(run, change, cluster, ())
    await commands.run("collect", last, cluster, loads=0)


async def compare(
    plan: LoadPlan, target: ClusterShape, kills: int, turns: int, drops: bool
) -> None:
    """Run the benchmark, and print a line for each command."""
    commands, bucket = Commands(plan.records, kills), plan.bucket_name
    with TemporaryDirectory(prefix="backup-") as directory:
        folder, file = f"{directory}/backup", f"{directory}/rows.jsonl"
        load = ("bench", "load", f"--records={plan.records}", f"--value-bytes={plan.value_bytes}")
        async with temporary_cluster() as cluster:
            await until_idle(cluster)
            await commands.run("load", load, cluster, loads=1)
            await commands.run("backup", ("backup", folder), cluster, loads=1 / 3)
            await commands.run("export", ("export", file, "--bucket", bucket), cluster, loads=1 / 3)
            if turns:
                await measure_others(cluster, plan, turns)
            if drops:
                await restore_after_drop(commands, cluster, bucket, folder)
        async with temporary_cluster(nodes=target.nodes, partitions=target.partitions) as cluster:
            await until_idle(cluster)
            restore_s = await commands.run("restore", ("restore", folder), cluster, loads=1)
            verify = ("restore", folder, "--verify")
            verify_s = await commands.run("verify", verify, cluster, loads=1 / 3)
            click.echo(f"checking and comparing take {verify_s / restore_s:.2f} of the restore")
            await commands.run("import", ("import", file, "--bucket", "imported"), cluster, loads=1)


@click.command()
@click.option("--records", default=100_000, show_default=True)
@click.option("--value-bytes", default=1024, show_default=True)
@click.option("--nodes", default=5, show_default=True, help="Nodes in the restore target.")
@click.option("--partitions", default=256, show_default=True, help="Partitions in that cluster.")
@click.option("--kills", default=0, show_default=True, help="Times to kill each command.")
@click.option("--turns", default=0, help="Times to measure other clients' latency during backups.")
@click.option("--drop", is_flag=True, help="Also restore into the bucket after dropping it.")
def main(
    records: int, value_bytes: int, nodes: int, partitions: int, kills: int, turns: int, drop: bool
) -> None:
    """Measure how long backups, restores, exports and imports take."""
    plan = LoadPlan(
        workload=WORKLOADS["a"],
        records=records,
        sample=min(records, SAMPLE),
        value_bytes=value_bytes,
        rate_per_s=RATE_PER_S,
    )
    trio.run(
        until_signal, lambda: compare(plan, ClusterShape(nodes, partitions), kills, turns, drop)
    )


if __name__ == "__main__":
    main()
