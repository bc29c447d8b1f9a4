"""`make bench-regions`: two regions of three nodes, 40 ms apart, with values of 1,000 bytes.

latency    ordinary requests, in turns with a single region, with the link up and cut
remote     a strong put away from the home, and the time until the other region has a put
traffic    the bytes on the long link at rest, per put and per get
slow       local latency and memory with a link of 100 KB/s
catch-up   filling a region, and catching up on a tenth of the keys under load
replicas   N from 1 to 3, to 5 and back, under load and with a node killed
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import median, quantiles
from tempfile import TemporaryDirectory

import click
import trio

from bench.options import first_port_option, part_option, records_option
from bench.regions.cluster import TwoRegions, first_region
from bench.turns import order_of_turn
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import run_alone

VALUE = Random(1).randbytes(1000)
KEYS = 500
TURNS, TURN_S = 21, 0.4
MEMORY_DISK = "/dev/shm" if Path("/dev/shm").is_dir() else None
REST_S = 21.0
SLOW_BYTES_PER_S = 100_000
SLOW_TURNS, SLOW_TURN_S = 5, 5.0
SLOW_RATE_PER_S = 1000
CATCH_UP_RATE_PER_S = 200
_numbers = count()
Samples = Sequence[float]
Start = Callable[..., AbstractAsyncContextManager[TwoRegions]]
"""`first_region`, with the ports that the command line has chosen."""


def _p99(samples: Samples) -> float:
    return quantiles(samples, n=100, method="inclusive")[98]


async def _timed(work: Callable[[], Awaitable[object]]) -> float:
    """Return the duration of ``work``. Raises `Failed` if its result is marked as degraded."""
    started_s = trio.current_time()
    if getattr(await work(), "degraded", False):
        raise Failed("a request was degraded")
    return trio.current_time() - started_s


async def _load(store: Store, numbers: range) -> None:
    for first in range(0, len(numbers), 10_000):
        values = {f"k{number}": VALUE for number in numbers[first : first + 10_000]}
        await store.bucket("loaded").overwrite_many(values, timeout=60)


async def _put(store: Store) -> object:
    return await store.bucket("new").put(f"k{next(_numbers)}", VALUE)


async def _get(store: Store) -> object:
    return await store.bucket("loaded").get(f"k{next(_numbers) % KEYS}")


async def _update(store: Store) -> object:
    key = f"k{next(_numbers) % KEYS}"
    return await store.bucket("loaded").update(key, lambda old: (old or VALUE)[::-1])


async def _scan(store: Store) -> object:
    return [each async for each in store.bucket("loaded").scan(values=True)]


async def _one_by_one(work: Callable[[Store], Awaitable[object]], store: Store) -> Samples:
    """Repeat ``work`` for `TURN_S`, and return its latencies. `_p99` needs at least two."""
    samples = [await _timed(partial(work, store))]
    while sum(samples) < TURN_S or len(samples) < 2:
        samples.append(await _timed(partial(work, store)))
    return samples


async def _steady_puts(store: Store, rate_per_s: int, seconds: float) -> Samples:
    """Start puts at a fixed rate, without waiting for their replies. Return their latencies."""
    samples: list[float] = []

    async def put() -> None:
        samples.append(await _timed(partial(_put, store)))

    async with trio.open_nursery() as nursery:
        started_s = trio.current_time()
        for number in range(int(rate_per_s * seconds)):
            # Start five puts at a time, so that the client does not sleep before each put.
            if number % 5 == 0:
                await trio.sleep_until(started_s + number / rate_per_s)
            nursery.start_soon(put)
    return samples


async def _in_turns(
    single: Store, with_remote: Store, measure: Callable[[Store], Awaitable[Samples]], turns: int
) -> str:
    """Format the median ratios of the latency with a remote region to the latency without one."""
    p50_ratios, p99_ratios = [], []
    for turn in range(1, turns + 1):
        samples = {}
        for store in order_of_turn(turn, [single, with_remote]):
            samples[store] = await measure(store)
        p50_ratios.append(median(samples[with_remote]) / median(samples[single]))
        p99_ratios.append(_p99(samples[with_remote]) / _p99(samples[single]))
    return f"p50 {median(p50_ratios):.2f}, p99 {median(p99_ratios):.2f}"


async def latency(start: Start) -> None:
    """Compare lone requests in a cluster of two regions with those in a single region.

    ``us`` keeps its data in memory, because its syncs would delay ``eu`` on a shared disk.
    """
    with TemporaryDirectory(prefix="dynamo-", dir=MEMORY_DISK) as directory:
        await _compare_latency(start, Path(directory))


async def _compare_latency(start: Start, us_data: Path) -> None:
    """Time each operation in ``eu`` with and without a second region, and print the ratios.

    ``single`` has only ``eu``. ``cluster`` also has ``us``, which keeps its data in ``us_data``.
    """
    async with start() as single, start() as cluster:
        cluster.data["us"] = us_data
        await cluster.add_us()
        cluster.deprioritize_us()
        for store in (single.eu, cluster.eu):
            await _load(store, range(KEYS))
        for link in ("up", "cut"):
            cluster.link.is_cut.value = link == "cut"
            for work in (_put, _get, _update, _scan):
                ratios = await _in_turns(single.eu, cluster.eu, partial(_one_by_one, work), TURNS)
                click.echo(f"{work.__name__[1:]} ÷ one region, link {link}: {ratios}")


async def remote(start: Start) -> None:
    """Time strong puts from ``us``, and how long ordinary puts in ``eu`` take to reach ``us``.

    ``eu`` is the home region, which carries out all requests for strong buckets.
    """
    async with start() as cluster:
        await cluster.add_us()
        async with connect(*cluster.addresses("us")) as us, background() as nursery:
            overwrite = partial(us.bucket("strong/b").overwrite, "k", VALUE)
            strong = [await _timed(overwrite) for _ in range(50)]
            click.echo(f"strong put away from the home: p50 {median(strong) * 1000:.0f} ms")

            # Polls each node of ``us`` until its own replica has the key.
            async def arrival(key: str) -> None:
                for node in cluster.nodes_in("us"):
                    while not await us.bucket("b").get(key, node=f"n{node}"):  # noqa: ASYNC110
                        await trio.sleep(0.003)

            # The background load is cancelled at the end of the block, long before its hour ends.
            nursery.start_soon(_steady_puts, cluster.eu, CATCH_UP_RATE_PER_S, 3600)
            delays = []
            for number in range(200):
                await cluster.eu.bucket("b").put(f"k{number}", VALUE)
                delays.append(await _timed(partial(arrival, f"k{number}")))
            click.echo(
                f"on all remote replicas: p50 {median(delays):.3f} s, p99 {_p99(delays):.3f} s"
            )


async def traffic(start: Start) -> None:
    """Count the bytes on the long link. The bytes per request exclude the traffic at rest."""
    async with start() as cluster:
        await cluster.add_us()
        await _load(cluster.eu, range(KEYS))
        await trio.sleep(REST_S / 2)  # Keep the traffic of these writes out of the measurement.
        total = cluster.link.total_bytes
        total.value = 0
        await trio.sleep(REST_S)
        rest_per_s = total.value / REST_S
        click.echo(f"at rest: {rest_per_s:.0f} bytes/s")
        for work in (_get, _put):
            total.value = 0
            requests = 0
            started_s = trio.current_time()
            while (elapsed_s := trio.current_time() - started_s) < REST_S / 2:
                requests += len(await _one_by_one(work, cluster.eu))
            each = (total.value - rest_per_s * elapsed_s) / requests
            click.echo(f"per {work.__name__[1:]}: {each:.0f} bytes")


async def slow(start: Start) -> None:
    """Write ten times faster than the link can carry, in turns with a single region."""
    async with start() as single, start() as cluster:
        await cluster.add_us()
        cluster.link.bytes_per_s.value = SLOW_BYTES_PER_S
        load = partial(_steady_puts, rate_per_s=SLOW_RATE_PER_S, seconds=SLOW_TURN_S)
        ratios = await _in_turns(single.eu, cluster.eu, load, SLOW_TURNS)
        more_mb = (max(cluster.memory_bytes()) - max(single.memory_bytes())) / 1e6
        click.echo(f"puts with a slow link ÷ one region: {ratios}; {more_mb:.0f} MB more per node")
        async with connect(*cluster.addresses("us")) as us:
            # The puts have ended, so any further records come from the backlog of the slow link.
            before = await us.bucket("new").count()
            await trio.sleep(REST_S)
            arrived = await us.bucket("new").count() - before
        click.echo(f"afterwards, {arrived / REST_S:.0f} records a second arrive")


async def catch_up(start: Start, records: int) -> None:
    """Fill a region, change a tenth of the keys during a cut, and heal the cut under load."""
    async with start() as cluster:
        await _load(cluster.eu, range(records))
        link = cluster.link
        took_s = await _timed(cluster.add_us)
        sent_per_record = link.total_bytes.value / records / len(VALUE)
        click.echo(f"fill: {took_s:.0f} s, {sent_per_record:.2f} times the stored bytes")

        link.is_cut.value = True
        changed = range(0, records, 10)
        await _load(cluster.eu, changed)
        while not await _is_us_down(cluster):  # noqa: ASYNC110
            await trio.sleep(1)
        async with background() as nursery:
            # The background load is cancelled at the end of the block, long before its hour ends.
            nursery.start_soon(_steady_puts, cluster.eu, CATCH_UP_RATE_PER_S, 3600)
            link.total_bytes.value = 0
            link.is_cut.value = False
            took_s = await _timed(cluster.wait_caught_up)
        # Express the traffic as a number of values. Subtract the new puts, which also cross the
        # link but are not part of the backlog.
        values = link.total_bytes.value / len(VALUE) - took_s * CATCH_UP_RATE_PER_S
        click.echo(f"catch-up: {took_s:.0f} s, {values / len(changed):.2f} times the changed bytes")


async def _is_us_down(cluster: TwoRegions) -> bool:
    """Return whether ``eu`` has marked all nodes of ``us`` as down."""
    _, us = await cluster.eu.admin.regions()
    return len(us.down) == len(cluster.nodes_in("us"))


async def _write_and_check(store: Store, name: str, seen: Counter[str]) -> None:
    """Read and write increasing numbers in the bucket ``name``, until cancelled.

    ``seen`` counts each read as "stale" if it misses an acknowledged write, and otherwise as
    "degraded" or "fresh". A get or put that raises an error counts as "failed".
    """
    bucket = store.bucket(name, codec="json")
    acknowledged: defaultdict[str, int] = defaultdict(int)
    for number in count(1):
        key = f"k{number % KEYS}"
        try:
            found = await bucket.get(key)
            if max(found.values, default=0) < acknowledged[key]:
                seen["stale"] += 1
            else:
                seen["degraded" if found.degraded else "fresh"] += 1
            await bucket.put(key, number, context=found.context)
            acknowledged[key] = number
        except DynamoError:
            seen["failed"] += 1
            await trio.sleep(0.1)


async def replicas(start: Start) -> None:
    """Change N on five nodes. A node is killed for 3 s during the changes between 3 and 5."""
    async with start("--replicas", "1", nodes=5) as cluster, background() as nursery:
        await _load(cluster.eu, range(10_000))
        seen = {name: Counter[str]() for name in ("plain", "strong/b")}
        for name, counts in seen.items():
            nursery.start_soon(_write_and_check, cluster.eu, name, counts)
        # Each step has the new N, and the number of the node to kill during the change, if any.
        for target, victim in ((3, None), (5, 1), (3, 2)):
            started_s = trio.current_time()
            await cluster.eu.admin.set_replicas(target)
            if victim is not None:
                await trio.sleep(2)
                cluster.kill(victim)
                await trio.sleep(3)
                cluster.start(victim)
            await cluster.wait_settled()
            reads = {name: dict(counts) for name, counts in seen.items()}
            click.echo(f"N = {target} after {trio.current_time() - started_s:.0f} s: {reads}")
        if any(counts["stale"] for counts in seen.values()):
            raise Failed("a read was stale")
        if await cluster.eu.bucket("loaded").count() < 10_000:
            raise Failed("a key is missing")


@click.command()
@part_option(["latency", "remote", "traffic", "slow", "catch-up", "replicas"])
@records_option(1_000_000)
@first_port_option
def main(*, parts: tuple[str, ...], records: int, first_port: int | None) -> None:
    """Measure the latency, the traffic and the recovery of two regions.

    --records applies to the part `catch-up`.
    """
    functions: dict[str, Callable[[Start], Awaitable[None]]] = {
        "latency": latency,
        "remote": remote,
        "traffic": traffic,
        "slow": slow,
        "catch-up": partial(catch_up, records=records),
        "replicas": replicas,
    }
    start = partial(first_region, first_port=first_port)
    for part in parts:
        run_alone(until_signal, partial(functions[part], start))


if __name__ == "__main__":
    main()
