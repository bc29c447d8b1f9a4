"""A soak test that looks for leaks and lost writes under a load that uses every feature.

``python -m studies.soak`` runs four secure nodes. Run it as root, because it mounts a file system.

- A client process uses every feature, with ever new keys, locks, buckets, users and clients.
- Other clients check every response, and write values of up to 8 MiB.
- An operator takes backups, scrubs and runs `doctor`.
- Nodes 1 to 3 run from start to end. Another program fills up the disk of node 3 for a while.
- The fourth node is killed, stopped, and replaced by ever new members.

The amount of live data is fixed, and the bounds of caches and tables are shrunk so that all fill up
early. Between the middle and the end of the run, nodes 1 to 3 and the client must therefore not
gain memory, file descriptors, threads, objects of any type, entries in any table, or rows in any
key space. At the end, no acknowledged write may be missing.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from pathlib import Path

import click
import trio

from dyn_cli.cluster.waiting import CONVERGED, HINTS, SYNC, TRANSFERS
from dyn_cli.dev import REPLICAS
from dyn_cli.dev.temporary import cluster_directory, stopped_afterwards, wait_until
from dyn_cli.framework.output import print_table, print_text
from dynamo_py.client.connecting import connect
from dynamo_py.client.results import Fetched
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.workloads.sets import Sets
from dynamo_py.testing.workloads.workload import Client
from studies.checked_load import FINAL_S
from studies.objectives import Objective, directory_option, print_progress, run_study
from studies.soak import load, usage
from studies.soak.cluster import CLIENT, STEADY, SoakCluster, Variant
from studies.soak.faults import POLL_S, SETTLED_S, Turnover, fill_up, small_disk
from studies.soak.process import CENSUS_SIGNAL

FULL = 3
"""The node whose disk fills up."""
FULL_FROM, FULL_FOR = 0.15, 0.05
"""Start and length of the period with a full disk, as fractions of the run. It ends well before the
compared periods."""
CENSUSES = 40
SAMPLES_PER_CENSUS = 30
COMMAND_S = 180.0
"""The pause between two of the operator's commands."""
FAILED_SHARE_MAX = 0.5
"""A feature that mostly fails has not been tested."""
SHOWN_MAX = 25


