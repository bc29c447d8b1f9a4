"""Adds, removes and shows items in customers' carts, using only the public API.

If two devices change a cart concurrently, the store keeps both versions as siblings, and the next
change merges them. See `dynamo_py.carts` for the merge rules.
"""

from __future__ import annotations

from collections.abc import Callable

import dynamo_py
from dynamo_py import carts

BUCKET = "carts"


class Shop:
    """Access to the carts from one device, such as a browser session."""

    def __init__(self, store: dynamo_py.Store, *, device: str) -> None:
        """``device`` identifies the items that this object adds, so it must never be reused."""
        self.device = device
        self._carts = store.bucket(BUCKET, codec="raw")
        self._additions = 0

    def new_tag(self) -> carts.Tag:
        """Return a unique tag for the next item that this device adds."""
        self._additions += 1
        return carts.Tag(self.device, self._additions)

    async def show(self, customer: str) -> carts.Cart:
        """Return the customer's cart with any siblings merged. A new customer's cart is empty."""
        found = await self._carts.get(customer)
        return carts.decode_cart(carts.merge_values(found.values))

    async def add(self, customer: str, item: str, quantity: int = 1) -> carts.Cart:
        """Add ``quantity`` of ``item``, and return the cart as it was stored.

        If this raises an error whose ``outcome`` is ``"unknown"``, the item may have been added.
        Call `show` to check before you retry.
        """
        tag = self.new_tag()
        return await self._update(customer, lambda cart: cart.add(tag, item, quantity))

    async def merge(self, customer: str, other: carts.Cart) -> carts.Cart:
        """Merge ``other`` into the customer's cart, and return the cart as it was stored."""
        return await self._update(customer, other.merge)

    async def remove(self, customer: str, item: str) -> bool:
        """Remove ``item`` from the cart. Return False if it was not in the cart."""
        was_there = False

        def change(value: bytes | None) -> object:
            nonlocal was_there
            cart = _cart_of(value)
            was_there = item in cart.contents()
            if value is None:
                return dynamo_py.DELETE  # Do not create a cart for a customer who has none.
            return carts.encode_cart(cart.remove(item))

        await self._carts.update(customer, change, resolve=dynamo_py.resolve.cart)
        return was_there

    async def _update(
        self, customer: str, change: Callable[[carts.Cart], carts.Cart]
    ) -> carts.Cart:
        updated = await self._carts.update(
            customer,
            lambda value: carts.encode_cart(change(_cart_of(value))),
            resolve=dynamo_py.resolve.cart,
        )
        return carts.decode_cart(updated.value)


def listed(cart: carts.Cart) -> str:
    """Format a cart's contents as text, such as ``2 apples, 1 bread``."""
    return ", ".join(f"{n} {item}" for item, n in cart.contents().items()) or "nothing"


def _cart_of(value: bytes | None) -> carts.Cart:
    return carts.Cart() if value is None else carts.decode_cart(value)
