"""Replica loads in a ring with N zones, against the preference lists."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ring import Node, PreferenceLists, Ring
from ring.assignment import Assignment
from ring.replica_balance import ReplicaLoads, balance_replicas

NODES: list[Node] = [bytes([number]) * 16 for number in range(7)]


@st.composite
def situations(draw: st.DrawFn) -> tuple[Assignment, list[int]]:
    """An assignment in which some tokens have moved, and as many zones as replicas."""
    replicas = draw(st.integers(2, 3))
    extra = draw(st.integers(1, 3))
    zones = [*range(replicas), *draw(st.lists(st.integers(0, replicas - 1), max_size=extra))]
    node = st.integers(0, len(zones) - 1)
    size = draw(st.sampled_from([16, 32]))
    initial = draw(st.lists(st.none() | node, min_size=size, max_size=size))
    owners = [draw(node) if owner is None else owner for owner in initial]
    for token in draw(st.sets(st.integers(0, size - 1), max_size=size // 2)):
        owners[token] = draw(node)
    # Every zone has a token.
    owners[:replicas] = range(replicas)
    counts = Counter(owners)
    assignment = Assignment(initial, [counts[number] for number in range(len(zones))], replicas)
    for token, owner in enumerate(owners):
        if owner != assignment.owners[token]:
            assignment.assign(token, owner)
    return assignment, zones


def loads_by_preference_lists(assignment: Assignment, zones: list[int]) -> list[int]:
    """Of how many partitions each node is a primary, by the definition."""
    owners = tuple(NODES[number] for number in assignment.complete_owners())
    labels = {NODES[number]: str(zone) for number, zone in enumerate(zones)}
    load: Counter[Node] = Counter()
    for found in PreferenceLists(Ring(owners, max(zones) + 1, labels)).all():
        load.update(found.primaries)
    return [load[NODES[number]] for number in range(len(zones))]


def count_clashes(assignment: Assignment) -> int:
    return assignment.clashing(range(len(assignment.quotas))).bit_count()


@pytest.mark.slow
@settings(max_examples=50)
@given(situations(), st.data())
def test_loads_agree_with_the_preference_lists_before_and_after_a_swap(
    drawn: tuple[Assignment, list[int]], data: st.DataObject
) -> None:
    assignment, zones = drawn
    loads = ReplicaLoads(assignment, zones)
    assert loads.by_node == loads_by_preference_lists(assignment, zones)
    token = st.integers(0, assignment.size - 1)
    one, other = data.draw(token), data.draw(token)
    if any(loads.is_only_token(each, zone) for each in (one, other) for zone in zones):
        return
    loads.swap(one, other)
    loads._check()
    assert loads.by_node == loads_by_preference_lists(assignment, zones)


@pytest.mark.slow
@settings(max_examples=50)
@given(situations())
def test_balancing_costs_no_moves_and_causes_no_clashes(
    drawn: tuple[Assignment, list[int]],
) -> None:
    assignment, zones = drawn
    before = ReplicaLoads(assignment, zones)
    counts, clashes = list(assignment.counts), count_clashes(assignment)
    moved = assignment.moved.bit_count()
    balance_replicas(assignment, zones)
    after = ReplicaLoads(assignment, zones)
    assert after.unevenness <= before.unevenness
    assert assignment.counts == counts
    assert count_clashes(assignment) <= clashes
    assert assignment.moved.bit_count() <= moved
    assignment._check()


def test_nothing_is_swapped_when_no_token_has_moved() -> None:
    owners = [0, 1, 2, 3, 3, 1, 2, 3]
    assignment = Assignment(owners, [1, 2, 2, 3], 2)
    balance_replicas(assignment, [0, 1, 0, 1])
    assert assignment.owners == owners