class Watcher:
    """Samples the processes, and asks them for censuses."""

    def __init__(self, cluster: SoakCluster, pids: Mapping[str, int]) -> None:
        self._cluster = cluster
        self._pids = pids
        self.samples: dict[str, list[usage.Sample]] = {name: [] for name in pids}
        self.disk_factor = 0.0
        """The highest ratio of disk usage to the size of all live replicas, in the last period."""
        self.growth_by_part: dict[str, dict[str, float]] = {}
        """For each process, the growth of each part of its memory in MB."""

    async def watch(self, seconds: float) -> None:
        """Measure for ``seconds``, and wait for the last census."""
        started_s, steps = trio.current_time(), CENSUSES * SAMPLES_PER_CENSUS
        system_started_s = time.monotonic()  # Trio's clock differs between processes.
        for step in range(1, steps + 1):
            progress = step / steps
            await trio.sleep_until(started_s + seconds * progress)
            for name, pid in self._pids.items():
                if seen := usage.sample(pid, progress):
                    self.samples[name].append(seen)
            if progress > 1 - usage.WINDOW:
                factor = self._cluster.stored_bytes() / (load.LIVE_BYTES * REPLICAS)
                self.disk_factor = max(self.disk_factor, factor)
            if step % SAMPLES_PER_CENSUS == 0:
                await self._take_census(step // SAMPLES_PER_CENSUS)
        self.growth_by_part = {
            name: usage.growth_by_part(self._cluster.heap(name), system_started_s, seconds)
            for name in self._pids
        }

    async def _take_census(self, number: int) -> None:
        async def is_written(name: str) -> bool:
            return len(self._cluster.censuses(name)) >= number

        for pid in self._pids.values():
            os.kill(pid, CENSUS_SIGNAL)
        for name in self._pids:
            missing = f"{name} has taken no census"
            await wait_until(partial(is_written, name), missing, within_s=SETTLED_S, poll_s=1)
        memory = (f"{name} {each[-1].memory_mb:.1f}" for name, each in self.samples.items())
        print_progress(f"census {number} of {CENSUSES}; memory in MB: {', '.join(memory)}")


async def _operate(cluster: SoakCluster) -> None:
    """Run an operator's regular commands. Some fail, or find a problem, during a fault."""
    backup = ("backup", str(cluster.directory.path / "backups"), "--keep=1")
    for arguments in cycle((backup, (*backup, "--incremental"), ("doctor",), ("scrub",))):
        await trio.sleep(COMMAND_S)
        done = await trio.run_process(
            [sys.executable, "-P", "-m", "dyn_cli", *arguments],
            env=cluster.environment,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
        print_progress(f"{arguments[0]} has exited with {done.returncode}")


async def _fill_disk(cluster: SoakCluster, turnover: Turnover, seconds: float) -> None:
    await trio.sleep(seconds * FULL_FROM)
    async with turnover.replacing:  # A transfer would wait for free space.
        print_progress(f"the disk of node {FULL} is full")
        await fill_up(cluster.directory.data_of(cluster.node(FULL)), seconds * FULL_FOR)
    print_progress(f"the disk of node {FULL} has free space again")


@asynccontextmanager
async def _running(cluster: SoakCluster) -> AsyncIterator[None]:
    """Run the cluster, with the data directory of the node `FULL` on a small disk."""
    data = cluster.directory.data_of(cluster.node(FULL))
    data.mkdir(parents=True)
    async with small_disk(data), stopped_afterwards(cluster):
        await cluster.up()
        await cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLED_S, poll_s=POLL_S)
        yield


async def _study(cluster: SoakCluster, seconds: float) -> tuple[Objective, ...]:
    """Run the load and the faults for ``seconds``, check the data, and return objectives."""
    mixed, sets = load.MixedLoad(), Sets(keys_count=16)
    lost: list[str] = []
    async with _running(cluster), connect(*cluster.steady_addresses, **cluster.access) as store:
        client = Client("mixed", store, random.Random(1), trio.current_time)
        listed = dict.fromkeys(load.KEYS, bytes(load.KEY_BYTES))
        await store.bucket(load.BUCKET).overwrite_many(listed)
        await mixed.fill_large(client)
        turnover = Turnover(cluster, store)
        async with cluster.running_client() as pid, background() as tasks, mixed.running(store):
            pids = {cluster.node(number).name: cluster.pid(number) or 0 for number in STEADY}
            assert all(pids.values())
            watcher = Watcher(cluster, {**pids, CLIENT: pid})
            tasks.start_soon(mixed.replace_large, client)
            tasks.start_soon(load.add_to_sets, sets, client)
            tasks.start_soon(load.scan_listed, store, lost)
            tasks.start_soon(_operate, cluster)
            async with trio.open_nursery() as until_done:
                until_done.start_soon(turnover.run, trio.current_time() + seconds)
                until_done.start_soon(_fill_disk, cluster, turnover, seconds)
                await watcher.watch(seconds)
        # Print these first, because they remain useful if the final reads fail.
        resources = _report_resources(cluster, watcher)
        features = _report_features(cluster)
        await cluster.wait_for(CONVERGED, HINTS, SYNC, within_s=SETTLED_S, poll_s=POLL_S)

        async def read(bucket: str, key: str) -> Fetched:
            return await store.bucket(bucket).get(key, r="all", timeout=FINAL_S)

        await sets.read_final(read)
        lost += [*await mixed.find_violations(store), *sets.violations((), is_lossless=True)]
    for violation in lost[:SHOWN_MAX]:
        print_text(violation)
    done = sum(each.statistics.operations for each in (mixed, sets))
    acknowledged = sum(each.statistics.acknowledged for each in (mixed, sets))
    print_text(f"{done:,} checked operations, {done - acknowledged:,} failed")
    print_text(f"{turnover.restarts} restarts, {turnover.replacements} replaced nodes")
    writes = Objective("acknowledged writes lost, or missed by a read", len(lost), 0)
    return (*resources, features, writes)


def _report_resources(cluster: SoakCluster, watcher: Watcher) -> tuple[Objective, ...]:
    """Print each process's usage in the middle and at the end, and the counts that grew most."""
    rows = []
    for name, samples in watcher.samples.items():
        middle, end = usage.middle_and_end(samples)
        memory = f"{middle.memory_mb:.1f} to {end.memory_mb:.1f}"
        files = f"{middle.files:.0f} to {end.files:.0f}"
        rows.append((name, memory, files, f"{middle.threads:.0f} to {end.threads:.0f}"))
    print_table(("process", "memory MB", "file descriptors", "threads"), rows)
    parts = watcher.growth_by_part
    print_table(
        ("growth in MB", *parts[CLIENT]),
        [(name, *(f"{mb:+.2f}" for mb in each.values())) for name, each in parts.items()],
    )
    grown = [
        each for name in watcher.samples for each in usage.growths(name, cluster.censuses(name))
    ]
    grown.sort(key=lambda each: (not each.is_leak, each.middle - each.end))
    counts = [
        (each.process, each.name, f"{each.middle:,} to {each.end:,}", "LEAK" * each.is_leak)
        for each in grown[: max(SHOWN_MAX, sum(each.is_leak for each in grown))]
    ]
    print_table(("process", "grew", "count", ""), counts)
    return usage.objectives(watcher.samples, grown, disk_factor=watcher.disk_factor)


def _report_features(cluster: SoakCluster) -> Objective:
    steps = cluster.steps()
    totals = steps.succeeded + steps.failed
    rows = [
        (name, f"{total:,}", f"{steps.failed[name]:,}", steps.last_failures.get(name, "")[:150])
        for name, total in sorted(totals.items())
    ]
    print_table(("feature", "steps", "failed", "last failure"), rows)
    share = max(steps.failed[name] / total for name, total in totals.items())
    return Objective("highest share of failed steps of a feature", share, FAILED_SHARE_MAX)


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(min=1),
    default=120.0,
    show_default=True,
    help="Duration of the load. In a short run, tables that are still filling count as leaks.",
)
@click.option("--full-bounds", is_flag=True, help="Keep the bounds that nodes have in production.")
@click.option("--leak", is_flag=True, help="Plant a leak in node 1, which the study must find.")
@click.option("--first-port", type=int, help="Use the first free ports from this one upwards.")
@directory_option
def main(
    *, minutes: float, full_bounds: bool, leak: bool, first_port: int | None, directory: Path | None
) -> None:
    """Run four nodes under a mixed load, and report resource growth and lost writes."""
    with cluster_directory(directory) as path:
        cluster = SoakCluster(path, first_port, Variant(is_shrunk=not full_bounds, has_leak=leak))
        raise SystemExit(run_study(partial(_study, cluster, minutes * 60)))


if __name__ == "__main__":
    main()
