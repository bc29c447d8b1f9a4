"""What each node holds of the cart, read from the nodes themselves."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec
import trio

from dynamo_py import DynamoError, Fetched, carts
from shopping_cart.shop import BUCKET
from shopping_cart.web.shoppers import CUSTOMER, Shopper

READ_S = 1.0
"""How long a node may take to show its copy. One that was just killed does not answer."""


class Version(msgspec.Struct, frozen=True):
    """One value of the cart. If there are several, they are siblings."""

    id: str
    by: str
    """The device that has stored it; empty if that is not known."""
    items: dict[str, int]


class CartCopy(msgspec.Struct, frozen=True):
    """What one node holds."""

    node: str
    device: str
    """The device on its side."""
    console: str
    """The address of the node's console."""
    is_up: bool
    versions: list[str] = []
    kept_for: list[str] = []
    """The nodes for which it keeps the cart, since they could not be reached."""


@dataclass
class StoreView:
    """The copies of all nodes, and the versions in them."""

    copies: list[CartCopy] = field(default_factory=list)
    versions: dict[str, Version] = field(default_factory=dict)

    @property
    def are_equal(self) -> bool:
        """Whether all nodes are up, and all that have the cart have the same versions of it."""
        held = [set(copy.versions) for copy in self.copies if copy.versions]
        return all(copy.is_up for copy in self.copies) and all(each == held[0] for each in held)


async def read_view(shoppers: Iterable[Shopper], authors: Mapping[bytes, str]) -> StoreView:
    """Ask each node for its own copy. ``authors`` has the device that has stored a value."""
    found: dict[str, CartCopy] = {}
    view = StoreView()

    async def read_side(shopper: Shopper) -> None:
        kept_for = await _kept_for(shopper)
        for place in shopper.nodes:
            copy = await _copy_of(shopper, place.name)
            for sibling in () if copy is None else copy.siblings:
                items = carts.decode_cart(sibling.value).contents()
                author = authors.get(sibling.value, "")
                view.versions[sibling.dot] = Version(sibling.dot, author, items)
            found[place.name] = CartCopy(
                place.name,
                shopper.name,
                f"http://{place.http}/",
                copy is not None,
                [] if copy is None else [sibling.dot for sibling in copy.siblings],
                kept_for.get(place.name, []),
            )

    both = tuple(shoppers)
    async with trio.open_nursery() as nursery:
        for each in both:
            nursery.start_soon(read_side, each)
    view.copies = [found[place.name] for each in both for place in each.nodes]
    return view


async def _copy_of(shopper: Shopper, node: str) -> Fetched | None:
    """A node's own copy, with its hint; None if it does not answer."""
    try:
        return await shopper.bucket.get(CUSTOMER, node=node, timeout=READ_S)
    except DynamoError:
        return None


async def _kept_for(shopper: Shopper) -> dict[str, list[str]]:
    """The nodes for which each node keeps a hint, as far as the shopper's side knows."""
    try:
        found = await shopper.store.admin.explain(BUCKET, CUSTOMER, timeout=READ_S)
    except DynamoError:
        return {}
    return {holding.node: holding.hinted_for for holding in found.holdings}
