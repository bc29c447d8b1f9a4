"""A shopping cart CRDT that several devices can change concurrently.

Use the resolver `dynamo_py.resolve.cart` to merge concurrent versions of a cart.
"""

# Start with `cart`. `tags` tracks the additions that a cart has seen, and `codec` encodes it.

from __future__ import annotations

from dynamo_py.carts.cart import (
    ITEM_CHARACTERS_MAX,
    QUANTITY_MAX,
    Addition,
    Cart,
    merge_all,
)
from dynamo_py.carts.codec import (
    BrokenCart,
    decode_cart,
    encode_cart,
    merge_documents,
    merge_values,
)
from dynamo_py.carts.tags import Tag

__all__ = [
    "ITEM_CHARACTERS_MAX",
    "QUANTITY_MAX",
    "Addition",
    "BrokenCart",
    "Cart",
    "Tag",
    "decode_cart",
    "encode_cart",
    "merge_all",
    "merge_documents",
    "merge_values",
]
