"""The customer's two devices. Each can only reach the nodes on its own side of the network."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from msgspec.structs import replace

import dynamo_py
from dynamo_py import carts
from dynamo_py.client.connecting import connect_in
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.real_environment import TcpTransport, real_environment
from dynamo_py.runtime.environment import Connection
from shopping_cart.checkout import Checkout
from shopping_cart.shop import BUCKET, Shop
from shopping_cart.web.sides import DemoNode

CUSTOMER = "alice"
DEVICES = {"phone": "west", "laptop": "east"}
"""The side of the network that each device is on."""
INITIAL_ITEMS = {"apples": 2, "bread": 1}
"""The cart's initial contents, so that the user has something to remove."""


class OneSideTransport(TcpTransport):
    """A transport that only connects to the given nodes.

    Without this restriction, a client would use every node that it discovers.
    """

    def __init__(self, nodes: Iterable[DemoNode]) -> None:
        super().__init__()
        self._addresses = {node.client for node in nodes}

    async def connect(self, address: str) -> Connection:
        """See `Transport.connect`. Raises `NodeUnavailable` for a node on the other side."""
        if address not in self._addresses:
            raise NodeUnavailable(f"{address} is on the other side")
        return await super().connect(address)


@dataclass(slots=True)
class Shopper:
    """One device. ``name`` is ``phone`` or ``laptop``."""

    name: str
    nodes: tuple[DemoNode, ...]
    """The nodes on this device's side of the network."""
    store: dynamo_py.Store
    shop: Shop

    @property
    def bucket(self) -> dynamo_py.Bucket:
        """The bucket that holds the carts, with values as raw bytes."""
        return self.store.bucket(BUCKET, codec="raw")

    @property
    def checkout(self) -> Checkout:
        """The stock and the orders, as this device reaches them."""
        return Checkout(self.store, self.shop)

    async def show(self) -> carts.Cart:
        """Return the cart as this device sees it, with any siblings merged."""
        return await self.shop.show(CUSTOMER)

    async def merge(self) -> None:
        """Replace the cart's siblings with the merged cart."""
        await self.bucket.update(CUSTOMER, lambda cart: cart, resolve=dynamo_py.resolve.cart)

    async def reset(self) -> None:
        """Reset the cart to its initial items.

        Items are removed individually instead of deleting the key, because the cart must keep a
        record of the removals.
        """
        for item in (await self.show()).contents():
            await self.shop.remove(CUSTOMER, item)
        for item, quantity in INITIAL_ITEMS.items():
            await self.shop.add(CUSTOMER, item, quantity)


@asynccontextmanager
async def shopper(name: str, nodes: tuple[DemoNode, ...], *, visit: str) -> AsyncIterator[Shopper]:
    """Yield a device that is connected to ``nodes``. ``visit`` must be unique to this demo run."""
    environment = replace(real_environment(), transport=OneSideTransport(nodes))
    async with connect_in(environment, tuple(node.client for node in nodes)) as store:
        yield Shopper(name, nodes, store, Shop(store, device=f"{name}-{visit}"))
