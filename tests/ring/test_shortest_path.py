"""The shortest path around the ring, against trying every assignment of owners."""

from __future__ import annotations

import random
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ring.shortest_path import (
    MISSES_ACCEPTED,
    MOVE_COST,
    WORK_MAX,
    _jitter,
    _Search,
    cheapest_owners,
)


def is_free_of_clashes(owners, domains, spacing):
    size = len(owners)
    return not any(
        domains[owners[token]] == domains[owners[(token + distance) % size]]
        for token in range(size)
        for distance in range(1, spacing)
    )


@st.composite
def rings(draw):
    """Present owners, failure domains and a spacing."""
    domains = draw(st.sampled_from([(0, 1, 2), (0, 1, 2, 3), (0, 1, 1, 2), (0, 0, 1, 1, 2)]))
    spacing = draw(st.integers(2, 3))
    owner = st.none() | st.integers(0, len(domains) - 1)
    size = draw(st.integers(2 * spacing, 6))
    return draw(st.lists(owner, min_size=size, max_size=size)), domains, spacing


@pytest.mark.slow
@given(rings(), st.lists(st.integers(-900, 900), min_size=5, max_size=5))
def test_no_assignment_that_keeps_the_anchor_is_cheaper(ring, prices):
    present, domains, spacing = ring
    prices = prices[: len(domains)]
    search = _Search.from_anchor(present, domains, spacing)
    if search is None:
        return

    def cost(owners):
        return sum(
            prices[new] + (0 if new == old else MOVE_COST + _jitter(token, new))
            for token, (old, new) in enumerate(zip(present, owners, strict=True))
        )

    choices = [
        [search._anchor[token]] if token in search._anchor else range(len(domains))
        for token in range(len(present))
    ]
    possible = [
        owners for owners in product(*choices) if is_free_of_clashes(owners, domains, spacing)
    ]
    found = search.shortest_path(prices)
    if found is None:
        assert not possible
    else:
        assert is_free_of_clashes(found, domains, spacing)
        assert cost(found) == min(map(cost, possible))


def test_quotas_are_nearly_met_with_few_moves():
    # Five nodes in no order, any three in a row distinct; the fifth has left.
    generator = random.Random(1)
    present: list[int] = []
    for _ in range(256):
        present.append(generator.choice([node for node in range(5) if node not in present[-2:]]))
    remaining = [None if owner == 4 else owner for owner in present]
    quotas = [64, 64, 64, 64]
    owners = cheapest_owners(remaining, quotas, range(4), 3)
    assert owners is not None
    assert is_free_of_clashes(owners, range(4), 3)
    misses = sum(abs(owners.count(node) - quota) for node, quota in enumerate(quotas))
    assert misses <= MISSES_ACCEPTED
    moves = sum(old != new for old, new in zip(remaining, owners, strict=True))
    forced = sum(max(0, remaining.count(node) - quota) for node, quota in enumerate(quotas))
    assert moves <= 1.4 * (remaining.count(None) + forced)


def test_there_is_no_result_when_nothing_can_clash_or_something_must():
    three_nodes = [0, 1, 2] * 4
    assert cheapest_owners(three_nodes, [4, 4, 4], range(3), 1) is None
    assert cheapest_owners(three_nodes, [4, 4, 4], range(3), 4) is None
    # Three nodes can only alternate, and 4 is no multiple of 3.
    assert cheapest_owners([0, 1, 2, 0], [2, 1, 1], range(3), 3) is None


def test_there_is_no_result_without_an_anchor_of_tokens_that_do_not_clash():
    assert cheapest_owners([0] * 16, [6, 5, 5], range(3), 2) is not None
    assert cheapest_owners([0] * 16, [6, 5, 5], range(3), 3) is None


def test_a_search_that_would_take_too_long_is_not_begun():
    size = WORK_MAX // (4 * 3 * 2)
    assert cheapest_owners([0, 1, 2, 3] * size, [size] * 4, range(4), 3) is None
