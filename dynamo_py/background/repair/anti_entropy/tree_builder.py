"""Builds the Merkle trees that anti-entropy needs, reading one page per throttle permit."""

from __future__ import annotations

from functools import partial

import trio

from dynamo_py.background.throttle import Throttle
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.trees.hash_tree import HashTree
from dynamo_py.storage.replica.trees.range_digests import RangeDigests
from dynamo_py.storage.replica.trees.saved_trees import SavedTrees
from dynamo_py.storage.replica.trees.trees import Trees

RENEW_S = 7 * 24 * 3600.0
"""Age at which a Merkle tree is rebuilt. A saved tree keeps its age across restarts."""
RENEW_CHECK_S = 600.0
"""Interval between checks for trees that have reached that age."""

RANGES_S = 5.0
"""Interval between checks for key ranges that writes have split, and whose digests must be
recomputed. Because of the delay, many writes to one range cost only one scan."""

SAVE_S = 2.0
"""Interval between checks for trees that should be saved."""


async def save_trees(saved: SavedTrees) -> None:
    """Save new trees and keep their journal short, until cancelled.

    Like a checkpoint, this has to keep up with the writes, so it does not wait for the throttle.
    """
    while True:
        await trio.sleep(SAVE_S)
        commits = Commits()
        while saved.step(commits.add()):
            await commits.wait()
            commits = Commits()


class TreeBuilder:
    """The background loops that build Merkle trees and periodically rebuild them."""

    def __init__(self, trees: Trees, throttle: Throttle) -> None:
        self.trees = trees
        self._throttle = throttle
        self._permit_left = 0.0
        """The unused part of the latest permit. Small replicas share a permit."""
        self._wanted = Signal()
        self._built = trio.Event()
        trees.on_wanted.subscribe(self._wanted.set)

    async def run(self) -> None:
        """Build each tree that has been requested, until cancelled."""
        while True:
            unbuilt = self.trees.unbuilt()
            if not unbuilt:
                self._wake_waiters()  # A saved tree may have replaced an unfinished tree.
                await self._wanted.wait()
            for partition in unbuilt:
                await self._build(partition)

    async def renew(self) -> None:
        """Rebuild the trees that are `RENEW_S` old, one at a time, until cancelled.

        Rebuilding reads every record, so it finds records that have been damaged on disk since they
        were last read.
        """
        while True:
            await trio.sleep(RENEW_CHECK_S)
            for partition in self.trees.partitions:
                if self.trees.age_s(partition) >= RENEW_S:
                    self.trees.mark_dirty(partition)
                    await self._build(partition)

    async def read_ranges(self) -> None:
        """Recompute the digests of key ranges that writes have split, until cancelled.

        A partition is *uncut* while it has a new range boundary whose digests are not computed yet.
        """
        revision = None
        uncut: list[int] = []
        while True:
            await trio.sleep(RANGES_S)
            # Search all trees again only if work was left, or if any tree has changed.
            if uncut or revision != self.trees.revision:
                revision = self.trees.revision
                uncut = self.trees.uncut()
            for partition in uncut:
                while await self.trees.prefetch.run(partial(self.trees.read_range, partition)):
                    await self._throttle.permit()

    async def _build(self, partition: int) -> None:
        """Build the partition's tree page by page. A short page uses only part of a permit."""
        while self.trees.is_building(partition):
            if self._permit_left <= 0:
                await self._throttle.permit()
                self._permit_left = 1
            cost = await self.trees.prefetch.run(partial(self.trees.build_page, partition))
            self._permit_left -= cost
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._built.set()
        self._built = trio.Event()

    async def wait_built(self, partition: int) -> HashTree:
        """Wait until the partition's tree is built, and return it. It is valid until you await."""
        while (tree := self.trees.tree(partition)) is None:
            await self._built.wait()
        return tree

    async def wait_ranges(self, partition: int) -> RangeDigests:
        """Like `wait_built`, but return the partition's range digests."""
        await self.wait_built(partition)
        return self.trees.by_partition[partition].ranges
