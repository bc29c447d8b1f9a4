"""The two devices on which one customer shops. Each reaches the nodes of its own side alone."""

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
from shopping_cart.shop import BUCKET, Shop
from shopping_cart.web.sides import Place

CUSTOMER = "alice"
DEVICES = {"phone": "west", "laptop": "east"}
"""The side of the network that each device is on."""
FIRST_ITEMS = {"apples": 2, "bread": 1}
"""What is in the cart at the beginning, so that something can be removed as well."""


class NearNodes(TcpTransport):
    """Connects to these nodes alone. Without it, a client uses every node that it learns of."""

    def __init__(self, nodes: Iterable[Place]) -> None:
        self._addresses = {node.client for node in nodes}

    async def connect(self, address: str) -> Connection:
        """As `Transport.connect`; raises `NodeUnavailable` for any other node."""
        if address not in self._addresses:
            raise NodeUnavailable(f"{address} is on the other side")
        return await super().connect(address)


@dataclass(slots=True)
class Shopper:
    """One device. ``name`` is ``phone`` or ``laptop``."""

    name: str
    nodes: tuple[Place, ...]
    """Those of its side."""
    store: dynamo_py.Store
    shop: Shop

    @property
    def bucket(self) -> dynamo_py.Bucket:
        """The bucket with the carts, as bytes."""
        return self.store.bucket(BUCKET, codec="raw")

    async def show(self) -> carts.Cart:
        """The cart as this device shows it, merged from whatever siblings there are."""
        return await self.shop.show(CUSTOMER)

    async def merge(self) -> None:
        """Store the merged cart in place of its siblings."""
        await self.bucket.update(CUSTOMER, lambda cart: cart, resolve=dynamo_py.resolve.cart)

    async def begin_again(self) -> None:
        """Put the first items into the cart, and nothing else.

        An empty cart is not deleted: it still has to say what was removed.
        """
        for item in (await self.show()).contents():
            await self.shop.remove(CUSTOMER, item)
        for item, quantity in FIRST_ITEMS.items():
            await self.shop.add(CUSTOMER, item, quantity)


@asynccontextmanager
async def shopper(name: str, nodes: tuple[Place, ...], *, visit: str) -> AsyncIterator[Shopper]:
    """A device that is connected to ``nodes``. ``visit`` differs each time that the demo runs."""
    environment = replace(real_environment(), transport=NearNodes(nodes))
    async with connect_in(environment, tuple(node.client for node in nodes)) as store:
        yield Shopper(name, nodes, store, Shop(store, device=f"{name}-{visit}"))
