"""Carts of the workload: a new one for each number of additions."""

from __future__ import annotations

import pytest

from dynamo_py.carts import decode_cart
from dynamo_py.testing.workloads.carts import Carts
from dynamo_py.testing.workloads.elements import ELEMENTS_MAX


@pytest.mark.slow
async def test_a_full_cart_is_replaced_by_a_new_one(world):
    workload = Carts(customers_count=1)
    await world.run_in_turns(workload, rounds=80)
    additions = {}
    removed = 0
    for key in ("customer-0/0", "customer-0/1"):
        found = await world.read("carts", key)
        cart = decode_cart(found.one())
        seen = [each for _, ranges in cart.seen.ranges for each in ranges]
        additions[key] = sum(last - first + 1 for first, last in seen)
        removed += additions[key] - len(cart.additions)
    assert additions["customer-0/0"] == ELEMENTS_MAX
    assert 0 < additions["customer-0/1"] < ELEMENTS_MAX
    assert removed > 20
