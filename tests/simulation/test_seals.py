"""Gets store nothing while a node is down, and that node's proposals cannot contradict them."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.repair.anti_entropy.scheduler import ExchangeScheduler
from dynamo_py.strong.coordinator import SETTLE_S
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from simulated_regions import eventually

pytestmark = pytest.mark.slow

NAMES = "strong/names"
KEY = routing_key(NAMES, "k")


def test_gets_store_nothing_while_a_machine_is_down():
    async def main(sim):
        sim.power_off("b")
        await eventually(lambda: all(len(node.view.up) == 4 for node in sim.nodes.values()))
        for number in range(40):
            assert not (await sim.store.bucket(NAMES).get(f"k{number}")).values
        await trio.sleep(1)
        assert all(node.copies.is_empty() for node in sim.nodes.values())

    Simulation(machines=dict.fromkeys("abc", 2), partitions=16, is_formed=True).run(main)


def test_a_returning_node_drops_its_void_proposal_without_any_request():
    async def main(sim):
        names, view = sim.store.bucket(NAMES), sim.nodes[1].view
        partition = view.partition_of(KEY)
        first, *others = (int(view.name_of(n)[1:]) for n in view.route(partition).primaries)
        await names.put("k", b"old")
        await trio.sleep(1)
        # The coordinator crashes after it has stored its next proposal, which no other node gets.
        proposals = sim.nodes[first].proposals
        async with trio.open_nursery() as nursery:
            nursery.start_soon(names.overwrite, "k", b"hidden")
            await eventually(lambda: proposals.is_undecided(partition, KEY), poll_s=1e-5)
            sim.split([first], others)
            nursery.cancel_scope.cancel()
        await trio.sleep(0.1)
        assert proposals.is_undecided(partition, KEY)
        sim.crash(first)
        await trio.sleep(6)
        terms = sim.nodes[others[0]].coordinators.strong.terms
        await terms.hold(partition, deadline=float("inf"), unable=())
        await eventually(lambda: sim.nodes[others[1]].proposals.seal_of(partition), poll_s=0.1)
        sim.heal()
        sim.restart(first)
        await trio.sleep(5 * SETTLE_S)
        for node in sim.nodes.values():
            assert b"old" in node.proposals.newest(partition, KEY)
            assert not node.proposals.undecided()

    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


def test_a_seal_keeps_a_chosen_write_that_one_replica_has_only_as_a_proposal(monkeypatch):
    async def main(sim):
        names, view = sim.store.bucket(NAMES), sim.nodes[1].view
        partition = view.partition_of(KEY)
        first, second, third = (int(view.name_of(n)[1:]) for n in view.route(partition).primaries)
        await names.get("k")
        sim.split([first], [third])
        await names.put("k", b"taken")
        assert sim.nodes[second].proposals.is_undecided(partition, KEY)
        sim.crash(second)
        sim.crash(third)  # This discards the proposal that is in transit.
        sim.heal()
        sim.restart(third)
        await trio.sleep(6)
        assert sim.nodes[third].proposals.newest(partition, KEY) is None
        terms = sim.nodes[first].coordinators.strong.terms
        terms.end_all()
        await terms.hold(partition, deadline=float("inf"), unable=())
        await eventually(lambda: sim.nodes[third].proposals.seal_of(partition), poll_s=0.1)
        await trio.sleep(SETTLE_S)
        sim.crash(first)
        sim.restart(second)
        await trio.sleep(6)
        assert (await names.get("k")).one() == b"taken"

    async def never_compare(scheduler):
        await trio.sleep_forever()

    monkeypatch.setattr(ExchangeScheduler, "run", never_compare)
    Simulation(nodes=3, partitions=8, is_formed=True).run(main)
