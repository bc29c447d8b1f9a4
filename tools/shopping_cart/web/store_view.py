"""Reads each node's own replica of the cart, so that the page can show them side by side."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec
import trio

from dynamo_py import DynamoError, Fetched, carts
from shopping_cart.shop import BUCKET
from shopping_cart.web.shoppers import CUSTOMER, Shopper

READ_S = 1.0
"""Timeout for reading a node's replica. A node that was just killed does not reply."""


class Version(msgspec.Struct, frozen=True):
    """One version of the cart. Concurrent versions are siblings."""

    id: str
    by: str
    """The device that wrote this version, or an empty string if unknown."""
    items: dict[str, int]


class CartCopy(msgspec.Struct, frozen=True):
    """One node's replica of the cart."""

    node: str
    device: str
    """The device on the same side of the network as this node."""
    console: str
    """The address of the node's console."""
    is_up: bool
    versions: list[str] = []
    kept_for: list[str] = []
    """The unreachable nodes for which this node holds the cart as a hint."""


@dataclass
class StoreView:
    """Every node's replica of the cart, and the versions that the replicas contain."""

    copies: list[CartCopy] = field(default_factory=list)
    versions: dict[str, Version] = field(default_factory=dict)

    @property
    def are_equal(self) -> bool:
        """Whether all nodes are up, and all nodes that store the cart have the same versions."""
        held = [set(copy.versions) for copy in self.copies if copy.versions]
        return all(copy.is_up for copy in self.copies) and all(each == held[0] for each in held)


async def read_view(shoppers: Iterable[Shopper], authors: Mapping[bytes, str]) -> StoreView:
    """Read each node's replica. ``authors`` maps a stored value to the device that wrote it."""
    copies_by_node: dict[str, CartCopy] = {}
    view = StoreView()

    async def read_side(shopper: Shopper) -> None:
        kept_for = await _kept_for(shopper)
        for node in shopper.nodes:
            copy = await _copy_of(shopper, node.name)
            siblings = () if copy is None else copy.siblings
            for sibling in siblings:
                items = carts.decode_cart(sibling.value).contents()
                author = authors.get(sibling.value, "")
                # A dot is the unique id of a write, so it identifies a version across all nodes.
                view.versions[sibling.dot] = Version(sibling.dot, author, items)
            copies_by_node[node.name] = CartCopy(
                node=node.name,
                device=shopper.name,
                console=f"http://{node.http}/",
                is_up=copy is not None,
                versions=[sibling.dot for sibling in siblings],
                kept_for=kept_for.get(node.name, []),
            )

    devices = tuple(shoppers)
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(read_side, device)
    view.copies = [copies_by_node[node.name] for device in devices for node in device.nodes]
    return view


async def _copy_of(shopper: Shopper, node: str) -> Fetched | None:
    """Return a node's own replica, including any hint, or None if the node does not reply."""
    try:
        return await shopper.bucket.get(CUSTOMER, node=node, timeout=READ_S)
    except DynamoError:
        return None


async def _kept_for(shopper: Shopper) -> dict[str, list[str]]:
    """Map each node to the targets of its hints, as seen from the shopper's side of the network."""
    try:
        found = await shopper.store.admin.explain(BUCKET, CUSTOMER, timeout=READ_S)
    except DynamoError:
        return {}
    return {holding.node: holding.hinted_for for holding in found.holdings}
