"""Overlapping faults of the network, held against a model that adds up those in force."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.testing.machines.network import Network

HOSTS = ("n1", "n2", "n3")
PAIRS = [(one, two) for one in HOSTS for two in HOSTS if one != two]


class Silent:
    def note(self, kind, *facts):
        pass


def in_force(network):
    """By direction: whether it is blocked, the share of lost segments, the delay."""
    routes = {pair: network.route(*pair) for pair in PAIRS}
    return {
        pair: (route.is_blocked, route.lost_share, pytest.approx(route.delay_s))
        for pair, route in routes.items()
    }


@pytest.fixture
def network():
    return Network(random.Random(1), Silent())


SOUND = dict.fromkeys(PAIRS, (False, 0.0, 0.0))


def test_a_direction_that_is_blocked_twice_opens_when_both_blocks_end(network):
    end_one = network.block([("n1", "n2"), ("n1", "n3")])
    end_other = network.block([("n1", "n2")])
    end_one()
    assert network.route("n1", "n2").is_blocked
    assert not network.route("n1", "n3").is_blocked
    end_other()
    assert in_force(network) == SOUND


def test_ending_a_fault_twice_does_not_end_another_one(network):
    end_one = network.block([("n1", "n2")])
    network.block([("n1", "n2")])
    end_one()
    end_one()
    assert network.route("n1", "n2").is_blocked


def test_a_fault_affects_only_its_directions(network):
    network.block([("n1", "n2")])
    network.lose([("n2", "n3")], 0.5)
    network.slow({("n3", "n1"): 0.25})
    assert in_force(network) == SOUND | {
        ("n1", "n2"): (True, 0.0, 0.0),
        ("n2", "n3"): (False, 0.5, 0.0),
        ("n3", "n1"): (False, 0.0, 0.25),
    }


def test_delays_are_copied_and_add_up(network):
    delays = {("n1", "n2"): 0.25}
    end = network.slow(delays)
    delays[("n1", "n2")] = 9.0
    network.slow({("n1", "n2"): 0.5})
    assert network.route("n1", "n2").delay_s == 0.75
    end()
    assert network.route("n1", "n2").delay_s == 0.5


def test_end_all_ends_every_fault(network):
    end = network.block(PAIRS)
    network.lose(PAIRS, 0.5)
    network.slow(dict.fromkeys(PAIRS, 1.0))
    network.end_all()
    end()
    assert in_force(network) == SOUND


SOME_PAIRS = st.lists(st.sampled_from(PAIRS), max_size=4)
FAULTS = st.one_of(
    st.tuples(st.just("block"), SOME_PAIRS),
    st.tuples(st.just("lose"), SOME_PAIRS, st.sampled_from((0.25, 0.5))),
    st.tuples(st.just("slow"), st.dictionaries(st.sampled_from(PAIRS), st.floats(0, 2))),
)


def model(faults):
    """What `in_force` should return while ``faults`` are in force."""

    def of_pair(pair):
        here = [fault for fault in faults if pair in fault[1]]
        return (
            any(fault[0] == "block" for fault in here),
            max((fault[2] for fault in here if fault[0] == "lose"), default=0.0),
            sum(fault[1][pair] for fault in here if fault[0] == "slow"),
        )

    return {pair: of_pair(pair) for pair in PAIRS}


@given(st.lists(st.one_of(FAULTS, st.integers(0, 9)), max_size=20))
def test_the_network_suffers_from_all_faults_in_force(steps):
    """Each step begins a fault, or ends one where it is a number."""
    network = Network(random.Random(1), Silent())
    in_flight = []
    for step in steps:
        if isinstance(step, int):
            if in_flight:
                _, end = in_flight.pop(step % len(in_flight))
                end()
        else:
            name, *arguments = step
            in_flight.append((step, getattr(network, name)(*arguments)))
        expected = model([fault for fault, _ in in_flight])
        found = in_force(network)
        assert {pair: expected[pair] == found[pair] for pair in PAIRS} == dict.fromkeys(PAIRS, True)
