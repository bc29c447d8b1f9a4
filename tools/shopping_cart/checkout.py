"""Turns carts into orders, without overselling and without ordering anything twice.

There are no transactions across keys, so a checkout is a sequence of single-key steps:

1. Read the customer's latest order, and leave out of the cart everything that it has covered.
2. Take each item from its stock counter, which has a minimum of 0.
3. Create the order under the customer's next number. This write decides the checkout, and only one
   checkout can create each number.
4. Remove the ordered items from the cart.

If step 2 or 3 fails, the checkout returns the units that it certainly took and certainly did not
order. A crash, a cancellation or an unknown outcome can therefore leave the stock too low, but
never too high. If step 4 fails, the next checkout completes it.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import quote

from dynamo_py import ConditionFailed, DynamoError, Store
from dynamo_py.carts import Cart
from shopping_cart.shop import Shop

STOCK = "strong/stock"
ORDERS = "strong/sorted/orders"

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Order:
    """A placed order. Each customer's orders are numbered from 1."""

    number: int
    created: datetime
    cart: Cart
    """The ordered items. Its seen tags also cover the additions of all earlier orders."""

    def emptied_cart(self) -> Cart:
        """Return an empty cart that removes everything ordered so far when it is merged."""
        return Cart(seen=self.cart.seen)


class SoldOut(Exception):
    """Raised if the stock of an item is smaller than its quantity in the cart."""

    def __init__(self, item: str, left: int) -> None:
        super().__init__(f"not enough {item} in stock ({left} left), so nothing was ordered")


class Checkout:
    """The stock and the orders, for the carts of ``shop``."""

    def __init__(self, store: Store, shop: Shop) -> None:
        self._store = store
        self._shop = shop
        self._stock = store.bucket(STOCK)
        self._orders = store.bucket(ORDERS, model=Order)

    async def stock(self, item: str) -> int:
        """Return the number of units in stock, which is 0 for an unknown item."""
        return await self._stock.counter(item).value()

    async def restock(self, item: str, quantity: int) -> int:
        """Add units to the stock, and return the new number.

        Do not retry after an error with the outcome ``"unknown"``, because the units could be
        added twice.
        """
        return await self._stock.counter(item).add(quantity)

    async def orders(self, customer: str, *, limit: int) -> list[Order]:
        """Return the customer's latest orders, newest first."""
        page = self._orders.scan(_prefix(customer), reverse=True, limit=limit, values=True)
        return [order async for found in page for order in found.values]

    async def place_order(self, customer: str) -> Order | None:
        """Order the whole cart. Return None if it holds nothing that has not been ordered yet.

        Raises `SoldOut`, and orders nothing, if any item is short. After a `DynamoError`, the
        order may or may not exist, and it is safe to call again.
        """
        # Safety does not depend on the lock. Without it, the second request of a double click
        # would compete with the first for the last units, and report that they are sold out.
        async with self._store.lock(f"checkout/{customer}", ttl=10, wait=15):
            cart, number = await self._shop.show(customer), 1
            # If this scan misses an order, `number` is already taken and `_commit` fails.
            for latest in await self.orders(customer, limit=1):
                cart, number = cart.merge(latest.emptied_cart()), latest.number + 1
            order = Order(number, datetime.now(UTC), cart)
            if cart.additions:
                await self._commit(customer, order)
        with suppress(DynamoError):  # The order stands even if the cart still shows its items.
            if cart != Cart():  # Do not create a cart for a customer who has none.
                await self._shop.merge(customer, order.emptied_cart())
        return order if cart.additions else None

    async def _commit(self, customer: str, order: Order) -> None:
        """Take the order's items from the stock, and then store the order."""
        taken: dict[str, int] = {}
        try:
            for item, quantity in order.cart.contents().items():
                await self._take(item, quantity)
                taken[item] = quantity
        except (SoldOut, DynamoError):
            await self._give_back(taken)  # noqa: ASYNC120 - cancelling counts as a crash.
            raise
        try:
            await self._orders.put(f"{_prefix(customer)}{order.number:09}", order, if_absent=True)
        except DynamoError as error:
            if error.outcome == "not_applied":  # Otherwise, the order may exist and need its units.
                await self._give_back(taken)  # noqa: ASYNC120 - cancelling counts as a crash.
            raise

    async def _take(self, item: str, quantity: int) -> None:
        try:
            await self._stock.counter(item).add(-quantity, minimum=0)
        except ConditionFailed as error:
            raise SoldOut(item, error.found.one(0)) from None

    async def _give_back(self, taken: dict[str, int]) -> None:
        for item, quantity in taken.items():
            try:
                await self.restock(item, quantity)
            except DynamoError as error:
                log.warning("the stock of %s may be too low by %d: %s", item, quantity, error)


def _prefix(customer: str) -> str:
    """Return the start of the customer's order keys. Quoting keeps "ann/x" apart from "ann"."""
    return f"{quote(customer, safe='')}/"
