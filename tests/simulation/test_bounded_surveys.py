"""Strong buckets in clusters that are larger than one neighbourhood."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio
from msgspec import structs

from dynamo_py.background.purging.neighbourhoods.sharing import RosterSharing
from dynamo_py.causality.codec import number_of
from dynamo_py.requests.strong.transactions.compat import GOSSIP_S, allow_transactions
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.testing import Simulation, formation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import UNKNOWN_LEVEL
from simulated_regions import eventually

pytestmark = pytest.mark.slow

ORDERS = "strong/orders"
KEY = routing_key(ORDERS, "k")


@pytest.fixture(autouse=True)
def _short_start(monkeypatch):
    monkeypatch.setattr(formation, "STAGGER_S", 0.1)


def roles(sim):
    """Return the partition of `KEY`, and its neighbours and outsiders in the first region."""
    view = sim.nodes[1].view
    numbers = {node.view.me: k for k, node in sim.nodes.items() if node.view.region == view.region}
    partition = view.partition_of(KEY)
    near = [numbers[node] for node in view.placement.neighbourhood(partition)]
    return partition, near, [k for k in numbers.values() if k not in near]


def end_terms(sim):
    for node in sim.nodes.values():
        node.coordinators.strong.terms.end_all()


async def inherit(node, partition, record):
    commits = Commits()
    node.proposals.inherit(partition, 1, [(KEY, record)], commits.add())
    await commits.wait()


def test_a_dead_outsider_needs_a_seal_only_while_a_removal_is_unsettled():
    async def main(sim):
        partition, near, outsiders = roles(sim)
        orders, coordinator = sim.store.bucket(ORDERS), sim.nodes[near[0]]
        sim.crash(outsiders[0])
        await orders.get("k")
        assert not coordinator.proposals.newest(partition, KEY)
        assert not coordinator.proposals.seal_of(partition)
        state, removed = coordinator.membership.state, sim.nodes[near[-1]].view.me
        sim.host(near[-1]).retire()
        await state.decide(members=[state.removal_of(removed)])
        await trio.sleep(2)
        end_terms(sim)
        await orders.get("k")
        await eventually(lambda: coordinator.proposals.seal_of(partition), poll_s=0.1)

    Simulation(nodes=16, partitions=16, is_formed=True).run(main)


def test_a_get_overrules_a_proposal_on_a_node_that_the_coordinator_does_not_list(monkeypatch):
    async def main(sim):
        partition, near, (k, *_) = roles(sim)
        orders, coordinator, stranger = sim.store.bucket(ORDERS), sim.nodes[near[0]], sim.nodes[k]
        keys = ((key, routing_key(ORDERS, key)) for key in map(str, range(200)))
        name, other = next(
            each for each in keys if stranger.view.partition_of(each[1]) == partition
        )
        await orders.put(name, b"paid")  # This provides a record of the first ballot.
        record = coordinator.proposals.newest(partition, other)
        sim.split([k], near[:3])
        stranger.replica.gate.on_needed(1 << partition)
        await eventually(lambda: stranger.replica.gate.admits(partition), poll_s=0.1)
        await inherit(stranger, partition, record)
        assert stranger.view.me not in coordinator.view.holders(partition)
        end_terms(sim)
        assert not (await orders.get("k")).values
        await inherit(sim.nodes[near[1]], partition, record)  # As after a change of the ring.
        end_terms(sim)
        assert not (await orders.get("k")).values

    monkeypatch.setattr(RosterSharing, "_partners_behind", lambda self: [])
    Simulation(nodes=14, partitions=16, is_formed=True).run(main)


def test_the_first_transaction_does_not_need_the_release_of_a_dead_member():
    async def main(sim):
        membership, dead = sim.nodes[1].membership, sim.nodes[2].view.me
        view = membership.view
        # This is the view of a node that has joined long after the member failed.
        nodes = {**view.nodes, dead: structs.replace(view.nodes[dead], level=UNKNOWN_LEVEL)}
        membership.view = replace(view, nodes=nodes, up=view.up - {dead}, last_levels={})
        with trio.fail_after(GOSSIP_S / 2):
            await allow_transactions(membership)
        assert membership.view.members.has_transactions

    Simulation(nodes=13, partitions=16, is_formed=True).run(main)


@pytest.mark.long
def test_a_dead_outsider_in_the_former_home_does_not_make_gets_write():
    async def main(sim):
        partition, _, (dead,) = roles(sim)
        heir = sim.nodes[14]
        sim.crash(dead)
        await sim.wait_converged()
        await sim.store.admin.set_home("us")
        await eventually(lambda: heir.view.regions.deciding == heir.view.region)
        await trio.sleep(3)
        await heir.coordinators.strong.terms.hold(partition, deadline=float("inf"), unable=())
        await trio.sleep(2)
        await sim.store.bucket(ORDERS).get("k")
        assert not heir.view.regions.home_state.cleared.version
        assert not heir.proposals.newest(partition, KEY)

    Simulation(regions={"eu": 13, "us": 1}, partitions=16).run(main)


def test_a_crash_after_a_withdrawal_brings_no_chosen_proposal_back(monkeypatch):
    async def main(sim):
        partition, near, (k,) = roles(sim)
        former = sim.nodes[k]
        await sim.store.bucket(ORDERS).put("k", b"paid")
        record = sim.nodes[near[0]].proposals.newest(partition, KEY)
        former.replica.gate.on_needed(1 << partition)
        await eventually(lambda: former.replica.gate.admits(partition), poll_s=0.1)
        await inherit(former, partition, record)
        former.proposals.choose([(partition, KEY, number_of(record))])
        former.background.cleanup.notify()
        await eventually(lambda: former.view.me not in former.view.holders(partition))
        sim.crash(k)
        sim.restart(k)
        await eventually(lambda: k in sim.nodes, poll_s=0.01)
        assert not sim.nodes[k].proposals.undecided()

    # The periodic deletion waits behind the gets of other proposals, which may all time out.
    monkeypatch.setattr("dynamo_py.requests.strong.coordinator.SETTLE_S", 1000)
    Simulation(nodes=13, partitions=16, is_formed=True).run(main)
