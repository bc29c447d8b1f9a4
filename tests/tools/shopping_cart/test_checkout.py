"""The checkout, with an in-memory store and in a simulated cluster."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import nullcontext, suppress

import pytest
import trio

import dynamo_py
from dynamo_py import DeadlineExceeded, DynamoError
from dynamo_py.carts import encode_cart
from dynamo_py.testing import Simulation
from shopping_cart.checkout import ORDERS, STOCK, Checkout, SoldOut
from shopping_cart.shop import BUCKET, Shop

CART = {"apples": 2, "bread": 1}


@pytest.fixture
async def store():
    async with dynamo_py.open_node(None) as node:
        yield node.store


@pytest.fixture
def shop(store):
    return Shop(store, device="phone")


@pytest.fixture
async def checkout(store, shop):
    """A checkout with five units of each item in stock, and `CART` in Alice's cart."""
    checkout = Checkout(store, shop)
    for item, quantity in CART.items():
        await checkout.restock(item, 5)
        await shop.add("alice", item, quantity)
    return checkout


async def stock_of(checkout):
    return [await checkout.stock(item) for item in CART]


async def ordered(checkout, customer="alice"):
    return [order.cart.contents() for order in await checkout.orders(customer, limit=1000)]


async def test_a_checkout_takes_the_stock_and_empties_the_cart(checkout, shop):
    order = await checkout.place_order("alice")
    assert (order.number, order.cart.contents()) == (1, CART)
    assert await checkout.orders("alice", limit=5) == [order]
    assert await stock_of(checkout) == [3, 4]
    assert (await shop.show("alice")).contents() == {}


async def test_the_stored_form_of_an_order_is_stable(checkout, store):
    await checkout.place_order("alice")
    stored = (await store.bucket(ORDERS, codec="json").get("alice/000000001")).one()
    assert stored["cart"] == {
        "additions": [[["phone", 1], "apples", 2], [["phone", 2], "bread", 1]],
        "seen": {"ranges": [["phone", [[1, 2]]]]},
    }


async def test_a_customer_without_a_cart_orders_nothing(checkout, store):
    assert await checkout.place_order("bob") is None
    assert not (await store.bucket(BUCKET).get("bob")).exists


async def test_one_sold_out_item_leaves_the_stock_and_the_cart_unchanged(checkout, shop):
    await shop.add("alice", "tea")
    with pytest.raises(SoldOut, match=r"tea in stock \(0 left\)"):
        await checkout.place_order("alice")
    assert await stock_of(checkout) == [5, 5]
    assert await ordered(checkout) == []
    assert (await shop.show("alice")).contents() == CART | {"tea": 1}


async def test_orders_are_listed_newest_first_and_only_for_their_customer(checkout, shop):
    await checkout.restock("tea", 100)
    for customer in ["bob"] * 11 + ["bob/x"]:
        await shop.add(customer, "tea")
        await checkout.place_order(customer)
    assert [order.number for order in await checkout.orders("bob", limit=3)] == [11, 10, 9]


async def test_a_double_click_on_the_last_units_places_one_order(checkout, shop):
    await shop.add("alice", "apples", 3)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(checkout.place_order, "alice")
    assert await ordered(checkout) == [{"apples": 5, "bread": 1}]


async def test_a_checkout_that_misses_the_latest_order_orders_nothing_twice(
    checkout, store, shop, monkeypatch
):
    old = await shop.show("alice")
    await checkout.place_order("alice")
    await store.bucket(BUCKET).overwrite("alice", encode_cart(old))

    async def no_orders(customer, limit):
        return []

    monkeypatch.setattr(checkout, "orders", no_orders)
    assert await checkout.place_order("alice") is None
    assert await stock_of(checkout) == [3, 4]


async def test_an_old_version_of_the_cart_orders_only_its_new_items(checkout, store, shop):
    old = await shop.show("alice")
    await checkout.place_order("alice")
    await shop.add("alice", "bread", 2)
    await checkout.place_order("alice")
    # The other side of a network split has seen neither checkout.
    other_side = old.add(Shop(store, device="laptop").new_tag(), "apples")
    await store.bucket(BUCKET).overwrite("alice", encode_cart(other_side))
    await checkout.place_order("alice")
    assert await ordered(checkout) == [{"apples": 1}, {"bread": 2}, CART]


