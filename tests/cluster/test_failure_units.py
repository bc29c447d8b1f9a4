"""Counting machines. The first letter of a node's name is its machine."""

from __future__ import annotations

import random
from itertools import combinations

import pytest

from dynamo_py.cluster.failure_units import FailureUnits, ReplicaMachines


def layout(*sizes):
    return {f"{at}{n}": at for at, size in zip("abcdef", sizes, strict=False) for n in range(size)}


def subsets(nodes):
    return [set(each) for size in range(len(nodes) + 1) for each in combinations(nodes, size)]


@pytest.mark.parametrize("sizes", [(4, 2, 2), (5, 1, 1), (3, 2, 1, 1), (3, 2), (4,)])
def test_a_majority_leaves_no_other_majority(sizes):
    nodes = layout(*sizes)
    units = FailureUnits(nodes, 3)
    for some in subsets(nodes):
        assert units.is_majority(some) != units.is_at_least_half(nodes.keys() - some)


@pytest.mark.parametrize("replicas", [1, 3, 5])
@pytest.mark.parametrize("sizes", [(8, 4, 4), (16, 1, 1), (8, 2, 2, 3)])
def test_no_machine_is_indispensable_for_a_majority(sizes, replicas):
    nodes = layout(*sizes)
    units = FailureUnits(nodes, replicas)
    for sisters in units.grouped(nodes):
        assert units.count(sisters) == 1
        assert units.is_majority(nodes.keys() - sisters)


@pytest.mark.parametrize("sizes", [(2, 2, 2), (1, 1, 1, 1), (5,), (3, 2)])
def test_equal_machines_and_too_few_machines_vote_like_nodes(sizes):
    nodes = layout(*sizes)
    for some in subsets(nodes):
        is_majority = FailureUnits(nodes, 3).is_majority([*some, *some, "stranger"])
        assert is_majority == (2 * len(some) > len(nodes))


@pytest.mark.parametrize(
    ("primaries", "nodes", "count"),
    [
        ("a0 b0 c0", "a0 a1 a2", 1),
        ("a0 b0 c0", "a0 b1", 2),
        ("a0 b0 c0", "d0 d1", 1),
        ("a0 a1 b0 b1 c0", "a0 a1 a2", 1),
        ("a0 a1 b0 b1 c0", "a0 a1 a2 c0", 3),
        ("a0 a1 b0 c0", "a0 a1 a2", 1),
        ("a0 a1 b0 c0", "b0 b1 c0", 3),
        ("a0 b0", "a0 a1", 1),
        ("a0 a1 b0", "b0 b1", 2),
        ("a0 a1 a2", "a0 a3", 2),
    ],
)
def test_a_machine_counts_for_as_many_replicas_as_it_has_primaries(primaries, nodes, count):
    machines = ReplicaMachines.of(tuple(primaries.split()), layout(4, 4, 4, 4))
    assert machines.count(nodes.split()) == count


@pytest.mark.parametrize(
    ("primaries", "in_sync", "others", "count"),
    [
        ("a0 b0 c0", "", "a1 b1 c1", 0),
        ("a0 b0 c0", "a0", "b1 c1", 1),
        ("a0 b0 c0", "a0 b0", "c1", 2),
        ("a0 b0 c0", "a0", "b0 c1", 2),
        ("a0 b0 c0", "a0", "b1 d0 d1", 2),
        ("a0", "", "a1", 0),
        ("a0 b0", "a0", "b1", 2),
        ("a0 b0", "", "a0 b1", 1),
        ("a0 a1 b0 c0", "b0 c0", "b1 c1", 3),
        ("a0 a1 b0 c0", "b0", "b1 c1 a2", 1),
        ("a0 a1 b0 b1 c0", "a0 c0", "a2 b2", 2),
        ("a0 a1 a2 b0 c0", "b0 c0", "b1", 3),
        ("a0 a1 b0", "b0", "b1", 2),
    ],
)
def test_a_sister_counts_for_a_read_only_if_no_write_can_be_missed(
    primaries, in_sync, others, count
):
    machines = ReplicaMachines.of(tuple(primaries.split()), layout(4, 4, 4, 4))
    assert machines.count_for_read(f"{in_sync} {others}".split(), in_sync.split()) == count


def test_without_machines_every_answer_counts_for_a_read():
    machines = ReplicaMachines.of(("a0", "b0", "c0"), {})
    for nodes in subsets(list(layout(2, 2, 2))):
        assert machines.count_for_read(nodes, nodes & {"a0", "b0"}) == len(nodes)


def test_the_copies_for_two_primaries_never_share_a_machine():
    draw, primaries = random.Random(1), ("a0", "b0", "c0")
    for _ in range(200):
        nodes = layout(*(draw.randint(2, 4) for _ in range(draw.randint(3, 5))))
        machines = ReplicaMachines.of(primaries, nodes)
        fallbacks = draw.sample(sorted(nodes.keys() - primaries), len(nodes) - 3)
        chosen = {}
        for primary in draw.choices(primaries, k=6):
            if fallback := machines.next_stand_in(fallbacks, primary, chosen):
                chosen[fallback] = primary
            assert primary in chosen.values()
        copies = chosen | dict(zip(primaries, primaries, strict=True))
        for one, other in combinations(copies, 2):
            assert one[0] != other[0] or copies[one] == copies[other]
