"""Measures how a cluster of slow nodes gets through a spike of one kind of request.

1. Slow down the nodes, and measure the *capacity*: the rate that `WAITING_CALLERS` reach.
2. Offer a multiple of the capacity in an open loop. A *light client* uses other keys meanwhile.
3. Offer an ordinary load, and count its failures from `RECOVERY_S` after the spike.

The clients are the real ones, with their retries. Their work takes no time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from unittest.mock import patch

import msgspec
import trio

from dynamo_py.config import HttpConfig
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.spikes.calls import KINDS, VALUE, SpikeCaller
from dynamo_py.testing.spikes.http_client import HttpClient
from dynamo_py.testing.spikes.load import SimulatedLoad

PARTITIONS = 16
HTTP_PORT = 7702
WAITING_CALLERS = 32
WARM_UP_S = 0.5
CAPACITY_S = 3.0
ORDINARY_FACTOR = 0.5
"""The load after the spike, as a share of the capacity."""
RECOVERY_S = 6.0
LATE_S = 4.0
"""The time for which failures are counted after `RECOVERY_S`."""
REPAIR_S = 15.0
"""The time in which hints reach the primaries, so that a read sees each acknowledged write."""
LIGHT_RATE = 4.0
GOODPUT_MIN = 0.7
UNKNOWN_SHARE_MAX = 0.05
LATE_SHARE_MAX = 0.01
LIGHT_SHARE_MAX = 0.001


class Spike(msgspec.Struct, frozen=True):
    """The description of one spike."""

    kind: str
    factor: float = 10.0
    """The offered load, as a multiple of the capacity."""
    duration_s: float = 10.0
    clients: int = 1
    slowdown: float | None = None
    """Replaces the default of the kind."""
    kills: bool = False
    """Whether a node is killed after a third of the spike, and restarted after two thirds."""

    def __str__(self) -> str:
        text = f"{self.kind} at {self.factor:g} times the capacity, clients: {self.clients}"
        return f"{text}, with a kill" if self.kills else text


class SpikeResult(msgspec.Struct, frozen=True):
    """The figures of one spike."""

    spike: Spike
    capacity: float
    goodput: float
    """The rate of successes in the second half of the spike, as a share of the capacity."""
    unknown_share: float
    """The share of the spike's calls that have ended with an unknown outcome."""
    slowest_s: float
    errors: dict[str, int]
    late_calls: int
    late_failures: int
    light_calls: int
    light_failures: int
    light_slowest_s: float
    miscount: int
    """The number of calls that were applied too often or, if it is negative, were lost."""

    def lasting_harm(self) -> Iterator[str]:
        """Yield the ways in which the cluster has not recovered."""
        if self.miscount:
            yield f"the counted total is wrong by {self.miscount:+}"
        if self.late_failures >= LATE_SHARE_MAX * self.late_calls:
            failed = f"{self.late_failures} of {self.late_calls} calls failed"
            yield f"{failed} from {RECOVERY_S:g} s after the spike"

    def shortfalls(self) -> Iterator[str]:
        """Yield each missed requirement. After a kill, the cluster must only recover."""
        yield from self.lasting_harm()
        if self.spike.kills:
            return
        if self.goodput < GOODPUT_MIN * min(1.0, self.spike.factor):
            yield f"goodput was {self.goodput:.0%} of the capacity"
        if self.unknown_share >= UNKNOWN_SHARE_MAX:
            yield f"{self.unknown_share:.0%} of the calls had an unknown outcome"
        if self.light_failures > LIGHT_SHARE_MAX * self.light_calls:
            yield f"{self.light_failures} of {self.light_calls} calls of a light client failed"

    def __str__(self) -> str:
        return (
            f"{self.spike.kind}: capacity {self.capacity:.0f}/s, goodput {self.goodput:.0%},"
            f" unknown {self.unknown_share:.1%}, slowest {self.slowest_s:.1f} s,"
            f" late failures {self.late_failures}/{self.late_calls},"
            f" light failures {self.light_failures}/{self.light_calls}"
            f" (slowest {self.light_slowest_s:.2f} s)"
        )


def run_spike(spike: Spike, *, seed: int = 1, nodes: int = 3) -> SpikeResult:
    """Measure ``spike`` on a new cluster."""
    return run_with_http(lambda sim: measure(sim, spike), seed=seed, nodes=nodes)


