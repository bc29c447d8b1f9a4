"""Adds, removes and shows items in customers' carts, using only the public API.

If two devices change a cart concurrently, the store keeps both versions as siblings, and the next
change merges them. See `dynamo_py.carts` for the merge rules.
"""

from __future__ import annotations

import dynamo_py
from dynamo_py import carts

BUCKET = "carts"
EMPTY = carts.Cart()


class CartCodec:
    """Stores carts in the format of `dynamo_py.carts`, which the resolver ``"cart"`` can merge."""

    encode = staticmethod(carts.encode_cart)
    decode = staticmethod(carts.decode_cart)


class Shop:
    """Access to the carts from one device, such as a browser session."""

    def __init__(self, store: dynamo_py.Store, *, device: str) -> None:
        """``device`` identifies the items that this object adds, so it must never be reused."""
        self.device = device
        self._carts = store.bucket(BUCKET, codec=CartCodec(), resolver=carts.merge_all)
        self._additions = 0

    def new_tag(self) -> carts.Tag:
        """Return a unique tag for the next item that this device adds."""
        self._additions += 1
        return carts.Tag(self.device, self._additions)

    async def show(self, customer: str) -> carts.Cart:
        """Return the customer's cart with any siblings merged. A new customer's cart is empty."""
        return (await self._carts.get(customer)).one(EMPTY)

    async def add(self, customer: str, item: str, quantity: int = 1) -> carts.Cart:
        """Add ``quantity`` of ``item``, and return the cart as it was stored.

        If this raises an error whose ``outcome`` is ``"unknown"``, the item may have been added.
        Call `show` to check before you retry.
        """
        tag = self.new_tag()

        def change(cart: carts.Cart | None) -> carts.Cart:
            return (cart or EMPTY).add(tag, item, quantity)

        return (await self._carts.update(customer, change)).value

    async def merge(self, customer: str, other: carts.Cart) -> carts.Cart:
        """Merge ``other`` into the customer's cart, and return the cart as it was stored."""
        return (await self._carts.update(customer, lambda cart: other.merge(cart or EMPTY))).value

    async def remove(self, customer: str, item: str) -> bool:
        """Remove ``item`` from the cart. Return False if it was not in the cart."""
        was_there = False

        def change(cart: carts.Cart | None) -> carts.Cart | dynamo_py.Deletion:
            nonlocal was_there
            was_there = cart is not None and item in cart.contents()
            # Do not create a cart for a customer who has none.
            return dynamo_py.DELETE if cart is None else cart.remove(item)

        await self._carts.update(customer, change)
        return was_there


def listed(cart: carts.Cart) -> str:
    """Format a cart's contents as text, such as ``2 apples, 1 bread``."""
    return ", ".join(f"{n} {item}" for item, n in cart.contents().items()) or "nothing"
