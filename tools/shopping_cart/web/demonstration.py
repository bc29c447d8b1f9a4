"""The state that the demo page shows, and the actions behind its buttons."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec
import trio

from dynamo_py import DynamoError, carts
from shopping_cart.web.cluster import Cluster
from shopping_cart.web.sales import DELIVERY, SHELF, Sales, check_out, read_sales
from shopping_cart.web.shoppers import CUSTOMER, Shopper
from shopping_cart.web.store_view import CartCopy, Version, read_view
from shopping_cart.web.story import GuidedStory, Step
from shopping_cart.web.updates import Updates

AUTHORS_MAX = 1000
"""Maximum number of cart values for which the demo remembers the device that wrote them."""

CONVERGE_S = 10.0
"""How long `reset` waits for the two sides to exchange their versions of the cart."""
POLL_S = 0.1


class Screen(msgspec.Struct, frozen=True):
    """The contents of one device's screen: the items with their quantities, or an error."""

    items: dict[str, int] = {}
    error: str = ""


class ShownState(msgspec.Struct, frozen=True):
    """The complete state that the page displays."""

    step: Step
    is_cut: bool
    met_after_s: float | None
    """Time from reconnecting the network until all replicas were equal."""
    devices: dict[str, Screen]
    copies: list[CartCopy]
    versions: list[Version]
    sales: Sales | None
    """None while the stock and the orders cannot be read."""
    notices: dict[str, str]
    """The result of each device's last checkout, until the cart is changed again."""


class Demonstration:
    """The running demo: two devices, the cluster, and the network between its two sides."""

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
        self._notices: dict[str, str] = {}
        self._state_lock = trio.Lock()
        self.updates = Updates()

    async def follow_changes(self) -> None:
        """Announce the store's changes to open pages, until cancelled."""
        await self.updates.follow(self._shoppers["phone"].store)

    async def state(self) -> ShownState:
        """Read and return the current state of the devices and the nodes."""
        async with self._state_lock:  # Serialize requests from several browser tabs.
            # Read the replicas before the screens, so that the page never shows converged replicas
            # next to an outdated screen.
            view = await read_view(self._shoppers.values(), self._authors)
            screens = {name: await _screen_of(each) for name, each in self._shoppers.items()}
            # During a split, each strong key is readable on only one side.
            is_cut = self._cluster.network.is_cut
            sales = None if is_cut else await read_sales(self._shoppers["phone"].checkout)
        step = self._story.next_step(
            self._monotonic(), versions=len(view.versions), are_equal=view.are_equal
        )
        authors = [*self._shoppers, ""]  # Versions by an unknown device come last.
        versions = sorted(
            view.versions.values(), key=lambda version: (authors.index(version.by), version.id)
        )
        return ShownState(
            step=step,
            is_cut=self._cluster.network.is_cut,
            met_after_s=self._story.met_after_s,
            devices=screens,
            copies=view.copies,
            versions=versions,
            sales=sales,
            notices=dict(self._notices),
        )

    def cut(self) -> None:
        """Cut the network between the two sides."""
        self._cluster.network.cut()
        self._story.cut()

    def join(self) -> None:
        """Reconnect the two sides of the network."""
        self._cluster.network.join()
        self._story.join(self._monotonic())

    async def add(self, device: str, item: str) -> None:
        """Add one unit of ``item`` on a device. Raises `DynamoError` on failure."""
        await self._shoppers[device].shop.add(CUSTOMER, item)
        await self._record_change(device)

    async def remove(self, device: str, item: str) -> None:
        """Remove ``item`` on a device. Raises `DynamoError` on failure."""
        await self._shoppers[device].shop.remove(CUSTOMER, item)
        await self._record_change(device)

    async def check_out(self, device: str) -> None:
        """Order the cart on a device, and show the result on its screen."""
        shopper = self._shoppers[device]
        before = await shopper.show()
        self._notices[device] = "Checking out …"
        self.updates.announce()
        try:
            notice = await check_out(shopper.checkout, before)
        finally:
            self._notices.pop(device, None)
        # A successful checkout empties the cart, which counts as a change by this device.
        if await shopper.show() != before:
            await self._record_change(device)
        self._notices[device] = notice

    async def restock(self) -> None:
        """Add a delivery of every item to the stock. Raises `DynamoError` on failure."""
        for item in SHELF:
            await self._shoppers["phone"].checkout.restock(item, DELIVERY)

    async def merge(self) -> None:
        """Replace the cart's siblings with the merged cart. Raises `DynamoError` on failure."""
        await self._shoppers["phone"].merge()

    async def reset(self) -> None:
        """Reconnect the network and restore the initial cart. Raises `DynamoError` on failure."""
        self.join()
        with trio.move_on_after(CONVERGE_S):  # A device can only remove items that it can see.
            # The step is "meet" until both sides have both versions of the cart.
            while (await self.state()).step == "meet":  # noqa: ASYNC110 - polling.
                await trio.sleep(POLL_S)
        await self._shoppers["phone"].reset()
        self._story.reset()
        self._notices.clear()

    async def _record_change(self, device: str) -> None:
        """Advance the story, and remember that ``device`` wrote the cart's current value."""
        self._story.change(device)
        self._notices.clear()
        if len(self._authors) >= AUTHORS_MAX:
            self._authors.clear()
        self._authors[carts.encode_cart(await self._shoppers[device].show())] = device


async def _screen_of(shopper: Shopper) -> Screen:
    try:
        return Screen((await shopper.show()).contents())
    except DynamoError as error:
        return Screen(error=error.message)
