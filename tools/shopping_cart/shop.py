"""Adds, removes and shows items in customers' carts, using only the public API.

If two devices change a cart concurrently, the store keeps both versions as siblings, and the next
change merges them. See `dynamo_py.carts` for the merge rules.
"""

from __future__ import annotations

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
        cart = carts.Cart()

        def change(value: bytes | None) -> bytes:
            nonlocal cart
            cart = _cart_of(value).add(tag, item, quantity)
            return carts.encode_cart(cart)

        await self._carts.update(customer, change, resolve=dynamo_py.resolve.cart)
        return cart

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


def _cart_of(value: bytes | None) -> carts.Cart:
    return carts.Cart() if value is None else carts.decode_cart(value)