async def test_the_stock_counters_of_release_0_4_keep_their_units(store, shop):
    checkout = Checkout(store, shop)
    for item, quantity in CART.items():
        await store.bucket(STOCK).counter(item).add(5)
        await shop.add("alice", item, quantity)
    assert await checkout.restock("apples", 1) == 6
    assert await stock_of(checkout) == [6, 5]
    await checkout.place_order("alice")
    assert await stock_of(checkout) == [4, 4]


async def test_an_order_has_at_most_63_items(store, shop):
    checkout = Checkout(store, shop)
    for item in map(str, range(64)):
        await checkout.restock(item, 1)
        await shop.add("alice", item)
    with pytest.raises(dynamo_py.InvalidRequest, match="64 keys"):
        await checkout.place_order("alice")
    await shop.remove("alice", "0")
    assert await checkout.place_order("alice")


class Crash(BaseException):
    """The end of the process, which the checkout cannot handle."""


@pytest.mark.parametrize(
    ("write", "fault", "is_applied"),
    [
        ("order", "not_applied", False),
        ("order", "unknown", False),
        ("order", "unknown", True),
        ("order", "crash", True),
        ("cart", "not_applied", False),
        ("cart", "crash", False),
    ],
)
async def test_a_retry_after_a_failed_write_orders_once_and_takes_the_stock_once(
    checkout, store, shop, monkeypatch, write, fault, is_applied
):
    target, name = (store, "transaction") if write == "order" else (shop, "merge")
    original = getattr(target, name)

    async def fail(*arguments, **options):
        if is_applied:
            await original(*arguments, **options)
        raise Crash if fault == "crash" else DeadlineExceeded("late", outcome=fault)

    is_hidden = write == "cart" and fault != "crash"
    with monkeypatch.context() as patch:
        patch.setattr(target, name, fail)
        with nullcontext() if is_hidden else pytest.raises((Crash, DeadlineExceeded)):
            await checkout.place_order("alice")
    await checkout.place_order("alice")
    assert await ordered(checkout) == [CART]
    assert await stock_of(checkout) == [3, 4]
    assert (await shop.show("alice")).contents() == {}


DELIVERED = 12
CUSTOMERS = ("alice", "bob")


async def keep_shopping(sim, device, chance, placed):
    """Fill carts and check them out. Some checkouts are cancelled, as if the process crashed."""
    async with sim.client(device) as store:
        shop = Shop(store, device=device)
        checkout = Checkout(store, shop)
        for _ in range(8):
            customer = chance.choice(CUSTOMERS)
            with suppress(DynamoError, SoldOut):
                await shop.add(customer, chance.choice(list(CART)))
                with trio.move_on_after(chance.choice([chance.uniform(0, 0.03), 60, 60])):
                    if order := await checkout.place_order(customer):
                        placed.append(order)
            await trio.sleep(chance.uniform(0, 1))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_splits_and_crashes_lose_no_stock_and_order_nothing_twice(seed):
    async def main(sim):
        chance, placed = random.Random(seed), []
        checkout = Checkout(sim.store, Shop(sim.store, device="office"))
        for item in CART:
            await checkout.restock(item, DELIVERED)
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(keep_shopping, sim, f"device{number}", chance, placed)
            for _ in range(2):
                await trio.sleep(chance.uniform(0, 1))
                nodes = chance.sample([1, 2, 3, 4], 4)
                sim.split(nodes[:2], nodes[2:])
                await trio.sleep(chance.uniform(1, 7))
                sim.crash(nodes[0])
                sim.heal()
                sim.restart(nodes[0])
        await sim.wait_converged()
        orders = [order for name in CUSTOMERS for order in await checkout.orders(name, limit=100)]
        assert placed
        assert all(order in orders for order in placed)
        additions = [addition for order in orders for addition in order.cart.additions]
        assert len(set(additions)) == len(additions)
        sold = Counter(addition.item for addition in additions)
        for item in CART:
            assert 0 <= await checkout.stock(item) == DELIVERED - sold[item]

    Simulation(seed=seed, nodes=4).run(main)
