"""Turns carts into orders, without overselling and without ordering anything twice.

One transaction takes the items from the stock and creates the order. The cart is in an ordinary
bucket, so that it stays writable during a network split, and is emptied afterwards. If that fails,
nothing is ordered twice, because each order records the additions that have been ordered so far.

Each addition to a cart has a unique tag. A cart's ``seen`` holds the tags that it knows, including
those of removed items. Merging with a cart that has seen a tag but lacks its item removes the item.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from urllib.parse import quote

from dynamo_py import ConditionFailed, DynamoError, Store, Transaction, UnreadableValue
from dynamo_py.carts import Cart
from shopping_cart.shop import Shop

STOCK = "strong/stock"
ORDERS = "strong/sorted/orders"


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
        self._stock = store.bucket(STOCK, codec="json")
        self._orders = store.bucket(ORDERS, model=Order)

    async def stock(self, item: str) -> int:
        """Return the number of units in stock, which is 0 for an unknown item."""
        return int((await self._stock.get(item)).one(0))

    async def restock(self, item: str, quantity: int) -> int:
        """Add units to the stock, and return the new number.

        Do not retry after an error with the outcome ``"unknown"``, because the units could be
        added twice.
        """
        await self._convert_counter(item)
        return int((await self._stock.update(item, lambda left: (left or 0) + quantity)).value)

    async def orders(self, customer: str, *, limit: int) -> list[Order]:
        """Return the customer's latest orders, newest first."""
        page = self._orders.scan(_prefix(customer), reverse=True, limit=limit, values=True)
        return [order async for found in page for order in found.values]

    async def place_order(self, customer: str) -> Order | None:
        """Order the whole cart. Return None if it holds nothing that has not been ordered yet.

        Raises `SoldOut`, and orders nothing, if any item is short. After a `DynamoError`, the
        order may or may not exist, and it is safe to call again.
        """
        cart = await self._shop.show(customer)
        place = partial(self._order, customer, cart)
        try:
            order = await self._store.transaction(place)
        except UnreadableValue:
            # Release 0.4 kept the stock in counters, which a transaction cannot read.
            for item in cart.contents():
                await self._convert_counter(item)
            order = await self._store.transaction(place)
        # Remove the ordered items from the cart. This also finishes an interrupted checkout.
        with suppress(DynamoError):  # The order stands even if the cart still shows its items.
            if order.cart != Cart():  # Do not create a cart for a customer who has none.
                await self._shop.merge(customer, order.emptied_cart())
        return order if order.cart.additions else None

    async def _order(self, customer: str, cart: Cart, tx: Transaction) -> Order:
        """Take the cart's new items from the stock, and store their order unless it is empty."""
        order = await self._next_order(customer, cart, tx)
        if wanted := order.cart.contents():
            stock = await tx.read_many(self._stock, wanted, default=0)
            for item, quantity in wanted.items():
                if stock[item] < quantity:
                    raise SoldOut(item, stock[item])
                tx.write(self._stock, item, stock[item] - quantity)
            tx.write(self._orders, _key(customer, order.number), order)
        return order

    async def _next_order(self, customer: str, cart: Cart, tx: Transaction) -> Order:
        """Return an order with the first free number, for the items that no earlier order has.

        Merging ``cart`` with an earlier order's `Order.emptied_cart` removes that order's items.
        """
        number = 1
        for latest in await self.orders(customer, limit=1):
            cart = cart.merge(latest.emptied_cart())
            number = latest.number + 1
        # The scan in `orders` is not part of the transaction, so it may be outdated. Reading the
        # next order's key here finds newer orders, and makes concurrent checkouts conflict.
        while newer := await tx.read(self._orders, _key(customer, number)):
            cart = cart.merge(newer.emptied_cart())
            number += 1
        return Order(number, datetime.now(UTC), cart)

    async def _convert_counter(self, item: str) -> None:
        """Replace a stock counter of release 0.4, which a transaction cannot use, by its number."""
        found = await self._stock.get(item)
        if any(each.type == "counter" for each in found.siblings):
            with suppress(ConditionFailed):  # Another device has converted it.
                await self._stock.put(item, found.one(), context=found)


def _key(customer: str, number: int) -> str:
    return f"{_prefix(customer)}{number:09}"


def _prefix(customer: str) -> str:
    """Return the start of the customer's order keys. Quoting keeps "ann/x" apart from "ann"."""
    return f"{quote(customer, safe='')}/"
