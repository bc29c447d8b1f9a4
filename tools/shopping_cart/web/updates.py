"""Follows the shop's buckets with the change feed, and tells open pages to update."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import trio

from dynamo_py import DynamoError, Store
from dynamo_py.server.http.serving.event_streams import COMMENT_S
from shopping_cart.checkout import ORDERS, STOCK
from shopping_cart.shop import BUCKET

RESTART_S = 1.0
"""Pause before a feed that has failed starts again."""


class Updates:
    """Sends a server-sent event to every open page when the shop's state changes."""

    def __init__(self) -> None:
        self._changed = trio.Event()

    def announce(self) -> None:
        """Tell all pages to fetch the state again."""
        self._changed.set()
        self._changed = trio.Event()

    async def follow(self, store: Store) -> None:
        """Announce each change to the carts, the stock and the orders, until cancelled."""
        async with trio.open_nursery() as nursery:
            for bucket in (BUCKET, STOCK, ORDERS):
                nursery.start_soon(self._follow_bucket, store, bucket)

    async def _follow_bucket(self, store: Store, bucket: str) -> None:
        while True:
            with suppress(DynamoError):
                async for _ in store.bucket(bucket, codec="raw").changes():
                    self.announce()
            await trio.sleep(RESTART_S)

    async def events(self) -> AsyncIterator[bytes]:
        """Yield one page's events. The first event makes a page catch up after it reconnects."""
        while True:
            # Take the event first, so that a change during the `yield` is not missed.
            changed = self._changed
            yield b"data: changed\n\n"
            while not changed.is_set():
                with trio.move_on_after(COMMENT_S) as quiet:
                    await changed.wait()
                if quiet.cancelled_caught:
                    # A line that starts with a colon is a comment, which browsers ignore.
                    yield b": keep-alive\n"
