"""Runs tests in a simulated cluster with several regions."""

from __future__ import annotations

import functools
import inspect

import trio

from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import LEVEL

TWO = {"eu": 3, "us": 3}


def in_regions(regions=TWO, **options):
    """Turn ``async def test(sim, eu, us, ...)`` into a test, with one store for each region."""

    def decorate(test):
        @functools.wraps(test)
        def run(**arguments):
            async def main(sim, *stores):
                if len(stores) == len(regions):
                    await test(sim, *stores, **arguments)
                    for node in sim.nodes.values():
                        node.regions._check()
                        node.home._check()
                    return None
                region = list(regions)[len(stores)]
                async with sim.client(f"app-{region}", region=region) as store:
                    return await main(sim, *stores, store)

            Simulation(regions=regions, **{"partitions": 8, **options}).run(main)

        del run.__wrapped__
        others = list(inspect.signature(test).parameters.values())[1 + len(regions) :]
        run.__signature__ = inspect.Signature(others)
        return run

    return decorate


async def eventually(condition, timeout_s=60, poll_s=0.1):
    """Wait until ``condition()``, which may be a coroutine function, is true."""
    with trio.fail_after(timeout_s):
        while True:
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await trio.sleep(poll_s)


async def caught_up(sim):
    """Wait until the nodes have converged, and none has a write that another region may lack."""
    await sim.wait_converged()
    await eventually(lambda: not any(map(lag_s, sim.nodes.values())))


async def run_at_level(sim, level):
    """Restart all nodes with the release of this protocol level."""
    if level != LEVEL:
        for number in list(sim.nodes):
            sim.crash(number)
            sim.host(number).level = level
            sim.host(number).start()
        await trio.sleep(5)
    await caught_up(sim)


def lag_s(node):
    return node.regions.metrics()["region_lag_seconds"]


def primaries_of(sim, region, key):
    view = sim.nodes[sim.numbers_in(region)[0]].view
    numbers = {node.view.me: k for k, node in sim.nodes.items()}
    return [numbers[node] for node in view.route(view.partition_of(key)).primaries]


def records_in(sim, region):
    return sum(sim.nodes[k].stats().keys for k in sim.numbers_in(region) if k in sim.nodes)


async def contents(bucket):
    return {found.key: sorted(found.values) async for found in bucket.scan(values=True)}


async def states(store):
    return {region.name: region.state for region in await store.admin.regions()}
