"""`python -m bench.changes`: measures the change feed.

delay      the time from a put's acknowledgement to a reader, at a steady rate
cost       the throughput of puts and gets with a reader of everything, and without
readers    the nodes' CPU time per write with 100 readers that have caught up, and with one
stalled    the memory of a node with HTTP readers that have stopped reading
churn      a reader that keeps restarting, while nodes join, leave and restart
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from random import Random
from statistics import median, quantiles
from typing import NamedTuple

import click
import trio

from bench.clusters import ClusterSetup, nodes_cpu_s
from bench.commits import BUCKET
from bench.options import BY_PART, cluster_options, part_option, seconds_option, turns_option
from bench.peers import loadgen
from bench.turns import median_and_range, order_of_turn
from dyn_cli.bench.servers import servers_of, used
from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import until_signal, wait_until
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.connecting import connect
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.runtime.lifetimes import background, for_each
from dynamo_py.runtime.loop.event_loop import run_alone

DELAY_RATE_PER_S = 1000
PUTS_PER_WAKE_UP = 5
"""Number of puts that start together, so that the client does not sleep before each put."""
READERS = 100
READER_RATES_PER_S = (5, 100)
STALLED_KEYS = 2000
CHURN_WRITES = 100_000
CHURN_KEYS = 20_000
CHURN_WRITERS = 50
CHURN_RESUMES = 20
SETTLE_S = 300.0
"""Maximum time for membership changes, and for a reader to catch up."""


class Timing(NamedTuple):
    """The values of ``--seconds`` and ``--turns``. Each part has its own defaults for them."""

    seconds: float | None
    turns: int | None


async def _until(holds: Callable[[], bool], otherwise: str) -> None:
    async def check() -> bool:
        return holds()

    await wait_until(check, otherwise, within_s=SETTLE_S)


async def delay(cluster: DevCluster, store: Store, timing: Timing) -> str:
    """Put new keys at a steady rate, and time their arrival in the feed."""
    bucket = store.bucket("delay")
    total = round(DELAY_RATE_PER_S * (timing.seconds or 10))
    acknowledged: dict[str | bytes, float] = {}
    arrived: dict[str | bytes, float] = {}
    feed = bucket.changes("now")
    await feed.start()

    async def put(key: str) -> None:
        await bucket.put(key, bytes(100))
        acknowledged[key] = trio.current_time()

    async def read() -> None:
        while len(arrived) < total:
            change = await anext(feed)
            arrived.setdefault(change.key, trio.current_time())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        started_s = trio.current_time()
        for number in range(total):
            if number % PUTS_PER_WAKE_UP == 0:
                await trio.sleep_until(started_s + number / DELAY_RATE_PER_S)
            nursery.start_soon(put, f"k{number}")
        rate = total / (trio.current_time() - started_s)
    delays_s = [arrived[key] - at_s for key, at_s in acknowledged.items()]
    # The list starts with p1, so index 49 is p50, and index 98 is p99.
    percentiles = quantiles(delays_s, n=100)
    return f"p50 {percentiles[49]:.3f} s, p99 {percentiles[98]:.3f} s at {rate:.0f} puts/s"


async def cost(cluster: DevCluster, store: Store, timing: Timing) -> str:
    """Compare the throughput with and without a reader of the feed, in alternating turns.

    The load generator, which is written in C, keeps 64 requests in flight.
    """
    directory = cluster.directory.path
    generator = loadgen.built(directory)
    # The generator keeps each record's context in the file, so that its puts create no siblings.
    options = {"records": 10_000, "in_flight": 64, "contexts": directory / "contexts"}

    async def read() -> None:
        async for _ in store.bucket(BUCKET).changes("now"):
            pass

    async def rate(operation: str, *, readers: int, **more: object) -> float:
        async with background() as nursery:
            for _ in range(readers):
                nursery.start_soon(read)
            targets = cluster.addresses
            result = await loadgen.run(generator, "store", operation, targets, **options, **more)
        if result.failed:
            raise Failed(f"{result.failed} requests failed: {result.failure}")
        return result.operations / result.seconds

    await rate("put", readers=0, fill=1)  # Write each record once.
    lines = []
    for operation in ("put", "get"):
        ratios = []
        for turn in range(1, (timing.turns or 5) + 1):
            rates = {
                readers: await rate(operation, readers=readers, seconds=timing.seconds or 1.5)
                for readers in order_of_turn(turn, [0, 1])
            }
            ratios.append(rates[1] / rates[0])
        lines.append(f"{operation}s {median_and_range(ratios)}")
    return f"{', '.join(lines)} times the throughput without a reader"


Reader = Callable[[DevCluster, Store, Callable[[], None]], Awaitable[None]]
"""Follows the bucket ``tabs``, and calls the function at its start and for each change."""


async def _event_streams(cluster: DevCluster, store: Store, on_event: Callable[[], None]) -> None:
    """A `Reader` that follows the feed as server-sent events over HTTP."""
    address = cluster.node(1).http
    incomplete_line = b""
    request = f"GET /buckets/tabs/changes?cursor=now HTTP/1.1\r\nHost: {address}\r\n\r\n"
    async with await trio.open_tcp_stream(*split_address(address)) as stream:
        await stream.send_all(request.encode())
        async for data in stream:
            *lines, incomplete_line = (incomplete_line + data).split(b"\n")
            for line in lines:
                # The status line reports the start, and each data line a change.
                if line.startswith((b"HTTP/1.1 200", b'data: {"key"')):
                    on_event()


async def _one_store(cluster: DevCluster, store: Store, on_event: Callable[[], None]) -> None:
    """A `Reader` that shares the given client with the other readers."""
    feed = store.bucket("tabs").changes("now")
    await feed.start()
    on_event()
    async for _ in feed:
        on_event()


async def _many_stores(cluster: DevCluster, store: Store, on_event: Callable[[], None]) -> None:
    """A `Reader` that has its own client."""
    async with connect(*cluster.addresses) as own:
        await _one_store(cluster, own, on_event)


READER_KINDS: dict[str, Reader] = {
    "event streams": _event_streams,
    "one store": _one_store,
    "many stores": _many_stores,
}


class _Countdown:
    """Waits for a number of events from the readers."""

    def __init__(self, events: int) -> None:
        self.restart(events)

    def restart(self, events: int) -> None:
        self._missing = events
        self._complete = trio.Event()

    def on_event(self) -> None:
        self._missing -= 1
        if not self._missing:
            self._complete.set()

    async def wait(self) -> None:
        if self._missing > 0:
            await self._complete.wait()


async def _cpu_per_write_s(
    cluster: DevCluster, store: Store, reader: Reader, rate_per_s: int, seconds: float, readers: int
) -> float:
    """Return the CPU time of all nodes per write, while ``readers`` readers follow the feed.

    The writes come at a steady rate. The measurement lasts until each reader has received each
    write.
    """
    bucket = store.bucket("tabs")
    events = _Countdown(readers)  # Each reader reports its start as an event.

    # Makes ``total`` puts, waits until all readers have them, and returns the CPU time per put.
    async def write(nursery: trio.Nursery, total: int) -> float:
        events.restart(total * readers)
        started_s = trio.current_time()
        cpu_before_s = nodes_cpu_s(cluster)
        for number in range(total):
            await trio.sleep_until(started_s + number / rate_per_s)
            nursery.start_soon(bucket.put, f"{started_s}-{number}", b"x" * 100)
        await trio.sleep_until(started_s + total / rate_per_s)
        await events.wait()
        return (nodes_cpu_s(cluster) - cpu_before_s) / total

    with trio.fail_after(SETTLE_S):
        async with background() as nursery:
            for _ in range(readers):
                nursery.start_soon(reader, cluster, store, events.on_event)
            await events.wait()
            await write(nursery, rate_per_s // 2)  # Lets the readers catch up.
            cost_s = await write(nursery, max(1, int(rate_per_s * seconds)))
    return cost_s


async def readers(cluster: DevCluster, store: Store, timing: Timing) -> str:
    """Compare many readers of a whole bucket with one reader, in turns."""
    await cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLE_S)
    lines = [f"node CPU per write with {READERS} readers ÷ with one"]
    for kind, reader in READER_KINDS.items():
        for rate in READER_RATES_PER_S:
            measure = partial(_cpu_per_write_s, cluster, store, reader, rate, timing.seconds or 1.6)
            costs_s: dict[int, list[float]] = {0: [], 1: [], READERS: []}  # By number of readers.
            for turn in range(1, (timing.turns or 3) + 1):
                for number in order_of_turn(turn, list(costs_s)):
                    costs_s[number].append(await measure(number))
            ratios = [many / one for many, one in zip(costs_s[READERS], costs_s[1], strict=True)]
            medians = ", ".join(
                f"{median(each_s) * 1000:.1f} ms with {number}"
                for number, each_s in costs_s.items()
            )
            lines.append(f"  {kind}, {rate} puts/s: {median_and_range(ratios, 1)}; {medians}")
    return "\n".join(lines)


async def stalled(cluster: DevCluster, store: Store, timing: Timing) -> str:
    """Measure a node's extra memory for event streams that are opened and never read.

    The bucket is larger than the streams' buffers.
    """
    bucket = store.bucket("stalled")
    await bucket.overwrite_many({f"k{n}": b"x" * 10_000 for n in range(STALLED_KEYS)})

    def memory_bytes() -> int:
        usage = used(servers_of(cluster)[0].pid)
        if usage is None:
            raise Failed("the node has exited")
        return usage.rss_bytes

    before = memory_bytes()
    address = cluster.node(1).http
    request = f"GET /buckets/stalled/changes HTTP/1.1\r\nHost: {address}\r\n\r\n".encode()
    async with AsyncExitStack() as stack:
        for _ in range(READERS):
            stream = await trio.open_tcp_stream(*split_address(address))
            await stack.enter_async_context(stream)
            await stream.send_all(request)
            head = await stream.receive_some(len(b"HTTP/1.1 200"))
            if not head.endswith(b"200"):
                raise Failed(f"a stream was rejected: {head!r}")
        await trio.sleep(timing.seconds or 20)
        return f"{(memory_bytes() - before) / 1e6:.0f} MB more with {READERS} readers"


class _Follower:
    """Builds a copy of a bucket whose values only increase, and counts unwanted events."""

    def __init__(self, bucket: Bucket[int]) -> None:
        self._bucket = bucket
        self.states: dict[str | bytes, int | None] = {}
        self._highest: dict[str | bytes, int] = {}
        self.events = self.duplicates = self.resumes = 0
        self.older = 0
        """Number of events whose value was not newer than an earlier value of the key."""

    async def run(self, resumes_due: Callable[[], int]) -> None:
        """Read the feed until cancelled, and count duplicates and outdated values.

        After a change, reopen the feed at that change's cursor if it has been reopened fewer than
        ``resumes_due()`` times.
        """
        feed = self._bucket.changes()
        while True:
            change = await anext(feed)
            key = change.key
            # Values only increase, so the largest sibling is the newest. None is a deleted key.
            value = max(change.values, default=None)
            self.events += 1
            if key in self.states and self.states[key] == value:
                self.duplicates += 1
            elif value is not None:
                if value <= self._highest.get(key, -1):
                    self.older += 1
                self._highest[key] = value
            self.states[key] = value
            if self.resumes < resumes_due():
                self.resumes += 1
                feed = self._bucket.changes(change.cursor)

    def has(self, values: dict[str | bytes, int]) -> bool:
        """Return whether the copy, without its deleted keys, equals ``values``."""
        return {key: value for key, value in self.states.items() if value is not None} == values


async def _change_members(cluster: DevCluster, store: Store) -> None:
    """Add a node, kill and restart node 2, and let node 1 leave."""
    await cluster.add(is_staged=False)
    await cluster.kill(2)
    await cluster.start(2)
    await cluster.wait_for(TRANSFERS, within_s=SETTLE_S)
    await store.admin.leave(cluster.node(1).name)
    await cluster.wait_for(TRANSFERS, within_s=SETTLE_S)


async def churn(cluster: DevCluster, store: Store, timing: Timing) -> str:
    """Check that two readers get each key's last state, in order, while the members change.

    One reader runs steadily, and the other keeps resuming from its cursor. The writers continue
    until the membership changes are done, and make at least `CHURN_WRITES` writes.
    """
    bucket = store.bucket("churn", codec="json")
    steady = _Follower(bucket)
    resuming = _Follower(bucket)
    # Set once the membership changes are done.
    is_changed = trio.Event()
    numbers = count()
    done = 0

    async def write(writer: int) -> None:
        nonlocal done
        random = Random(writer)
        while done < CHURN_WRITES or not is_changed.is_set():
            # Each key has a single writer, so that its values only increase.
            key = f"k{random.randrange(writer, CHURN_KEYS, CHURN_WRITERS)}"
            if random.random() < 0.1:
                await bucket.delete(key, timeout=30)
            else:
                await bucket.overwrite(key, next(numbers), timeout=30)
            done += 1

    async def change_members() -> None:
        await _change_members(cluster, store)
        is_changed.set()

    async with background() as nursery:
        # This reader is never due to resume.
        nursery.start_soon(steady.run, lambda: 0)
        # Spread the resumptions evenly over the writes.
        nursery.start_soon(resuming.run, lambda: done * (CHURN_RESUMES + 1) // CHURN_WRITES)
        nursery.start_soon(change_members)
        await for_each(range(CHURN_WRITERS), write, at_once=CHURN_WRITERS)
        await cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLE_S)
        last = {each.key: max(each.values) async for each in bucket.scan(values=True)}
        await _until(lambda: steady.has(last) and resuming.has(last), "a last state is missing")
    if steady.older or resuming.older:
        raise Failed(f"{steady.older + resuming.older} older states followed newer states")
    return (
        f"all last states of {done} writes arrived in order; duplicates:"
        f" {steady.duplicates / steady.events:.1%} without restarts,"
        f" {resuming.duplicates / resuming.events:.1%} with {resuming.resumes}"
    )


PARTS = {part.__name__: part for part in (delay, cost, readers, stalled, churn)}


async def measure_parts(setup: ClusterSetup, parts: Sequence[str], timing: Timing) -> None:
    """Run each part on a new cluster, and print its result."""
    for name in parts:
        async with setup.started() as cluster, connect(*cluster.addresses) as store:
            click.echo(f"{name}: {await PARTS[name](cluster, store, timing)}")


@click.command()
@part_option(PARTS)
@seconds_option(None, shown_default=BY_PART)
@turns_option(None, shown_default=BY_PART)
@cluster_options
def main(
    *, setup: ClusterSetup, parts: tuple[str, ...], seconds: float | None, turns: int | None
) -> None:
    """Measure the delay, the cost and the completeness of the change feed.

    The part `churn` needs at least three nodes, and ignores --seconds and --turns.
    """
    run_alone(until_signal, partial(measure_parts, setup, parts, Timing(seconds, turns)))


if __name__ == "__main__":
    main()
