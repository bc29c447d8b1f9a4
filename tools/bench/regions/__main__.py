"""`python -m bench.regions`: two regions of three nodes, 40 ms apart, with values of 1,000 bytes.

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
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import median, quantiles
from tempfile import TemporaryDirectory

import click
import trio

from bench.regions.cluster import first_region
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import run_alone

VALUE = Random(1).randbytes(1000)
TURNS, TURN_S, KEYS = 21, 0.4, 500
MEMORY_DISK = "/dev/shm" if Path("/dev/shm").is_dir() else None
REST_S = 21.0
SLOW_BYTES_PER_S, SLOW_TURNS, SLOW_TURN_S, RATE_PER_S = 100_000, 5, 5.0, 1000
CATCH_UP_RATE_PER_S = 200
_numbers = count()
Samples = Sequence[float]


def _p99(samples: Samples) -> float:
    return quantiles(samples, n=100, method="inclusive")[98]


def _ratios(pairs: Sequence[Sequence[Samples]]) -> str:
    """Format the medians, over all turns, of the second sample's quantiles ÷ the first's."""
    p50, p99 = (median(of(two) / of(one) for one, two in pairs) for of in (median, _p99))
    return f"p50 {p50:.2f}, p99 {p99:.2f}"


async def _timed(work: Callable[[], Awaitable[object]]) -> float:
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
    samples = [await _timed(partial(work, store))]
    while sum(samples) < TURN_S or len(samples) < 2:
        samples.append(await _timed(partial(work, store)))
    return samples


async def _steady_puts(store: Store, rate_per_s: int, seconds: float) -> Samples:
    samples: list[float] = []

    async def put() -> None:
        samples.append(await _timed(partial(_put, store)))

    async with trio.open_nursery() as nursery:
        started_s = trio.current_time()
        for number in range(int(rate_per_s * seconds)):
            if number % 5 == 0:
                await trio.sleep_until(started_s + number / rate_per_s)
            nursery.start_soon(put)
    return samples


async def _in_turns(
    stores: Sequence[Store], measure: Callable[[Store], Awaitable[Samples]], turns: int
) -> str:
    pairs = []
    for turn in range(turns):
        found = {at: await measure(stores[at]) for at in (turn % 2, 1 - turn % 2)}
        pairs.append((found[0], found[1]))
    return _ratios(pairs)


async def latency() -> None:
    """Compare lone requests in a cluster of two regions with those in a single region.

    ``us`` keeps its data in memory, because its syncs would delay ``eu`` on a shared disk.
    """
    with TemporaryDirectory(prefix="dynamo-", dir=MEMORY_DISK) as directory:
        await _compare_latency(Path(directory))


async def _compare_latency(us_data: Path) -> None:
    async with first_region() as single, first_region() as cluster:
        cluster.data["us"] = us_data
        await cluster.add_us()
        cluster.deprioritize_us()
        stores = (single.eu, cluster.eu)
        for store in stores:
            await _load(store, range(KEYS))
        for link in ("up", "cut"):
            cluster.link.is_cut.value = link == "cut"
            for work in (_put, _get, _update, _scan):
                ratios = await _in_turns(stores, partial(_one_by_one, work), TURNS)
                click.echo(f"{work.__name__[1:]} ÷ one region, link {link}: {ratios}")


async def remote() -> None:
    """Time strong puts in ``us``, and the arrival there of ordinary puts under load."""
    async with first_region() as cluster:
        await cluster.add_us()
        async with connect(*cluster.addresses("us")) as us, background() as nursery:
            overwrite = partial(us.bucket("strong/b").overwrite, "k", VALUE)
            strong = [await _timed(overwrite) for _ in range(50)]
            click.echo(f"strong put away from the home: p50 {median(strong) * 1000:.0f} ms")

            async def arrival(key: str) -> None:
                for node in cluster.nodes_in("us"):
                    while not await us.bucket("b").get(key, node=f"n{node}"):  # noqa: ASYNC110
                        await trio.sleep(0.003)

            nursery.start_soon(_steady_puts, cluster.eu, CATCH_UP_RATE_PER_S, 3600)
            delays = []
            for number in range(200):
                await cluster.eu.bucket("b").put(f"k{number}", VALUE)
                delays.append(await _timed(partial(arrival, f"k{number}")))
            click.echo(
                f"on all remote replicas: p50 {median(delays):.3f} s, p99 {_p99(delays):.3f} s"
            )


async def traffic() -> None:
    """Count the bytes on the long link. The bytes per request exclude the traffic at rest."""
    async with first_region() as cluster:
        await cluster.add_us()
        await _load(cluster.eu, range(KEYS))
        await trio.sleep(REST_S / 2)
        total = cluster.link.total_bytes
        total.value = 0
        await trio.sleep(REST_S)
        rest_per_s = total.value / REST_S
        click.echo(f"at rest: {rest_per_s:.0f} bytes/s")
        for work in (_get, _put):
            total.value, requests, started_s = 0, 0, trio.current_time()
            while (elapsed_s := trio.current_time() - started_s) < REST_S / 2:
                requests += len(await _one_by_one(work, cluster.eu))
            each = (total.value - rest_per_s * elapsed_s) / requests
            click.echo(f"per {work.__name__[1:]}: {each:.0f} bytes")


async def slow() -> None:
    """Write ten times faster than the link can carry, in turns with a single region."""
    async with first_region() as single, first_region() as cluster:
        await cluster.add_us()
        cluster.link.bytes_per_s.value = SLOW_BYTES_PER_S
        load = partial(_steady_puts, rate_per_s=RATE_PER_S, seconds=SLOW_TURN_S)
        ratios = await _in_turns((single.eu, cluster.eu), load, SLOW_TURNS)
        more_mb = (max(cluster.memory_bytes()) - max(single.memory_bytes())) / 1e6
        click.echo(f"puts with a slow link ÷ one region: {ratios}; {more_mb:.0f} MB more per node")
        async with connect(*cluster.addresses("us")) as us:
            before = await us.bucket("new").count()
            await trio.sleep(REST_S)
            arrived = await us.bucket("new").count() - before
        click.echo(f"afterwards, {arrived / REST_S:.0f} records a second arrive")


async def catch_up(records: int) -> None:
    """Fill a region, change a tenth of the keys during a cut, and heal the cut under load."""
    async with first_region() as cluster:
        await _load(cluster.eu, range(records))
        link, took_s = cluster.link, await _timed(cluster.add_us)
        click.echo(
            f"fill: {took_s:.0f} s, {link.total_bytes.value / records / len(VALUE):.2f} copies"
        )
        link.is_cut.value, changed = True, range(0, records, 10)
        await _load(cluster.eu, changed)
        while not (await cluster.eu.admin.regions())[1].down[2:]:  # noqa: ASYNC110
            await trio.sleep(1)
        async with background() as nursery:
            nursery.start_soon(_steady_puts, cluster.eu, CATCH_UP_RATE_PER_S, 3600)
            link.is_cut.value = link.total_bytes.value = 0
            took_s = await _timed(cluster.wait_caught_up)
        values = link.total_bytes.value / len(VALUE) - took_s * CATCH_UP_RATE_PER_S
        click.echo(f"catch-up: {took_s:.0f} s, {values / len(changed):.2f} times the changed bytes")


async def _write_and_check(store: Store, name: str, seen: Counter[str]) -> None:
    """Write increasing numbers, and count the reads that miss an acknowledged write."""
    bucket, acknowledged = store.bucket(name, codec="json"), defaultdict[str, int](int)
    for number in count(1):
        key = f"k{number % KEYS}"
        try:
            found = await bucket.get(key)
            is_stale = max(found.values, default=0) < acknowledged[key]
            seen["stale" if is_stale else "degraded" if found.degraded else "fresh"] += 1
            await bucket.put(key, number, context=found.context)
            acknowledged[key] = number
        except DynamoError:
            seen["failed"] += 1
            await trio.sleep(0.1)


async def replicas() -> None:
    """Change N on five nodes. A node is killed for 3 s during the changes between 3 and 5."""
    async with first_region("--replicas", "1", nodes=5) as cluster, background() as nursery:
        await _load(cluster.eu, range(10_000))
        seen = {name: Counter[str]() for name in ("plain", "strong/b")}
        for name, counts in seen.items():
            nursery.start_soon(_write_and_check, cluster.eu, name, counts)
        for victim, target in enumerate((3, 5, 3)):
            started_s = trio.current_time()
            await cluster.eu.admin.set_replicas(target)
            if victim:
                await trio.sleep(2)
                cluster.kill(victim)
                await trio.sleep(3)
                cluster.start(victim)
            await cluster.wait_settled()
            reads = {name: dict(counts) for name, counts in seen.items()}
            click.echo(f"N = {target} after {trio.current_time() - started_s:.0f} s: {reads}")
        if (
            any(c["stale"] for c in seen.values())
            or await cluster.eu.bucket("loaded").count() < 10_000
        ):
            raise Failed("a read was stale, or a key is missing")


PARTS = ("latency", "remote", "traffic", "slow", "catch-up", "replicas")


@click.command()
@click.option("--part", "parts", type=click.Choice(PARTS), multiple=True, help="Default: all.")
@click.option("--records", default=1_000_000, help="Number of keys for catch-up.")
def main(parts: tuple[str, ...], records: int) -> None:
    """Measure the latency, the traffic and the recovery of two regions."""
    functions = (latency, remote, traffic, slow, partial(catch_up, records), replicas)
    for name in parts or PARTS:
        run_alone(until_signal, functions[PARTS.index(name)])


if __name__ == "__main__":
    main()
