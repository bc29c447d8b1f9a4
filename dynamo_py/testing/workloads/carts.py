"""A workload of shopping carts (`dynamo_py.carts`), in which customers add and remove items from
several devices concurrently.

Removing an item removes only the additions that the device has seen, so a concurrent addition
survives. The acknowledged actions therefore determine which additions the final cart contains.

After a fixed number of additions, a customer gets a new cart (see `Elements`).
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from dynamo_py.carts import Cart, Tag, decode_cart, encode_cart
from dynamo_py.carts.tags import TagSet
from dynamo_py.resolve import cart as resolve_carts
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.elements import Elements
from dynamo_py.testing.workloads.keys import numbered, uniform
from dynamo_py.testing.workloads.mergeable_workload import MergeableWorkload
from dynamo_py.testing.workloads.workload import Client, FinalReader

ADD_SHARE = 0.6
REMOVE_SHARE = 0.25
QUANTITY_MAX = 5
ITEMS = ("apples", "bread", "cheese", "dates", "eggs", "figs")


def element_of(tag: Tag, item: str, quantity: int) -> str:
    """Return a string that identifies an addition to a cart.

    It includes the quantity, so that a wrong quantity is detected as a different element.
    """
    return f"{tag.device}-{tag.counter} {quantity} {item}"


def cart_in(value: Any) -> Cart:
    """Return the cart in a decoded JSON value, or an empty cart if the value is None."""
    return Cart() if value is None else decode_cart(json.dumps(value).encode())


class Carts(MergeableWorkload):
    """A workload that adds items to shopping carts, removes items, and reads the carts."""

    def __init__(self, name: str = "carts", *, customers_count: int = 3) -> None:
        super().__init__(name, resolve_carts)
        customers = numbered("customer", customers_count)
        self._choose = uniform(customers)
        self._elements = Elements(customers)
        self._final: dict[str, Any] = {}

    async def step(self, client: Client) -> None:
        """Add an item to a customer's cart, remove an item, or read the cart.

        The client acts as one of the customer's devices.
        """
        customer = self._choose(client.random)
        draw = client.random.random()
        if draw < ADD_SHARE:
            await self._add(client, customer)
        elif draw < ADD_SHARE + REMOVE_SHARE:
            await self._remove(client, self._elements.key(customer))
        else:
            await self.get(client, self._elements.key(customer))

    async def _add(self, client: Client, customer: str) -> None:
        """Add a random item to the customer's cart, under a tag that identifies this addition."""
        key, number = self._elements.use(customer)
        tag = Tag(client.name, number + 1)
        item = client.random.choice(ITEMS)
        quantity = client.random.randint(1, QUANTITY_MAX)

        def add(value: Any) -> Any:
            return json.loads(encode_cart(cart_in(value).add(tag, item, quantity)))

        def on_outcome(outcome: Outcome) -> None:
            self._elements.record_added(key, element_of(tag, item, quantity), outcome)

        await self.update(client, key, add, on_outcome=on_outcome)

    async def _remove(self, client: Client, key: str) -> None:
        """Remove all additions of a random item that the client sees in the cart."""
        item = client.random.choice(ITEMS)
        seen_additions: dict[Tag, str] = {}

        def remove(value: Any) -> Any:
            cart = cart_in(value)
            seen_additions.update(
                {each.tag: element_of(*each) for each in cart.additions if each.item == item}
            )
            # `update` may call this function several times. The last call removes the additions
            # that any of the calls has seen.
            # Merging with a cart that knows these tags but has no additions removes them.
            removal = Cart((), TagSet.of(*seen_additions))
            return json.loads(encode_cart(cart.merge(removal)))

        def on_outcome(outcome: Outcome) -> None:
            self._elements.record_removed(key, seen_additions.values(), outcome)

        await self.update(client, key, remove, on_outcome=on_outcome)

    async def read_final(self, read: FinalReader) -> None:
        """Read the final contents of each cart."""
        self._final = await self.final_values(read, self._elements.keys)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for additions that were lost, reappeared, or were never made."""
        final = {
            key: [element_of(*each) for each in cart_in(value).additions]
            for key, value in self._final.items()
        }
        return self.with_name(self._elements.violations(final, is_lossless=is_lossless))
