"""What the page shows, and what its buttons do."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec
import trio

from dynamo_py import DynamoError, carts
from shopping_cart.web.cluster import Cluster
from shopping_cart.web.shoppers import CUSTOMER, Shopper
from shopping_cart.web.store_view import CartCopy, Version, read_view
from shopping_cart.web.story import GuidedStory, Step

AUTHORS_MAX = 1000
"""For how many values it is remembered which device has stored them."""

MEET_S = 10.0
"""How long `begin_again` waits for the two sides to exchange their versions of the cart."""
LOOK_AGAIN_S = 0.1


class Screen(msgspec.Struct, frozen=True):
    """What one device shows: the items with their quantities, or an error."""

    items: dict[str, int] = {}
    error: str = ""


class ShownState(msgspec.Struct, frozen=True):
    """All that the page shows."""

    step: Step
    is_cut: bool
    met_after_s: float | None
    """How long after the network was joined all copies were equal."""
    devices: dict[str, Screen]
    copies: list[CartCopy]
    versions: list[Version]


class Demonstration:
    """Two shoppers, the network between them, and the store behind them."""

    def __init__(
        self,
        cluster: Cluster,
        shoppers: Mapping[str, Shopper],
        monotonic: Callable[[], float] = trio.current_time,
    ) -> None:
        self._cluster = cluster
        self._shoppers = shoppers
        self._monotonic = monotonic
        self._story = GuidedStory()
        self._authors: dict[bytes, str] = {}
        self._looking = trio.Lock()

    async def state(self) -> ShownState:
        """Everything as it is now."""
        async with self._looking:  # Several tabs ask one after the other.
            # In this order, no screen is older than copies that have become equal meanwhile.
            view = await read_view(self._shoppers.values(), self._authors)
            screens = {name: await _screen_of(each) for name, each in self._shoppers.items()}
        step = self._story.look(
            self._monotonic(), versions=len(view.versions), are_equal=view.are_equal
        )
        return ShownState(
            step,
            self._cluster.network.is_cut,
            self._story.met_after_s,
            screens,
            view.copies,
            sorted(view.versions.values(), key=lambda v: ([*self._shoppers, ""].index(v.by), v.id)),
        )

    def cut(self) -> None:
        """Cut the network between the two sides."""
        self._cluster.network.cut()
        self._story.cut()

    def join(self) -> None:
        """Join the two sides again."""
        self._cluster.network.join()
        self._story.join(self._monotonic())

    async def add(self, device: str, item: str) -> None:
        """Add one piece of ``item`` on a device; raises a `DynamoError`."""
        await self._shoppers[device].shop.add(CUSTOMER, item)
        await self._note_change(device)

    async def remove(self, device: str, item: str) -> None:
        """Remove ``item`` on a device; raises a `DynamoError`."""
        await self._shoppers[device].shop.remove(CUSTOMER, item)
        await self._note_change(device)

    async def merge(self) -> None:
        """Store the merged cart in place of its siblings; raises a `DynamoError`."""
        await self._shoppers["phone"].merge()

    async def begin_again(self) -> None:
        """Join the network, and fill the cart as at the beginning; raises a `DynamoError`."""
        self.join()
        with trio.move_on_after(MEET_S):  # A device can only remove what its side knows.
            while (await self.state()).step == "meet":  # noqa: ASYNC110 - the nodes meet.
                await trio.sleep(LOOK_AGAIN_S)
        await self._shoppers["phone"].begin_again()
        self._story.begin_again()

    async def _note_change(self, device: str) -> None:
        self._story.change(device)
        if len(self._authors) >= AUTHORS_MAX:
            self._authors.clear()
        self._authors[carts.encode_cart(await self._shoppers[device].show())] = device


async def _screen_of(shopper: Shopper) -> Screen:
    try:
        return Screen((await shopper.show()).contents())
    except DynamoError as error:
        return Screen(error=error.message)
