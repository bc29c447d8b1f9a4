"""Helpers for tests of the change feed on simulated clusters."""

from __future__ import annotations

import functools
from inspect import Signature, signature

import pytest
import trio

from dynamo_py.testing import Simulation
from dynamo_py.testing.small_bounds import small_bounds

NO_REPAIR = {"exchange_interval_s": 86_400}


def simulated(nodes=3, seed=1, **settings):
    """Run the test with small bounds, and pass it the simulation and a JSON bucket."""

    def decorate(test):
        async def checked(sim, **parameters):
            await test(sim, sim.store.bucket("b", codec="json"), **parameters)
            for node in sim.nodes.values():
                node._check()

        def run(**parameters):
            with small_bounds():
                sim = Simulation(seed, nodes, **{"partitions": 8} | settings)
                sim.run(lambda sim: checked(sim, **parameters))

        functools.update_wrapper(run, test)
        run.__signature__ = Signature(list(signature(test).parameters.values())[2:])
        return run

    return decorate


async def fill(bucket, count, value=0):
    values = {f"k{number}": value for number in range(count)}
    for key in values:
        await bucket.overwrite(key, value)
    return values


async def rolling_restart(sim, *numbers, wipe=False):
    for k in numbers:
        sim.crash(k)
        if wipe:
            sim.host(k).disk.wipe()
        sim.restart(k)
        await sim.wait_converged()


async def roll_back_all(sim):
    """Stop all nodes, and start them from the last copies of their disks."""
    for host in sim.hosts:
        host.crash()
        host.roll_back(host.copies[-1])
    await trio.sleep(10)
    for host in sim.hosts:
        host.start()
    await sim.wait_converged()


async def grow(sim, count):
    for _ in range(count):
        sim.add()
    await until(lambda: all(len(node.view.nodes) == len(sim.hosts) for node in sim.nodes.values()))
    await sim.wait_converged()


async def replace_nodes(sim, numbers):
    """Add a node for each of ``numbers``, which then leaves."""
    for k in numbers:
        sim.add()
        await trio.sleep(60)
        await sim.store.admin.leave(f"n{k}")
        await until(lambda k=k: k not in sim.nodes)
        await trio.sleep(30)


async def until(condition):
    for _ in range(1200):
        if condition():
            return
        await trio.sleep(0.5)
    pytest.fail("the condition did not hold within ten simulated minutes")