def run_with_http[T](main: Callable[[Simulation], Awaitable[T]], *, seed: int, nodes: int) -> T:
    """Run ``main`` on a simulated cluster whose nodes also serve HTTP."""

    async def start_hosts(sim: Simulation) -> None:
        for host in sim.hosts:
            address = f"{host.machine}:{HTTP_PORT}"
            host.config = msgspec.structs.replace(host.config, http_listen=address)
            host.start()

    async def run_inline(function: Callable[[str], object], argument: str) -> None:
        await trio.lowlevel.checkpoint()
        function(argument)

    sim = Simulation(seed, nodes, partitions=PARTITIONS, http=HttpConfig(writable=True))
    sim.start_hosts = start_hosts
    # A node imports its HTTP modules in a thread, for which virtual time would not wait.
    with patch.object(trio.to_thread, "run_sync", run_inline):
        return sim.run(main)


async def measure(sim: Simulation, spike: Spike) -> SpikeResult:
    """Measure ``spike`` on a healthy cluster, in the steps that this module's docstring lists."""
    kind, generator = KINDS[spike.kind], sim.streams.named("spike")
    await kind.prepare(sim.store)
    async with callers_of(sim, spike.clients + 1) as callers:
        light = SimulatedLoad(_light_call, callers[:1], generator)
        load = SimulatedLoad(kind.call, callers[1:], generator)
        with slowed(sim.hosts, spike.slowdown or kind.slowdown):
            await load.closed_loop(spike.clients, WARM_UP_S)
            capacity = await load.closed_loop(WAITING_CALLERS, CAPACITY_S)
            began_s = sim.now
            async with trio.open_nursery() as calls:
                calls.start_soon(light.open_loop, calls, LIGHT_RATE, spike.duration_s)
                if spike.kills:
                    calls.start_soon(_kill, generator.choice(sim.hosts), spike.duration_s / 3)
                await load.open_loop(calls, spike.factor * capacity, spike.duration_s)
                await load.open_loop(calls, ORDINARY_FACTOR * capacity, RECOVERY_S + LATE_S)
    miscount = 0
    if kind.count_applied is not None:
        await trio.sleep(REPAIR_S)
        miscount = load.miscount(await kind.count_applied(sim.store))
    ended_s = began_s + spike.duration_s
    during, late = load.begun(began_s, ended_s), load.begun(ended_s + RECOVERY_S)
    return SpikeResult(
        spike,
        capacity,
        goodput=load.successes_per_s((began_s + ended_s) / 2, ended_s) / (capacity or 1),
        unknown_share=sum(each.is_unknown for each in during) / (len(during) or 1),
        slowest_s=max((each.ended_s - each.began_s for each in during), default=0.0),
        errors=dict(Counter(each.error for each in load.ended if each.error)),
        late_calls=len(late),
        late_failures=sum(bool(each.error) for each in late),
        light_calls=len(light.ended),
        light_failures=sum(bool(each.error) for each in light.ended),
        light_slowest_s=max((each.ended_s - each.began_s for each in light.ended), default=0.0),
        miscount=miscount,
    )


@asynccontextmanager
async def callers_of(sim: Simulation, count: int) -> AsyncIterator[list[SpikeCaller]]:
    """Connect ``count`` callers, each on its own host."""
    addresses = [f"{host.machine}:{HTTP_PORT}" for host in sim.hosts]
    async with AsyncExitStack() as stack:
        callers = []
        for number in range(count):
            store = await stack.enter_async_context(sim.client(f"caller{number}"))
            http = HttpClient(sim.network.transport(f"proxy{number}"), addresses)
            callers.append(SpikeCaller(store, http))
        yield callers


@contextmanager
def slowed(hosts: Sequence[Host], slowdown: float) -> Iterator[None]:
    """Slow down the processors of ``hosts`` while the body runs."""
    processors = [host.processor for host in hosts]
    for processor in processors:
        processor.slowdowns.append(slowdown)
    try:
        yield
    finally:
        for processor in processors:
            processor.slowdowns.remove(slowdown)


async def _light_call(caller: SpikeCaller, number: int) -> None:
    bucket, key = caller.store.bucket("light"), str(number // 2)
    if number % 2:
        await bucket.get(key)
    else:
        await bucket.put(key, VALUE)


async def _kill(host: Host, third_s: float) -> None:
    await trio.sleep(third_s)
    host.crash()
    await trio.sleep(third_s)
    host.start()
