"""A soak test that looks for resource leaks and lost writes during twenty minutes of mixed load.

``python -m studies.soak`` runs four real nodes. Run it in ``tools``, and as root, because it mounts
a file system. Clients get, put, update, delete and scan at a modest rate, with values of up to 8
MiB.

- Node 1 runs undisturbed.
- Nodes 2 and 4 take turns being killed or stopped and then restarted, often during startup.
- Node 3 has its own small disk, which another program fills up for a while.

The first minutes allow caches and tables to fill. After that, each node's memory, file descriptors
and threads must stay constant, and the disks may hold at most twice the live data. At the end, no
acknowledged write may be missing.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import cycle, product
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click
import trio

from dyn_cli.bench.servers import Server, named_numbers, servers_of, used
from dyn_cli.cluster.waiting import CONVERGED, HINTS, SYNC, TRANSFERS
from dyn_cli.dev import REPLICAS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.processes import ProcessState
from dyn_cli.dev.temporary import stopped_afterwards, temporary_cluster
from dyn_cli.framework.failures import Failed, TimedOut
from dyn_cli.framework.output import print_table
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.client.results import Fetched
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.workloads.history_workload import value_of
from dynamo_py.testing.workloads.sets import Sets
from dynamo_py.testing.workloads.workload import Client
from studies.checked_load import FINAL_S, CheckedLoad, Size
from studies.objectives import Objective, directory_option, print_progress, run_study

NODES = 4
RESTARTED = (2, 4)
FULL = 3
MIB = 1 << 20

BUCKET = "listed"
KEYS, KEY_BYTES = [f"key-{number:08d}" for number in range(30_000)], 1024
"""Keys that are written once and must appear in every scan, and the size of their values."""
LARGE_KEYS, LARGE_BYTES = 16, 8 * MIB
LARGE_S = 20.0
"""The pause between two puts of a large value."""
SIZE = Size(clients=8, own_keys=64, shared_keys=128, think_s=1.0)
"""The size of the load whose responses are all checked."""
DELETE_PROBABILITY = 0.15
"""Probability that a step of a checked client deletes a key instead of writing it."""
UPDATES_S = 0.5
SCAN_S = 30.0

RESTART_S = 75.0
STARTUP_SIGNAL_S = 1.5
"""Maximum delay between restarting a node and killing or stopping it again during its startup."""
DOWNTIME_S = 10.0
FULL_FROM, FULL_TO = 0.45, 0.6
"""Start and end of the period with a full disk, as fractions of the test's duration."""
SMALL_DISK_MIB = 1536
FILLER = "another-program"

SETTLED_S = 300.0
"""Warm-up time. Only samples taken after this time count."""
SAMPLE_S = 10.0
POLL_S = 3.0
GROWTH_MAX = 1.1
COUNT_GROWTH_MAX = 3.0
"""Maximum growth in the median number of file descriptors or threads, as connections come and
go."""
DISK_FACTOR_MAX = 2.0
VIOLATIONS_SHOWN_MAX = 10

LIVE_BYTES = len(KEYS) * KEY_BYTES + LARGE_KEYS * LARGE_BYTES
"""Size of the permanently stored data. It excludes the checked clients' data of less than 1 MB."""


# --- resource usage -------------------------------------------------------------------------------


class Sample(NamedTuple):
    """A node's resource usage at one moment."""

    at_s: float
    memory_mib: float
    """Resident anonymous memory, which is not backed by a file."""
    files: int
    threads: int


def sample(server: Server, at_s: float) -> Sample | None:
    """Return a node's current resource usage, or None if its process has exited."""
    seen, process = used(server.pid), Path("/proc", str(server.pid))
    with suppress(OSError):
        threads = named_numbers((process / "status").read_text())["Threads"]
        files = sum(1 for _ in (process / "fd").iterdir())
        if seen is not None:
            return Sample(at_s, seen.anonymous_bytes / MIB, files, threads)
    return None


class Usage:
    """Samples of each node's resource usage, by node name, and of the total disk usage."""

    def __init__(self) -> None:
        self.nodes: dict[str, list[Sample]] = {}
        self.disk_factors: list[tuple[float, float]] = []
        """Pairs of a time and the ratio of total disk usage to the size of all live replicas."""

    async def watch(self, cluster: DevCluster) -> None:
        """Take samples until cancelled."""
        while True:
            now_s = trio.current_time()
            for server in servers_of(cluster):
                if seen := sample(server, now_s):
                    self.nodes.setdefault(server.name, []).append(seen)
            self.disk_factors.append((now_s, _stored_bytes(cluster) / (LIVE_BYTES * REPLICAS)))
            await trio.sleep(SAMPLE_S)


def _stored_bytes(cluster: DevCluster) -> int:
    """Return the disk space that the files of all nodes occupy."""
    stored_bytes = 0
    for node in cluster.nodes:
        for file in cluster.directory.data_of(node).iterdir():
            if file.name != FILLER:
                with suppress(FileNotFoundError):  # Log segments can be deleted at any time.
                    # ``st_blocks`` counts the allocated space in units of 512 bytes.
                    stored_bytes += file.stat().st_blocks * 512
    return stored_bytes


