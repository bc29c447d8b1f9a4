"""The faults of the network: which directions each affects, and that its end ends it."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_py.testing.faults import KINDS, FaultInjector
from dynamo_py.testing.machines.network import Network

CLIENTS = ("c1", "c2", "c3")
injected: Any = FaultInjector  # The tests pass a stand-in for a simulation.


class Silent:
    def note(self, kind, *facts):
        pass


class Fabric:
    """Stands in for a simulation: a network with hosts that do nothing."""

    def __init__(self, nodes=5):
        self.network = Network(random.Random(1), Silent())
        self.now = 0.0
        names = [f"n{k}" for k in range(1, nodes + 1)]
        self.hosts = [SimpleNamespace(name=n, machine=n, is_retired=False) for n in names]
        self.nodes = [host.name for host in self.hosts]
        self.places = [*self.nodes, *CLIENTS]
        self.pairs = [(a, b) for a in self.places for b in self.places if a != b]

    def injector(self, seed):
        return injected(self, random.Random(seed), CLIENTS, tuple(self.hosts))

    @property
    def blocked(self):
        return {pair for pair in self.pairs if self.network.route(*pair).is_blocked}

    def wrong(self):
        """The number of directions that suffer from a fault."""
        routes = [self.network.route(*pair) for pair in self.pairs]
        return sum(bool(r.is_blocked or r.lost_share or r.delay_s) for r in routes)

    def begin(self, kind, seed) -> Any:
        return KINDS[kind](self.injector(seed))


@pytest.fixture
def fabric():
    return Fabric()


SEEDS = range(30)


def sides_of(fabric):
    """The groups of hosts that reach each other, and nobody outside."""
    sides = {
        frozenset(b for b in fabric.places if a == b or (a, b) not in fabric.blocked)
        for a in fabric.places
    }
    assert sum(map(len, sides)) == len(fabric.places), "they overlap"
    return sides


def test_a_split_separates_nodes_and_clients_into_two_sides(fabric):
    sides_of_clients = set()
    for seed in SEEDS:
        fault = fabric.begin("split", seed)
        sides = sides_of(fabric)
        assert len(sides) == 2
        assert all(side & set(fabric.nodes) for side in sides)
        sides_of_clients |= {len(side & set(CLIENTS)) for side in sides}
        named = {frozenset(side.split()) for side in fault.text.removeprefix("split: ").split("|")}
        assert named == {side & set(fabric.nodes) for side in sides}
        fault.end()
        assert fabric.wrong() == 0
    assert sides_of_clients == {0, 1, 2, 3}


def test_a_one_way_fault_blocks_one_direction(fabric):
    for seed in SEEDS:
        fault = fabric.begin("one-way", seed)
        blocked = fabric.blocked
        assert blocked
        assert len({source for source, _ in blocked}) == 1
        assert not {(b, a) for a, b in blocked} & blocked
        fault.end()
        assert fabric.wrong() == 0


def test_an_isolation_cuts_off_one_node(fabric):
    for seed in SEEDS:
        fault = fabric.begin("isolation", seed)
        lonely = fault.text.removeprefix("isolated: ")
        assert fabric.blocked == {pair for pair in fabric.pairs if lonely in pair}
        fault.end()
        assert fabric.wrong() == 0


@pytest.mark.parametrize("count", [4, 5, 6, 7, 9])
def test_each_node_of_a_ring_of_majorities_reaches_another_majority(count):
    fabric = Fabric(count)
    for seed in SEEDS:
        fault = fabric.begin("majorities", seed)
        blocked = fabric.blocked
        assert blocked == {(b, a) for a, b in blocked}
        reached = {
            a: frozenset(b for b in fabric.nodes if (a, b) not in blocked) for a in fabric.nodes
        }
        assert all(len(majority) > count / 2 for majority in reached.values())
        assert len(set(reached.values())) == count
        assert not {place for pair in blocked for place in pair} & set(CLIENTS)
        fault.end()
        assert fabric.wrong() == 0


def test_a_loss_affects_all_links(fabric):
    for seed in SEEDS:
        fault = fabric.begin("loss", seed)
        (share,) = {fabric.network.route(*pair).lost_share for pair in fabric.pairs}
        assert f"{share:.0%} of" in fault.text
        fault.end()
        assert fabric.wrong() == 0


def test_a_delay_slows_each_direction_by_its_own_time(fabric):
    for seed in SEEDS:
        fault = fabric.begin("delay", seed)
        delays = [fabric.network.route(*pair).delay_s for pair in fabric.pairs]
        assert len(set(delays)) == len(delays)
        assert f"up to {0.01 * 1000:.0f} ms" in fault.text or max(delays) > 0.01
        assert max(delays) <= 0.6
        fault.end()
        assert fabric.wrong() == 0


@pytest.mark.parametrize("first", [0, 1])
def test_a_direction_that_two_faults_block_opens_when_both_have_ended(first):
    def alone(kind, seed):
        fabric = Fabric()
        fabric.begin(kind, seed)
        return fabric.blocked

    causes = [("isolation", 1), ("split", 2)]
    assert alone(*causes[0]) & alone(*causes[1])
    fabric = Fabric()
    both = [fabric.begin(*cause) for cause in causes]
    both[first].end()
    assert fabric.blocked == alone(*causes[1 - first])
    both[1 - first].end()
    assert fabric.wrong() == 0


@pytest.mark.parametrize("kind", ["split", "one-way"])
def test_a_single_node_cannot_be_split(kind):
    assert Fabric(1).begin(kind, 1) is None


def test_three_nodes_have_no_ring_of_majorities():
    assert Fabric(3).begin("majorities", 1) is None


def test_lost_replies_block_only_the_way_from_one_node_to_clients(fabric):
    for seed in SEEDS:
        fault = fabric.begin("replies", seed)
        assert len({source for source, _ in fabric.blocked} & set(fabric.nodes)) == 1
        assert {target for _, target in fabric.blocked} <= set(CLIENTS)
        fault.end()
        assert not fabric.wrong()
