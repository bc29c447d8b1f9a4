"""A scenario that checks load shedding: an overloaded cluster must keep answering in time.

A node that starts more requests than it can finish answers all of them too late. Its goodput, the
rate of requests that succeed within their timeout, then falls far below its capacity. The
scenario also checks that the nodes read each other's replies before they start new requests.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import trio

from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.monitors.replies import ReplyMonitor
from dynamo_py.testing.scenarios.testbed import Testbed
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.testing.spikes.measurement import slowed
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.registers import Registers

SLOWDOWN = 20.0
"""Factor for the nodes' CPU costs, so that a few hundred requests per second overload them."""
BOUNDS: dict[str, dict[str, float]] = {
    "server.clients.batches": {"BATCH_MAX": 2},
    "net.links.link": {"PART_BYTES": 256},
    "net.admission": {
        "BACKLOG_BYTES": 1024,
        "SLOW_WINDOW_MIN": 3,
        "WINDOW_MIN": 12,
        "WINDOW_AT_REST": 24,
    },
    "client.routing.pacing": {"SLOTS_MIN": 6, "SLOTS_STRAINED": 12, "UNPACED_MAX": 48},
    "runtime.loop.phases": {"PHASE_S": 0.0005},
}
"""Batches, windows, slots and backlogs are scaled down with the load, so that batches queue up.
The time limit of a phase is so short that a few connections make the read phase reach it."""
CLIENTS = 4
KEYS = 128
PUTS_SHARE = 0.25
TIMEOUT_S = 1.0
CONCURRENCY = 24
"""The number of requests in flight while the capacity is measured."""
CAPACITY_WINDOW_S = 1.5
EXCESS = (2.5, 4.0)
"""Minimum and maximum load, as a multiple of the measured capacity."""
RAMP_UP_S = 1.5
"""Goodput is measured only after the queues have had this long to fill."""
GOODPUT_WINDOW_S = 2.0
GOODPUT_SHARE_MIN = 0.5
"""Minimum goodput under overload, as a share of the measured capacity."""
OVERTAKING_BATCHES_MAX = 2
"""Maximum number of batches that a node may start while a message from another node is unread. A
message that arrives during an unfinished read phase is read only after the next begin phase. With
`BOUNDS`, that phase has time for only one batch."""


class _Goodput(NamedTuple):
    """The rates of requests that succeed within their timeout, per second."""

    requests: float
    gets: float
    """Gets are checked separately, because retried puts can hide a collapse. They run in tasks,
    which bypass the queue of batches."""


async def overload(testbed: Testbed) -> None:
    """Send slow nodes several times the load that they can serve, and check their goodput."""
    registers = testbed.add(Registers("overload", keys_count=KEYS))
    replies = ReplyMonitor(testbed.sim, batches_max=OVERTAKING_BATCHES_MAX)
    async with testbed.clients(CLIENTS) as connected:
        clients = [replace(client, timeout_s=TIMEOUT_S) for client in connected]
        # First measure what the slow nodes can serve, then offer several times as much.
        with small_bounds(BOUNDS), slowed(testbed.hosts, SLOWDOWN), replies.watching():
            capacity = await _measure_capacity(registers, clients)
            load = capacity.requests * testbed.random.uniform(*EXCESS)
            testbed.note(
                f"overload: {load:.0f} requests/s for a capacity of {capacity.requests:.0f}"
                f" ({capacity.gets:.0f} gets)"
            )
            async with trio.open_nursery() as nursery:
                end_s = testbed.sim.now + RAMP_UP_S + GOODPUT_WINDOW_S
                for client in clients:
                    nursery.start_soon(_send_at_rate, registers, client, load / CLIENTS, end_s)
                await trio.sleep(RAMP_UP_S)
                goodput = await _successes_per_s(registers, GOODPUT_WINDOW_S)
    shed = sum(node.requests.shed for node in testbed.sim.nodes.values())
    testbed.note(
        f"ended: overload: {goodput.requests:.0f} requests/s succeeded ({goodput.gets:.0f} gets),"
        f" {shed} were shed"
    )
    testbed.violations += replies.check()
    for kind, achieved, possible in zip(_Goodput._fields, goodput, capacity, strict=True):
        if achieved <= GOODPUT_SHARE_MIN * possible:
            testbed.violations.append(
                f"{registers.name}: {achieved:.0f} {kind}/s succeed in time,"
                f" although the nodes can serve {possible:.0f}"
            )


async def _measure_capacity(registers: Registers, clients: Sequence[Client]) -> _Goodput:
    """Return the goodput if clients wait for each reply."""

    async def keep_asking(client: Client) -> None:
        while True:
            await _request(registers, client)

    async with background() as nursery:
        for number in range(CONCURRENCY):
            nursery.start_soon(keep_asking, clients[number % len(clients)])
        return await _successes_per_s(registers, CAPACITY_WINDOW_S)


async def _send_at_rate(registers: Registers, client: Client, rate: float, end_s: float) -> None:
    """Start ``rate`` requests per second until ``end_s``, without waiting for their replies."""
    async with trio.open_nursery() as nursery:
        while rate and client.now() < end_s:
            nursery.start_soon(_request, registers, client)
            await trio.sleep(client.random.expovariate(rate))


async def _request(registers: Registers, client: Client) -> None:
    key = client.random.choice(registers.keys)
    if client.random.random() < PUTS_SHARE:
        await registers.put(client, key, context=None)
    else:
        await registers.get(client, key)


async def _successes_per_s(registers: Registers, window_s: float) -> _Goodput:
    """Wait for ``window_s``, and return the rates of successful requests and gets in that time."""
    # The history records only the gets that have succeeded.
    requests, gets = registers.statistics.acknowledged, len(registers.history.reads)
    await trio.sleep(window_s)
    return _Goodput(
        requests=(registers.statistics.acknowledged - requests) / window_s,
        gets=(len(registers.history.reads) - gets) / window_s,
    )
