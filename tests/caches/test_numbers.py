"""Numbers that are given values while others add to them, through nodes that hear of it late."""

from __future__ import annotations

import random

import pytest

from dynamo_py.caches.numbers import with_value
from dynamo_py.causality.data_types import Operation, TypeState

NODES = 3


@pytest.mark.parametrize("seed", range(50))
def test_what_others_add_comes_on_top_of_the_latest_value_that_was_given(seed):
    chance = random.Random(seed)
    states = [TypeState()] * NODES
    additions: list[tuple[int, int, int]] = []
    given, included = 0, TypeState()
    for now in range(1, 60):
        node = chance.randrange(NODES)
        match chance.randrange(3):
            case 0:
                amount = chance.randint(-5, 9)
                additions.append((1 + node, now, amount))
                states[node] = states[node].changed(Operation(amounts={"": amount}), 1 + node, now)
            case 1:
                given, included = chance.randint(-100, 100), states[node]
                states[node] = with_value(states[node], given, now)
                assert states[node].amount() == given
            case 2:
                states[node] = states[node].merge(chance.choice(states))
    merged = states[0].merge(states[1]).merge(states[2])
    late = sum(amount for actor, time, amount in additions if time > included.seen(actor))
    assert merged.amount() == given + late
