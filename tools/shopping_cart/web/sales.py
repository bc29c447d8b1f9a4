"""The stock and the orders that the demo page shows, and the results of its checkout buttons."""

from __future__ import annotations

from contextlib import suppress

import msgspec
import trio

from dynamo_py import DynamoError
from dynamo_py.carts import Cart
from shopping_cart.checkout import Checkout, SoldOut
from shopping_cart.web.shoppers import CUSTOMER

SHELF = ("apples", "bread", "cheese", "tea")
"""The items that the shop keeps in stock. Any other item is delivered for each order."""
DELIVERY = 3
"""Number of units of each item in one delivery."""
ORDERS_SHOWN = 5
READ_S = 1.0
"""Timeout for reading the stock and the orders, so that the rest of the page stays responsive."""


class ShownOrder(msgspec.Struct, frozen=True):
    """An order as the page lists it."""

    number: int
    items: dict[str, int]


class Sales(msgspec.Struct, frozen=True):
    """The stock of each item, and the latest orders, newest first."""

    stock: dict[str, int] = {}
    orders: list[ShownOrder] = []


async def read_sales(checkout: Checkout) -> Sales | None:
    """Return the stock and the orders, or None if they cannot be read in time."""
    with trio.move_on_after(READ_S), suppress(DynamoError):
        orders = await checkout.orders(CUSTOMER, limit=ORDERS_SHOWN)
        return Sales(
            {item: await checkout.stock(item) for item in SHELF},
            [ShownOrder(order.number, order.cart.contents()) for order in orders],
        )
    return None


async def check_out(checkout: Checkout, cart: Cart) -> str:
    """Order the customer's cart, and return the message for the device's screen."""
    try:
        for item, quantity in cart.contents().items():
            if item not in SHELF:
                await checkout.restock(item, quantity)
        order = await checkout.place_order(CUSTOMER)
    except SoldOut as error:
        return f"Sorry: {error}."
    except DynamoError as error:
        if not error.retryable:
            raise
        return (
            "The checkout could not reach a majority of the replicas. It is safe to try again"
            " when the network is connected."
        )
    return f"Order {order.number} is placed." if order else "The cart is empty or already ordered."
