"""Connections that go silent: after a cut of the network, and when a firewall forgets them."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import SILENCE_STEP_S, SUSPECT_AFTER_S
from dynamo_py.testing.faults import KINDS, FaultInjector
from dynamo_py.testing.simulation import USER, Simulation

pytestmark = pytest.mark.slow

BACK_S = 2.0
"""How long after a cut has healed all must work together again."""


async def use(sim: Simulation, ended: list[tuple[float, float, str]]) -> None:
    """Put and get for ever; note when each operation ended, how long it took, and its error."""
    bucket = sim.store.bucket("b")
    while True:
        for key in map(str, range(20)):
            began_s, reason = sim.now, ""
            try:
                await bucket.put(key, b"v", context=await bucket.get(key))
            except DynamoError as error:
                reason = error.message
            ended.append((sim.now, sim.now - began_s, reason))
            await trio.sleep(0.2)


@pytest.mark.parametrize(("lonely", "cut_s"), [("n3", 1.5), ("n3", 60.0), (USER, 17.0)])
def test_nodes_and_clients_work_together_soon_after_a_cut_has_healed(lonely, cut_s):
    async def main(sim: Simulation) -> None:
        ended: list[tuple[float, float, str]] = []
        others = [name for name in ("n1", "n2", "n3", USER) if name != lonely]
        pairs = [pair for other in others for pair in ((lonely, other), (other, lonely))]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(use, sim, ended)
            await trio.sleep(1)
            heal = sim.network.block(pairs)
            await trio.sleep(cut_s)
            heal()
            healed_s = sim.now
            with trio.move_on_after(60):
                await sim.wait_converged()
            converged_s = sim.now - healed_s
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
        slow_s = [at_s - healed_s for at_s, took_s, reason in ended if reason or took_s > 0.4]
        assert converged_s < BACK_S
        assert max(slow_s, default=0.0) < BACK_S

    Simulation(seed=1, nodes=3).run(main)


def test_a_client_whose_connections_a_firewall_has_forgotten_gets_its_value_at_the_first_try():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        await bucket.put("k", b"v")
        await trio.sleep(60)
        for k in (1, 2, 3):
            sim.network.forget_connections(USER, sim.host(k).name)
        began_s = sim.now
        assert (await bucket.get("k")).values == (b"v",)
        # A second of silence, seen in steps of half a second.
        assert sim.now - began_s < SUSPECT_AFTER_S + SILENCE_STEP_S

    Simulation(seed=1, nodes=3).run(main)


def test_a_node_whose_machine_has_slept_goes_on_at_once():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        await trio.sleep(5)
        fault = KINDS["sleep"](FaultInjector(sim, random.Random(1), (USER,), ()))
        assert fault is not None
        await trio.sleep(30)
        fault.end()
        for number in range(60):
            began_s = sim.now
            assert not (await bucket.put(f"k{number}", b"v", w=3)).degraded
            assert sim.now - began_s < 0.5
            await trio.sleep(BACK_S / 60)
        assert sim.is_converged()

    Simulation(seed=1, nodes=3).run(main)


def test_nodes_whose_connections_a_firewall_has_forgotten_make_new_ones():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        sim.network.forget_connections("n1", "n2")
        await trio.sleep(5)
        for number in range(100):
            began_s = sim.now
            result = await bucket.put(f"k{number}", b"v", w=3)
            assert sim.now - began_s < 0.1
            assert not result.degraded

    Simulation(seed=1, nodes=3).run(main)
