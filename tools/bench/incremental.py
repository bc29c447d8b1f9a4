"""`python -m bench.incremental`: measures incremental backups and consistent cuts.

Each part starts its own cluster of three nodes:

    increment   the size and duration of an increment after 1 % of the keys have changed and a node
                has joined, compared with the full backup
    pairs       whether any backup has the second key of a pair ahead of the first, although writers
                always write the first key first; a node is killed during one of the backups
    latency     the p99 latency of puts with and without a cut being held, in turns
"""

from __future__ import annotations

import random
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
import trio

import dynamo_py
from bench.backups import SAMPLE, SETTLED_S, run, until_idle
from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.records import key_of
from dyn_cli.bench.servers import servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.bulk_options import WAIT_S
from dynamo_py.backup.chains.chain import Chain, read_chain
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.cuts import held_cut
from dynamo_py.backup.format import bytes_of
from dynamo_py.backup.places import Folder
from dynamo_py.errors import DynamoError

PARTS = ("increment", "pairs", "latency")
CHANGED_SHARE = 0.01
PAIRS, WRITERS = 96, 16
CHAIN_LINKS = 2
"""Number of backups per chain in the part `pairs`, so that every second backup is an increment."""


async def command_s(cluster: DevCluster, *arguments: str) -> float:
    """Run a `dyn-cli` command, and return its duration, including its startup."""
    return (await trio.to_thread.run_sync(run, arguments, cluster, ())).seconds


async def load(cluster: DevCluster, plan: LoadPlan) -> None:
    """Write the records of ``plan``, and wait until the nodes are idle."""
    sizes = (f"--records={plan.records}", f"--value-bytes={plan.value_bytes}")
    await command_s(cluster, "bench", "load", *sizes)
    await until_idle(cluster)


def size_bytes(folder: Path) -> int:
    """Return the total size of the files below ``folder``."""
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


async def measure_increment(cluster: DevCluster, plan: LoadPlan, folder: Path) -> None:
    """Compare an increment with the full backup, and verify the chain against the cluster."""
    await load(cluster, plan)
    full_s = await command_s(cluster, "backup", str(folder))
    full_bytes, generator = size_bytes(folder), random.Random(plan.seed)
    changed = generator.sample(range(plan.records), int(plan.records * CHANGED_SHARE))
    async with dynamo_py.connect(*cluster.addresses) as store:
        # Take the new values from other records, so that they compress like those in the backup.
        bucket = store.bucket(plan.bucket_name)
        for number in changed:
            other = await bucket.get(key_of((number + 1) % plan.records))
            await bucket.overwrite(key_of(number), other.values[0])
    await cluster.add(is_staged=False)
    await cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLED_S)
    await until_idle(cluster)
    added_s = await command_s(cluster, "backup", str(folder), "--incremental")
    added_bytes = size_bytes(folder) - full_bytes
    keys = sum(read_chain(Folder(folder)).last.manifest.keys.values())
    click.echo(f"full      {plan.records:9} keys {full_bytes:11} bytes {full_s:6.2f} s")
    click.echo(f"increment {keys:9} keys {added_bytes:11} bytes {added_s:6.2f} s")
    click.echo(f"{added_bytes / full_bytes:.1%} of the bytes, {added_s / full_s:.1%} of the time")
    verify_s = await command_s(cluster, "restore", str(folder), "--verify")
    click.echo(f"the chain matches the cluster, verified in {verify_s:.1f} s")


async def write_pairs(store: dynamo_py.Store, pairs: range, outcomes: Counter[str]) -> None:
    """Write increasing numbers, to the second key only after the first was acknowledged."""
    for number in count(1):
        for pair in pairs:
            try:
                for name in ("first", "second"):
                    await store.bucket(name).overwrite(str(pair), b"%d" % number)
                    outcomes["written"] += 1
            except DynamoError:
                outcomes["failed"] += 1


def leads_in(chain: Chain) -> list[int]:
    """Return how far the second key is ahead of the first, for each second key in a chain."""
    numbers: dict[str, Counter[bytes]] = {"first": Counter(), "second": Counter()}
    with closing(MergedChain(chain)) as merged:
        for link, file in merged.files:
            for row in merged.rows(link, file):
                highest = max(int(bytes_of(each.value)) for each in row.values)
                numbers[row.bucket][bytes_of(row.key)] = highest
    return [number - numbers["first"][key] for key, number in numbers["second"].items()]


