"""Simulated processes read through the production phases, and slow ones spend virtual time."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from dynamo_py.runtime.lifetimes import background, for_each
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.network import WINDOW_BYTES, LinkDelay, Network
from dynamo_py.testing.machines.processor import COSTS_S, Processor
from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.machines.virtual_time import run_in_virtual_time

LATENCY_S = 0.001


async def round_trips(slowdown: float) -> tuple[list[int], list[float]]:
    """Send three requests together. Return the iterations that read them, and the latencies."""
    latency = LinkDelay(base_s=LATENCY_S, jitter_s=0, spike_share=0)
    network = Network(random.Random(1), TraceHash(trio.current_time), latency=latency)
    processor = Processor()
    processor.slowdowns.append(slowdown)
    client, server = network.transport("c"), network.transport("n", processor)
    listening = await server.listen("n:1")
    pairs = [(await client.connect("n:1"), await listening.accept()) for _ in range(3)]
    iterations, latencies_s = [], []

    def take(connection, data: bytes) -> None:
        iterations.append(server.phases().iteration)
        reply = partial(connection.send_later, partial(connection.send_now, data))
        assert server.phases().begin_later(reply)

    async def ask(connection) -> None:
        began_s = trio.current_time()
        await connection.send_all(b"x")
        await connection.receive_some(1)
        latencies_s.append(trio.current_time() - began_s)

    async with background() as nursery:
        for _, accepted in pairs:
            nursery.start_soon(accepted.receive_each, partial(take, accepted), 100)
        await for_each([ours for ours, _ in pairs], ask, at_once=3)
    return iterations, latencies_s


def test_simultaneous_arrivals_are_read_in_one_iteration_and_take_no_time():
    iterations, latencies_s = run_in_virtual_time(lambda _: round_trips(0.0), seed=1)
    assert iterations == [1, 1, 1]
    assert latencies_s == pytest.approx([2 * LATENCY_S] * 3, abs=0.0003)


def test_a_slow_process_sends_each_reply_after_the_work_before_it():
    _, latencies_s = run_in_virtual_time(lambda _: round_trips(200.0), seed=1)
    call_s = 200 * COSTS_S["socket call"]
    assert latencies_s == pytest.approx([2 * LATENCY_S + n * call_s for n in (4, 5, 6)], abs=0.001)


def in_a_cluster(main: Callable[[Simulation], Awaitable[None]]) -> None:
    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_a_simulation_sheds_no_load_by_default():
    async def main(sim: Simulation) -> None:
        get = partial(sim.store.bucket("b").get, timeout=0.1)
        await for_each([f"key {number}" for number in range(500)], get, at_once=500)
        assert [node.requests.shed for node in sim.nodes.values()] == [0, 0, 0]

    in_a_cluster(main)


def test_a_value_larger_than_the_window_is_sent_without_a_stall():
    async def main(sim: Simulation) -> None:
        began_s = sim.now
        await sim.store.bucket("b").put("key", bytes(2 * WINDOW_BYTES))
        assert sim.now - began_s < 0.05

    in_a_cluster(main)
