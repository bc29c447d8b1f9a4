"""`python -m bench.backups`: compares backup, export, restore and import times with a bulk load.

The benchmark fills three nodes with ``dyn-cli bench load``, and then takes a backup and an export.
It restores and imports them into a second cluster with a different number of nodes and partitions.
Each command starts only after the nodes have finished the background work from the previous
command. The output shows each command's duration and peak memory.

``--kills N`` kills each command except the initial load up to N times at random moments, and reruns
it until it completes.

``--turns`` first measures the latency of other clients' gets and puts while backups are running.
"""

from __future__ import annotations

import math
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import trio

from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow
from dyn_cli.bench.servers import cpu_s, servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.failures import ExitStatus

RATE_PER_S = 200.0
"""Rate of the other clients' gets and puts during backups."""
START_S = 0.6
"""Approximate startup time of a command. Commands are never killed earlier than this."""
SAMPLE = 2000
"""Number of records that the other clients use. Each record is read once before a turn."""
IDLE_CORES = 0.1
"""The cluster counts as idle if all nodes together use at most this many cores."""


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


async def until_idle(cluster: DevCluster) -> None:
    """Wait until the nodes are idle."""
    busy_s = math.inf
    while busy_s > IDLE_CORES:
        before_s = _nodes_cpu_s(cluster)
        await trio.sleep(1.0)
        busy_s = _nodes_cpu_s(cluster) - before_s


def _nodes_cpu_s(cluster: DevCluster) -> float:
    return sum(cpu_s(server.pid) for server in servers_of(cluster))


async def measure_others(cluster: DevCluster, plan: LoadPlan, turns: int) -> None:
    """Measure gets and puts alternately with and without a backup running. Print the p99 ratio."""
    ratios = []
    for turn in range(1, turns + 1):
        asked = replace(plan, turn=turn, seed=turn)
        alone = await measure(asked, cluster.addresses, servers_of(cluster))
        async with trio.open_nursery() as nursery:

            async def back_up() -> None:
                while True:
                    with TemporaryDirectory() as directory:
                        command = _command(("backup", f"{directory}/backup"), cluster)
                        await trio.run_process(command, capture_stdout=True, capture_stderr=True)

            nursery.start_soon(back_up)
            during_backup = await measure(asked, cluster.addresses, servers_of(cluster))
            nursery.cancel_scope.cancel()
        ratios.append(_p99_ms(during_backup) / _p99_ms(alone))
    click.echo(f"other clients' p99 latency is {median(ratios):.2f} times as high during a backup")


def _p99_ms(row: ResultRow) -> float:
    return row.latency.percentiles_ms["99"]


async def compare(records: int, value_bytes: int, nodes: int, kills: int, turns: int) -> None:
    """Run the benchmark, and print a line for each command."""
    generator = random.Random(1)

    async def run_killed(command: Sequence[str], cluster: DevCluster, within_s: float) -> float:
        moments = [START_S + generator.uniform(0, 2 * within_s / kills) for _ in range(kills)]
        await until_idle(cluster)
        taken = await trio.to_thread.run_sync(run, command, cluster, moments)
        _show("verify" if "--verify" in command else command[0], taken, loaded)
        return taken.seconds

    with TemporaryDirectory(prefix="backup-") as directory:
        folder, file = f"{directory}/backup", f"{directory}/rows.jsonl"
        plan = LoadPlan(
            workload=WORKLOADS["a"],
            records=records,
            sample=min(records, SAMPLE),
            value_bytes=value_bytes,
            rate_per_s=RATE_PER_S,
        )
        size = (f"--records={records}", f"--value-bytes={value_bytes}")
        async with temporary_cluster() as cluster:
            loaded = await trio.to_thread.run_sync(run, ("bench", "load", *size), cluster, ())
            _show("load", loaded, loaded)
            if turns:
                await until_idle(cluster)
                await measure_others(cluster, plan, turns)
            await run_killed(("backup", folder), cluster, loaded.seconds / 3)
            export = ("export", file, "--bucket", plan.bucket_name)
            await run_killed(export, cluster, loaded.seconds / 3)
        async with temporary_cluster(nodes=nodes, partitions=256) as cluster:
            restore_s = await run_killed(("restore", folder), cluster, loaded.seconds)
            verify_s = await run_killed(("restore", folder, "--verify"), cluster, restore_s / 4)
            click.echo(f"checking and comparing take {verify_s / restore_s:.2f} of the restore")
            await run_killed(("import", file, "--bucket", "imported"), cluster, loaded.seconds)


def _show(name: str, taken: CommandCost, loaded: CommandCost) -> None:
    ratio = taken.seconds / loaded.seconds
    click.echo(
        f"{name:8}{taken.seconds:8.1f} s{ratio:7.2f} times the load{taken.memory_mb:8.0f} MB"
        f"{taken.runs:4} runs"
    )


@click.command()
@click.option("--records", default=100_000, show_default=True)
@click.option("--value-bytes", default=1024, show_default=True)
@click.option("--nodes", default=5, show_default=True, help="Nodes in the restore target.")
@click.option("--kills", default=0, show_default=True, help="Times to kill each command.")
@click.option("--turns", default=0, help="Times to measure other clients' latency during backups.")
def main(records: int, value_bytes: int, nodes: int, kills: int, turns: int) -> None:
    """Measure how long backups, restores, exports and imports take."""
    trio.run(until_signal, lambda: compare(records, value_bytes, nodes, kills, turns))


if __name__ == "__main__":
    main()
