"""Removes the copies of partitions of which this node is no primary any more.

A copy is removed at once if the node that took this node's place has confirmed that it has
everything, and no hints are kept for the other primaries. Otherwise each present primary is first
sent what it lacks: the ring may have changed by a merge of two rings, without a transfer, and then
this copy may hold records that exist nowhere else. Records are removed only while the copy is
exactly what was confirmed or sent. (docs/design/ownership-transfer.md)
"""

from __future__ import annotations

import math
from functools import partial

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.ownership_transfer.receiver import TransferReceiver
from dynamo_py.maintenance.pages import Pages
from dynamo_py.maintenance.recovery.proposals import ProposalCopies
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.loop.signal import Signal

REMOVED_ROWS = 200
"""Records that are removed with one permit: a millisecond or two."""
CHECKED_PARTITIONS = 32
"""Partitions that are checked for records with one permit."""
RETRY_S = 1.0
"""Pause before copies that could not be removed are tried again."""
CHECK_S = 10.0
"""How often all partitions are checked again, for records that came late."""

log = get_logger(__name__)


class Cleanup:
    """The loop that removes copies which this node need not hold."""

    def __init__(
        self, anti_entropy: AntiEntropy, receiver: TransferReceiver, proposals: ProposalCopies
    ) -> None:
        self._anti_entropy = anti_entropy
        self._trees = anti_entropy.tree_builder.trees
        self._replica = anti_entropy.replica
        self._throttle = anti_entropy.throttle
        self._view = anti_entropy.view
        self._receiver = receiver
        self._proposals = proposals
        receiver.on_abandoned.subscribe(self.recheck_all)
        self._work = Signal()
        self._replaced: dict[int, int] = {}
        """By partition, the root hash of this copy when another node took its place."""
        self._empty: set[int] = set()
        """Partitions that need no cleanup and held nothing when they were last checked."""
        self._check_all_s = -math.inf
        """When all partitions are to be checked again."""
        self.partitions_left = 0
        """Partitions that this node still holds although it is no primary of them."""

    def notify(self) -> None:
        """Try again now: a node that was down is up."""
        self._work.set()

    def on_placement(self) -> None:
        """The ring has changed: forget confirmations for partitions that this node has again."""
        view = self._view()
        for partition in [p for p in self._replaced if view.is_primary(p, view.me)]:
            del self._replaced[partition]
        self._work.set()

    def on_replaced(self, partition: int) -> None:
        """Another node has taken this node's place, and everything that is stored here."""
        root = self._root(partition)
        if root is not None and self._is_unneeded(partition):
            self._replaced[partition] = root

    def recheck_all(self) -> None:
        """Check all partitions again, and compare each with its primaries before it is removed."""
        self._replaced.clear()
        self._check_all_s = -math.inf
        self._work.set()

    async def run(self) -> None:
        """Remove copies that are not needed, until cancelled."""
        while True:
            unneeded = await self._unneeded_partitions()
            self.partitions_left = len(unneeded)
            for partition in unneeded:
                try:
                    await self._remove(partition)
                    self.partitions_left -= 1
                except DynamoError as error:
                    log.debug("copy not removed", partition=partition, reason=error.message)
            with trio.move_on_after(RETRY_S if self.partitions_left else CHECK_S):
                await self._work.wait()

    async def _unneeded_partitions(self) -> list[int]:
        """The partitions of which this node holds records that it does not need."""
        if trio.current_time() >= self._check_all_s:
            self._check_all_s = trio.current_time() + CHECK_S
            self._empty.clear()
        found = []
        checked = 0
        for partition in range(self._view().ring.partitions):
            if not self._is_unneeded(partition):
                self._empty.discard(partition)
            elif partition not in self._empty:
                if checked % CHECKED_PARTITIONS == 0:
                    await self._throttle.permit()
                checked += 1
                if self._holds_any(partition):
                    found.append(partition)
                else:
                    self._trees.drop(partition)
                    self._empty.add(partition)
        return found

    def _is_unneeded(self, partition: int) -> bool:
        view = self._view()
        is_needed = view.is_primary(partition, view.me) or self._receiver.is_receiving(partition)
        return not is_needed

    def _holds_any(self, partition: int) -> bool:
        page = self._replica.scan(partition, b"", 1)
        return bool(page.rows or page.damaged_keys) or self._proposals.holds_any(partition)

    async def _remove(self, partition: int) -> None:
        """Remove the copy once others have all of it; raises if that is not possible now."""
        if self._receiver.is_recently_started():
            raise NodeUnavailable("this node has just started: the copy may be needed")
        if self._proposals.holds_any(partition):
            await self._proposals.drop(partition)
        compared_placement = None
        root = self._root(partition)
        # The successor may be the node that keeps a hint, and was counted for it in the write's
        # quorum. Its copy is on the same disk, so this one may be the only other.
        is_hinted = not self._view().hinted.isdisjoint(self._view().route(partition).primaries)
        if root is None or self._replaced.pop(partition, None) != root or is_hinted:
            compared_placement = self._view().placement.digest(partition)
            root = await self._send_to_primaries(partition)
        removed = 0
        read = partial(self._replica.scan, partition, limit=REMOVED_ROWS)
        async for page in Pages(self._throttle.permit, read):
            placement_digest = self._view().placement.digest(partition)
            if compared_placement not in (None, placement_digest) or not self._is_unneeded(
                partition
            ):
                raise NodeUnavailable("the ring is changing")
            if root is None or self._root(partition) != root:
                raise NodeUnavailable("the copy has changed meanwhile")
            removed += self._replica.drop(partition, page)
            root = self._root(partition)
        self._trees.drop(partition)
        log.info("copy removed", partition=partition, records=removed)

    async def _send_to_primaries(self, partition: int) -> int:
        """Send each primary what it lacks; return the root hash of this copy from before."""
        view = self._view()
        root = (await self._anti_entropy.tree_builder.wait_built(partition)).root()
        for primary in view.preference_list(partition).primaries:
            if not view.is_up(primary):
                raise NodeUnavailable(f"{view.name_of(primary)} is down")
            outcome = await self._anti_entropy.exchange(partition, primary, is_fetching=False)
            if outcome.failed:
                raise NodeUnavailable(f"{view.name_of(primary)} has not stored all records")
        return root

    def _root(self, partition: int) -> int | None:
        """The root hash of the copy as it is; None if its hash tree is not built."""
        tree = self._trees.tree(partition)
        return None if tree is None else tree.root()