def first_and_last(samples: Iterable[Sample], from_s: float, to_s: float) -> tuple[Sample, Sample]:
    """Return the median of each metric in the first third and in the last third of a period."""
    third_s = (to_s - from_s) / 3
    counted = [each for each in samples if from_s <= each.at_s <= to_s]
    first = [each for each in counted if each.at_s < from_s + third_s]
    last = [each for each in counted if each.at_s >= to_s - third_s]
    if not first or not last:
        raise Failed("a node did not run for long enough")
    return _medians(first), _medians(last)


def _medians(samples: Iterable[Sample]) -> Sample:
    by_metric = zip(*samples, strict=True)
    return Sample(*map(median, by_metric))


def objectives(usage: Usage, *, from_s: float, to_s: float, lost: int) -> tuple[Objective, ...]:
    """Return the study's objectives. Each growth limit applies to the node that grew most.

    Only samples from ``from_s`` on count. ``lost`` is the number of lost or missed writes.
    """
    pairs = [first_and_last(each, from_s, to_s) for each in usage.nodes.values()]
    memory = max(last.memory_mib / first.memory_mib for first, last in pairs)
    files = max(last.files - first.files for first, last in pairs)
    threads = max(last.threads - first.threads for first, last in pairs)
    disk = max(factor for at_s, factor in usage.disk_factors if at_s >= from_s)
    return (
        Objective("memory at the end, relative to after the warm-up", memory, GROWTH_MAX),
        Objective("growth in file descriptors", files, COUNT_GROWTH_MAX),
        Objective("growth in threads", threads, COUNT_GROWTH_MAX),
        Objective("disk usage, relative to live replicas", disk, DISK_FACTOR_MAX),
        Objective("acknowledged writes lost, or missed by a read", lost, 0),
    )


# --- the load -------------------------------------------------------------------------------------


class MixedLoad(CheckedLoad):
    """Checked gets, puts and deletes of small values, and puts of large ones."""

    def __init__(self, size: Size = SIZE) -> None:
        super().__init__(size)
        self._large = [f"large-{number}" for number in range(LARGE_KEYS)]
        self.keys = (*self.keys, *self._large)

    async def step(self, client: Client) -> None:
        """Read a key, and then usually replace its value, or sometimes delete it."""
        if client.random.random() >= DELETE_PROBABILITY:
            await super().step(client)
            return
        key = client.random.choice(self._own[client.name])
        found = await self.get(client, key)
        if found is not None and not found.is_empty:
            await self.delete(client, key, context=found)

    async def put_large(self, client: Client, key: str) -> bool:
        """Replace a large value, and return whether the write was acknowledged."""
        found = await self.get(client, key)
        if found is None:
            return False
        value = value_of(self._new_id(client), padding_bytes=LARGE_BYTES)
        return await self._write(client, key, value, found) is not None

    async def fill_large(self, client: Client) -> None:
        """Write every large value once."""
        for key in self._large:
            while not await self.put_large(client, key):  # noqa: ASYNC110 - retry loop
                await trio.sleep(1)

    async def replace_large(self, client: Client) -> None:
        """Periodically replace a random large value, until cancelled."""
        while True:
            await trio.sleep(LARGE_S)
            await self.put_large(client, client.random.choice(self._large))


async def _update(sets: Sets, client: Client) -> None:
    while True:
        await trio.sleep(UPDATES_S)
        await sets.step(client)


async def _scan(store: Store, lost: list[str]) -> None:
    """Scan the initial keys repeatedly, and add a line to ``lost`` for each missing key."""
    while True:
        await trio.sleep(SCAN_S)
        with suppress(DynamoError):
            listed = {key async for key in store.bucket(BUCKET).scan()}
            lost += [f"a scan has missed {key}" for key in KEYS if key not in listed]


# --- faults ---------------------------------------------------------------------------------------


async def _restart(cluster: DevCluster) -> None:
    """Alternately kill and stop the nodes in `RESTARTED`, and restart each after a while."""
    moments = random.Random(1)
    for number, is_kill in cycle(product(RESTARTED, (True, False))):
        await trio.sleep(RESTART_S - DOWNTIME_S)
        # End the node up to four times. Each repetition launches it and ends it during its startup.
        for _ in range(moments.randint(1, 4)):
            if cluster.state(number) is ProcessState.STOPPED:
                cluster.launch(number)
                await trio.sleep(moments.uniform(0, STARTUP_SIGNAL_S))
            if not is_kill:
                try:
                    await cluster.stop(number)
                except TimedOut as error:
                    print_progress(error.message)
            # This also kills a node that did not stop in time.
            if cluster.state(number) is not ProcessState.STOPPED:
                await cluster.kill(number)
        await trio.sleep(DOWNTIME_S)
        cluster.launch(number)


