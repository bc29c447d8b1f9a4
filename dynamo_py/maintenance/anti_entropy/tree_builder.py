"""Builds the hash trees that exchanges need, a page with each permit of background work."""

from __future__ import annotations

import trio

from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.replica.trees.hash_tree import HashTree
from dynamo_py.replica.trees.trees import Trees
from dynamo_py.runtime.loop.signal import Signal

RENEW_S = 7 * 24 * 3600.0
"""Each tree is built again within this time."""

RANGES_S = 5.0
"""How often split ranges are looked for: many writes to one of them cost one scan."""


class TreeBuilder:
    """The loop that builds trees, and one that has them built again."""

    def __init__(self, trees: Trees, throttle: Throttle) -> None:
        self.trees = trees
        self._throttle = throttle
        self._wanted = Signal()
        self._built = trio.Event()
        trees.on_wanted.subscribe(self._wanted.set)

    async def run(self) -> None:
        """Build each tree that is wanted, until cancelled."""
        while True:
            unbuilt = self.trees.unbuilt()
            if not unbuilt:
                await self._wanted.wait()
            for partition in unbuilt:
                await self._build(partition)

    async def renew(self) -> None:
        """Have the trees built again in turns, until cancelled.

        That reads every record, and so finds those that were damaged on the disk since they were
        read last.
        """
        last = -1
        while True:
            await trio.sleep(RENEW_S / max(1, len(self.trees.partitions)))
            partitions = self.trees.partitions
            if partitions:
                last = next((each for each in partitions if each > last), partitions[0])
                self.trees.mark_dirty(last)

    async def read_ranges(self) -> None:
        """Learn what ranges have that writes have split, until cancelled."""
        while True:
            await trio.sleep(RANGES_S)
            for partition in self.trees.partitions:
                while self.trees.read_range(partition):
                    await self._throttle.permit()

    async def _build(self, partition: int) -> None:
        while self.trees.is_building(partition):
            await self._throttle.permit()
            self.trees.build_page(partition)
        self._built.set()
        self._built = trio.Event()

    async def wait_built(self, partition: int) -> HashTree:
        """Wait until the partition's tree is built, and return it. Use it before the next await."""
        while (tree := self.trees.tree(partition)) is None:
            await self._built.wait()
        return tree