async def kill_during(cluster: DevCluster, folder: Path) -> None:
    """Kill a node as soon as a backup has added a file to ``folder``."""
    before = Folder(folder).names()
    while Folder(folder).names() == before:  # noqa: ASYNC110 - another process writes the file
        await trio.sleep(0.05)
    await cluster.kill(3)


async def measure_pairs(cluster: DevCluster, backups: int, parent: Path) -> None:
    """Take backups while pairs are written, and count the pairs that are in the wrong order."""
    outcomes: Counter[str] = Counter()
    chains, started_s = [], time.monotonic()
    async with dynamo_py.connect(*cluster.addresses) as store, trio.open_nursery() as nursery:
        for writer in range(WRITERS):
            nursery.start_soon(write_pairs, store, range(writer, PAIRS, WRITERS), outcomes)
        for number in range(backups):
            folder = parent / str(number // CHAIN_LINKS)
            if number == backups // 2:
                nursery.start_soon(kill_during, cluster, folder)
            await command_s(cluster, "backup", str(folder), "--incremental")
            chains.append(read_chain(Folder(folder)))
        nursery.cancel_scope.cancel()
    rate_per_s = outcomes["written"] / (time.monotonic() - started_s)
    leads = [lead for chain in chains for lead in leads_in(chain)]
    cuts = sum(bool(chain.last.manifest.cut) for chain in chains)
    click.echo(f"{rate_per_s:.0f} writes per second, {outcomes['failed']} failed")
    click.echo(f"{cuts} of {backups} backups are cuts")
    click.echo(f"the second key is ahead in {sum(n > 0 for n in leads)} of {len(leads)} pairs")


async def measure_latency(cluster: DevCluster, plan: LoadPlan, turns: int) -> None:
    """Measure puts alternately without and with a cut, and print the median ratio of their p99."""

    async def p99_ms(turn: int) -> float:
        asked = replace(plan, turn=turn, seed=turn)
        row = await measure(asked, cluster.addresses, servers_of(cluster))
        return row.latency.percentiles_ms["99"]

    await load(cluster, plan)
    ratios = []
    async with dynamo_py.connect(*cluster.addresses) as store:
        for turn in range(1, turns + 1):
            alone_ms = await p99_ms(turn)
            async with held_cut(store.low_level.requests, [b""], wait_s=WAIT_S) as cut:
                if not cut.id:
                    raise click.ClickException(f"no cut could be taken: {cut.problem}")
                held_ms = await p99_ms(turn)
            await until_idle(cluster)
            click.echo(f"p99 {alone_ms:.2f} ms alone, {held_ms:.2f} ms with a cut")
            ratios.append(held_ms / alone_ms)
    click.echo(f"the p99 latency of puts is {median(ratios):.2f} times as high while a cut is held")


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--records", default=100_000, show_default=True)
@click.option("--value-bytes", default=100, show_default=True)
@click.option("--backups", default=20, show_default=True, help="Backups in the part `pairs`.")
@click.option("--turns", default=5, show_default=True, help="Turns in the part `latency`.")
@click.option("--seconds", default=5.0, show_default=True, help="Duration of each measurement.")
@click.option("--rate", default=1000.0, show_default=True, help="Puts per second in a turn.")
@click.option("--first-port", type=int, help="The lowest port to use.")
def main(
    parts: tuple[str, ...],
    records: int,
    value_bytes: int,
    backups: int,
    turns: int,
    seconds: float,
    rate: float,
    first_port: int | None,
) -> None:
    """Measure incremental backups and consistent cuts. Without arguments, run all parts."""
    plan = LoadPlan(
        workload=WORKLOADS["put"],
        records=records,
        # A cut costs most at a key's first write, so most puts should go to a fresh key.
        sample=min(records, max(SAMPLE, int(4 * rate * seconds))),
        value_bytes=value_bytes,
        rate_per_s=rate,
        seconds=seconds,
    )

    async def run_parts() -> None:
        for part in parts or PARTS:
            with TemporaryDirectory(prefix="backup-") as directory:
                async with temporary_cluster(first_port=first_port) as cluster:
                    if part == "increment":
                        await measure_increment(cluster, plan, Path(directory))
                    elif part == "pairs":
                        await measure_pairs(cluster, backups, Path(directory))
                    else:
                        await measure_latency(cluster, plan, turns)

    trio.run(until_signal, run_parts)


if __name__ == "__main__":
    main()