@asynccontextmanager
async def _small_disk(directory: Path) -> AsyncIterator[None]:
    """Mount a tmpfs at ``directory`` for the duration of the block."""
    command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_MIB}m", "tmpfs", str(directory)]
    done = await trio.run_process(command, check=False, capture_stderr=True)
    if done.returncode:
        raise Failed(f"no small disk (run this as root): {done.stderr.decode()}")
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            # Unmount lazily, because a node that was just killed may still have files open.
            await trio.run_process(["umount", "--lazy", str(directory)])


async def _fill_up(directory: Path, seconds: float) -> None:
    """Keep the disk of ``directory`` full for ``seconds``."""
    file = os.open(directory / FILLER, os.O_WRONLY | os.O_CREAT)
    try:
        started_s = trio.current_time()
        while trio.current_time() < started_s + seconds:
            disk = os.fstatvfs(file)
            if free_bytes := disk.f_bavail * disk.f_frsize:
                with suppress(OSError):  # Also take any space that the node has freed.
                    os.posix_fallocate(file, os.fstat(file).st_size, free_bytes)
            await trio.sleep(1)
    finally:
        os.close(file)
        (directory / FILLER).unlink()


# --- the study ------------------------------------------------------------------------------------


@asynccontextmanager
async def _running(parent: Path | None) -> AsyncIterator[tuple[DevCluster, Path]]:
    """Run the cluster, and yield it with the data directory that is on the small disk."""
    async with temporary_cluster(nodes=NODES, parent=parent) as cluster:
        # Restart the node `FULL` with an empty data directory on the small disk.
        data = cluster.directory.data_of(cluster.node(FULL))
        await cluster.stop(FULL)
        shutil.rmtree(data)
        data.mkdir()
        async with _small_disk(data), stopped_afterwards(cluster):
            await cluster.start(FULL)
            await cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLED_S, poll_s=POLL_S)
            yield cluster, data


async def _study(minutes: float, directory: Path | None) -> tuple[Objective, ...]:
    """Run the load and the faults for ``minutes``, check the data, and return objectives."""
    load = MixedLoad()
    # A second checked workload, whose clients add elements to sets.
    sets = Sets(keys_count=16)
    usage = Usage()
    lost: list[str] = []
    async with _running(directory) as (cluster, data), connect(*cluster.addresses) as store:
        client = Client("mixed", store, random.Random(1), trio.current_time)
        await store.bucket(BUCKET).overwrite_many(dict.fromkeys(KEYS, bytes(KEY_BYTES)))
        await load.fill_large(client)
        print_progress("filled")
        started_s = trio.current_time()
        seconds = minutes * 60
        async with background() as nursery, load.running(store):
            nursery.start_soon(usage.watch, cluster)
            nursery.start_soon(load.replace_large, client)
            nursery.start_soon(_update, sets, client)
            nursery.start_soon(_scan, store, lost)
            nursery.start_soon(_restart, cluster)
            await trio.sleep(seconds * FULL_FROM)
            print_progress(f"the disk of node {FULL} is full")
            await _fill_up(data, seconds * (FULL_TO - FULL_FROM))
            print_progress(f"the disk of node {FULL} has free space again")
            await trio.sleep_until(started_s + seconds)
            ended_s = trio.current_time()
        for node in cluster.nodes:  # The last restart may have been interrupted.
            if cluster.state(node.number) is ProcessState.STOPPED:
                cluster.launch(node.number)
        await cluster.wait_for(CONVERGED, HINTS, SYNC, within_s=SETTLED_S, poll_s=POLL_S)

        async def read(bucket: str, key: str) -> Fetched:
            return await store.bucket(bucket).get(key, r="all", timeout=FINAL_S)

        await sets.read_final(read)
        lost += [*await load.find_violations(store), *sets.violations((), is_lossless=True)]
    for violation in lost[:VIOLATIONS_SHOWN_MAX]:
        click.echo(violation)
    # Leave out the warm-up, but at most a third of a short run.
    from_s = started_s + min(SETTLED_S, seconds / 3)
    _print_growth(usage, from_s, ended_s)
    done = sum(each.statistics.operations for each in (load, sets))
    acknowledged = sum(each.statistics.acknowledged for each in (load, sets))
    click.echo(f"{done:,} operations, {done - acknowledged:,} failed")
    return objectives(usage, from_s=from_s, to_s=ended_s, lost=len(lost))


def _print_growth(usage: Usage, from_s: float, to_s: float) -> None:
    """Print each node's median resource usage in the first and in the last third of a period."""
    rows = []
    for name, samples in sorted(usage.nodes.items()):
        first, last = first_and_last(samples, from_s, to_s)
        memory = f"{first.memory_mib:.0f} to {last.memory_mib:.0f}"
        files = f"{first.files:.0f} to {last.files:.0f}"
        threads = f"{first.threads:.0f} to {last.threads:.0f}"
        rows.append((name, memory, files, threads))
    print_table(("node", "memory MiB", "file descriptors", "threads"), rows)


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(min=1),
    default=20.0,
    show_default=True,
    help="Duration of the load.",
)
@directory_option
def main(minutes: float, directory: Path | None) -> None:
    """Run four nodes under a mixed load, and report resource growth and lost writes."""
    raise SystemExit(run_study(lambda: _study(minutes, directory)))


if __name__ == "__main__":
    main()
