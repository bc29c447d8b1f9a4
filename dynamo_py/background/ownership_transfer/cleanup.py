"""Deletes this node's replicas of partitions for which it is no longer a primary.

A replica is deleted immediately if the node that replaced this node has confirmed that it has all
the data, no hints are waiting for any of the primaries, and that node's machine has no hint in the
partition.

Otherwise, this node first sends each current primary the records that the primary is missing. The
ring may have changed without a transfer, through a merge of two rings, and then this replica may
hold records that exist nowhere else.

A replica also stays until the primaries have taken over its change log
(`dynamo_py.background.copying.former_logs`), and while a new primary may need it as a witness
(`dynamo_py.background.copying.history`).

Records are deleted only as long as the replica still has exactly the contents that were confirmed
or sent. cleanup_rules.py asserts these conditions before each deletion.
(docs/design/ownership-transfer.md)

A *successor* is the node that has replaced this node as a primary. A replica's *root* is the root
hash of its Merkle tree, which changes with any record. *Due entries* list the keys that tombstone
collection has to visit. To *erase* records is to delete them by key range, without reading them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.history import PlacementHistory
from dynamo_py.background.copying.proposal_handover import ProposalHandover
from dynamo_py.background.ownership_transfer.cleanup_rules import (
    CleanupEvidence,
    assert_stored_elsewhere,
    assert_unchanged,
    assert_unneeded,
)
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import RowPage, Space
from dynamo_py.storage.overlay import has_rows
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.eraser import Eraser
from dynamo_py.storage.replica.runs import rows_per_page
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import LEVEL_WITH_HINT_CHECKS
from dynamo_py.wire.peer.replicas import AskHintsHeld

REMOVED_ROWS = 200
"""Number of records outside of runs that are deleted per throttle permit."""
CHECKED_PARTITIONS = 32
"""Number of partitions checked for leftover records per throttle permit."""
RETRY_S = 1.0
"""Pause before retrying the replicas that could not be deleted."""
CHECK_S = 10.0
"""Interval at which all partitions are checked again, to find records that arrived late."""

log = get_logger("dynamo_py.ownership_transfer.cleanup")


class _Confirmation(NamedTuple):
    """A successor's confirmation that it has all records of the replica with this root."""

    successor: bytes
    root: int


class Cleanup:
    """The background loop that deletes the replicas that this node no longer needs."""

    def __init__(
        self,
        context: BackgroundContext,
        anti_entropy: AntiEntropy,
        tree_builder: TreeBuilder,
        receiver: TransferReceiver,
        proposals: ProposalHandover,
        eraser: Eraser,
        *,
        logged: Collection[int],
        history: PlacementHistory,
    ) -> None:
        """``logged`` always has the partitions whose change log on this node is running."""
        self._logged = logged
        self._history = history
        self._anti_entropy = anti_entropy
        self._tree_builder = tree_builder
        self._trees = tree_builder.trees
        self._replica = context.replica
        self._throttle = context.throttle
        self._view = context.view
        self._peers = context.peers
        self._receiver = receiver
        self._proposals = proposals
        self._eraser = eraser
        receiver.on_abandoned.subscribe(self.recheck_all)
        self._work = Signal()
        self._replaced: dict[int, _Confirmation] = {}
        """The partitions in which another node has replaced this node."""
        self._empty: set[int] = set()
        """Partitions that this node does not need, and that were empty at their last check."""
        self._occupied: set[int] | None = None
        """The partitions that had rows at the last check of all, or that this node held since."""
        self._check_all_s = -math.inf
        """The time at which all partitions are next checked."""
        self.partitions_left = 0
        """Number of partitions that this node still stores although it is not their primary."""
        self._kept: set[int] = set()
        """The partitions whose last attempt at deletion has failed."""
        view = self._view()
        self._own = view.placement.partitions_of(view.me)
        self._unchecked: frozenset[int] = frozenset()
        """The partitions that this node has lost, and that `partitions_left` may not count yet."""

    @property
    def partitions_pending(self) -> int:
        """Like `partitions_left`, but nonzero from the moment that this node loses a partition."""
        return self.partitions_left or len(self._unchecked)

    def awaited(self) -> set[bytes]:
        """Return the primaries that are down, and thus keep this node from deleting replicas."""
        view = self._view()
        return {node for each in self._kept for node in view.route(each).primaries} - view.up

    def notify(self) -> None:
        """Retry the cleanup now, because a node may be up again or a change log has stopped."""
        self._work.set()

    def on_placement(self) -> None:
        """After a ring change, discard the confirmations of partitions this node regained."""
        view = self._view()
        for partition in [p for p in self._replaced if view.is_primary(p, view.me)]:
            del self._replaced[partition]
        own = view.placement.partitions_of(view.me)
        self._unchecked = (self._unchecked | self._own) - own
        self._own = own
        self._empty -= own
        if self._occupied is not None:
            self._occupied |= own
        self._work.set()

    def on_replaced(self, partition: int, successor: bytes) -> None:
        """Record that ``successor`` has replaced this node as a primary, and has all its data."""
        root = self._root(partition)
        if root is not None and self._is_unneeded(partition):
            self._replaced[partition] = _Confirmation(successor, root)

    def recheck_all(self) -> None:
        """Recheck all partitions, and compare each with its primaries before deleting it."""
        self._replaced.clear()
        self._check_all_s = -math.inf
        self._work.set()

    async def run(self) -> None:
        """Delete unneeded replicas until cancelled."""
        while True:
            lost = self._unchecked
            unneeded = await self._unneeded_partitions()
            self._unchecked -= lost
            self.partitions_left = len(unneeded)
            self._kept.intersection_update(unneeded)
            for partition in unneeded:
                try:
                    await self._remove(partition)
                    self.partitions_left -= 1
                    self._kept.discard(partition)
                except DynamoError as error:
                    self._kept.add(partition)
                    log.debug("copy not removed", partition=partition, reason=error.message)
            with trio.move_on_after(RETRY_S if self.partitions_left else CHECK_S):
                await self._work.wait()

    async def has_surplus(self) -> bool:
        """Return whether this node still stores a replica that it no longer needs."""
        return bool(await self._unneeded_partitions())

    async def _unneeded_partitions(self) -> list[int]:
        """Return the partitions for which this node stores records that it no longer needs.

        Partitions that were found empty are not read again until `CHECK_S` has passed.
        """
        if trio.current_time() >= self._check_all_s:
            self._check_all_s = trio.current_time() + CHECK_S
            self._empty = set()
            self._occupied = None
        found = []
        checked = 0
        for partition in self._candidates():
            if not self._is_unneeded(partition):
                self._empty.discard(partition)
            elif partition in self._logged:  # A running change log counts even without records.
                self._empty.discard(partition)
                found.append(partition)
            elif partition not in self._empty:
                if checked % CHECKED_PARTITIONS == 0:
                    await self._throttle.permit()
                checked += 1
                if self._holds_any(partition):
                    found.append(partition)
                elif self._is_unneeded(partition):  # It may have returned during the wait.
                    self._trees.drop(partition)
                    self._empty.add(partition)
        return found

    def _candidates(self) -> list[int]:
        """Return the other nodes' partitions of which this node may have any state."""
        view = self._view()
        own = view.placement.partitions_of(view.me)
        count = view.ring.partitions
        if len(own) == count:
            return []
        # Search the store only once after each reset of `_occupied`.
        if self._occupied is None:
            self._occupied = self._eraser.occupied(count) | own
        in_memory = {*self._logged, *self._proposals.held(), *self._trees.by_partition}
        candidates = (self._occupied | in_memory) - own
        self._empty &= candidates
        return sorted(candidates)

    def _is_unneeded(self, partition: int) -> bool:
        view = self._view()
        is_needed = view.is_primary(partition, view.me) or self._receiver.is_receiving(partition)
        return not is_needed

    def _holds_any(self, partition: int) -> bool:
        """Return whether this node has records, Paxos state or due entries of the partition."""
        return (
            has_rows(partial(self._replica.scan, partition))
            or self._proposals.holds_any(partition)
            or self._eraser.has_due_entries(partition)
        )

    async def _remove(self, partition: int) -> None:
        """Delete the replica if other nodes have all its data. Raise if it must stay for now."""
        if await self._history.is_needed([partition]):
            raise NodeUnavailable("a new primary may still need this node as a witness")
        self._check_unneeded(partition)  # It may have returned since the list was made.
        # A sender may still resume a transfer to this node from before the restart.
        if self._receiver.is_recently_started():
            raise NodeUnavailable("this node has just started: the copy may be needed")
        self._check_no_handover()
        if self._proposals.holds_any(partition):
            await self._proposals.drop(
                partition, is_needed=lambda: not self._is_unneeded(partition)
            )
        evidence = await self._gather_evidence(partition)
        self._check_unlogged(partition)
        records, _ = self._trees.size(partition)
        skipped = await self._delete(evidence)
        if skipped or self._eraser.has_due_entries(partition):
            await self._erase(evidence, skipped)
        if self._is_unneeded(partition):
            self._trees.drop(partition)
        log.info("copy removed", partition=partition, records=records)

    async def _gather_evidence(self, partition: int) -> CleanupEvidence:
        """Rely on a successor's confirmation, or otherwise send the records to all primaries."""
        view = self._view()
        confirmed = self._replaced.get(partition)
        # The successor may be the node that holds a hint, and that hint may have counted towards
        # the write's quorum. The successor's replica is on the same disk as the hint, so this
        # replica may be the only one on another disk.
        is_hinted = not view.hinted.isdisjoint(view.route(partition).primaries)
        if confirmed is not None and confirmed.root == self._root(partition) and not is_hinted:
            has_hints = await self._may_have_hints(view, partition, confirmed.successor)
            # The confirmation may have been discarded during the wait.
            if self._replaced.pop(partition, None) == confirmed and not has_hints:
                return CleanupEvidence(partition, view, confirmed.root, exchanges=None)
        self._replaced.pop(partition, None)
        return await self._send_to_primaries(self._view(), partition)

    async def _may_have_hints(self, view: ClusterView, partition: int, successor: bytes) -> bool:
        """Ask all nodes on the successor's machine, because gossip omits the most recent hints."""
        if successor not in view.local_nodes:
            return True
        older = view.members_last_seen_below(LEVEL_WITH_HINT_CHECKS)
        holders = {
            node for node in view.units.together_with(successor) if view.name_of(node) not in older
        }
        asked = AskHintsHeld(partition, view.placement.digest(partition))

        async def rule_out(node: bytes) -> None:
            with suppress(DynamoError):
                if not (await ask(self._peers, view, node, asked)).has_any:
                    holders.remove(node)

        if holders and holders <= view.up:
            await for_each(sorted(holders), rule_out, at_once=len(holders))
        return bool(holders)

    async def _send_to_primaries(self, view: ClusterView, partition: int) -> CleanupEvidence:
        """Send each primary the records that it is missing. Raise unless all have stored them."""
        root = (await self._tree_builder.wait_built(partition)).root()
        exchanges = {}
        for primary in view.preference_list(partition).primaries:
            if not view.is_up(primary):
                raise NodeUnavailable(f"{view.name_of(primary)} is down")
            outcome = await self._anti_entropy.exchange(partition, primary, is_fetching=False)
            if outcome.failed:
                raise NodeUnavailable(f"{view.name_of(primary)} has not stored all records")
            exchanges[primary] = outcome
        return CleanupEvidence(partition, view, root, exchanges)

    # --- deleting -------------------------------------------------------------------------------

    async def _delete(self, evidence: CleanupEvidence) -> list[bytes]:
        """Delete the replica's records page by page, but skip the large buckets for `_erase`.

        A bucket is skipped if it fills a page, and may be deleted without reading its records.
        Return one key of each skipped bucket.
        """
        partition = evidence.partition
        skipped = []
        limit = REMOVED_ROWS
        start: bytes | None = b""
        while start is not None:
            await self._throttle.permit()
            await self._replica.prefetch.page(Space.RECORDS, partition, start, limit)
            page = self._replica.scan(partition, start, limit)
            self._check_unchanged(evidence)
            if self._starts_erasable_bucket(partition, page):
                first_key, _ = page.rows[0]
                skipped.append(first_key)
                # Each key of the bucket has a NUL byte after the name, so this follows them all.
                start = _bucket_of(first_key) + b"\1"
                limit = REMOVED_ROWS
            else:
                start = page.next_start
                limit = rows_per_page(page.rows)
                await self._delete_page(evidence, page)
        self._check_unchanged(evidence)
        return skipped

    async def _delete_page(self, evidence: CleanupEvidence, page: RowPage) -> None:
        """Delete a page's plain records as one run, and its other records in small steps.

        A *run* is a batch of small, simple records that bypasses the commit log
        (`dynamo_py.storage.replica.runs`). The first step also deletes the page's damaged rows.
        """
        await trio.lowlevel.checkpoint()  # Reading and deleting each take a few milliseconds.
        self._check_unchanged(evidence)
        run, rest = self._replica.split_run(evidence.partition, page.rows)
        commits = Commits()
        with self._deleting(evidence):
            if run is not None:
                self._replica.drop_run(run, commits.add())
            first_rows = RowPage(tuple(rest[:REMOVED_ROWS]), page.damaged_keys)
            self._replica.drop(evidence.partition, first_rows)
        await commits.wait()
        for first in range(REMOVED_ROWS, len(rest), REMOVED_ROWS):
            await self._throttle.permit()
            self._check_unchanged(evidence)
            with self._deleting(evidence):
                rows = RowPage(tuple(rest[first : first + REMOVED_ROWS]))
                self._replica.drop(evidence.partition, rows)

    @contextmanager
    def _deleting(self, evidence: CleanupEvidence) -> Iterator[None]:
        """Assert that the block may delete records, then note the new root. It must not await."""
        self._assert_may_delete(evidence)
        assert_unchanged(evidence, self._root(evidence.partition))
        self._history.before_deleting(evidence.partition)
        yield
        evidence.root = self._root(evidence.partition)

    def _assert_may_delete(self, evidence: CleanupEvidence) -> None:
        view, partition = self._view(), evidence.partition
        is_receiving = self._receiver.is_receiving(partition)
        assert_unneeded(
            view, partition, is_receiving=is_receiving, is_logged=partition in self._logged
        )
        assert_stored_elsewhere(view, evidence)

    def _starts_erasable_bucket(self, partition: int, page: RowPage) -> bool:
        """Return whether one bucket fills the page, and its records need not be read."""
        # The bucket fills the page if the first row and the next page's start both belong to it.
        return (
            bool(page.rows and page.next_start)
            and _bucket_of(page.rows[0][0]) == _bucket_of(page.next_start or b"")
            and self._trees.is_built(partition)  # Otherwise, the root omits a damaged record.
            and self._eraser.may_erase(partition, page.rows[0][0])
        )

    async def _erase(self, evidence: CleanupEvidence, skipped: list[bytes]) -> None:
        """Erase the buckets that `_delete` has skipped, and the partition's due entries.

        ``skipped`` has one key of each such bucket. Do not await between `_delete` and this call,
        because a record that changes in between would go unnoticed.
        """
        partition = evidence.partition

        def check() -> None:
            self._check_deletable(evidence)
            if not all(self._eraser.may_erase(partition, key) for key in skipped):
                raise NodeUnavailable("the remaining records have to be read")
            # The eraser itself asserts that no record has changed, because it discards the tree.
            self._assert_may_delete(evidence)
            assert not any(key.startswith(STRONG_KEYS) for key in skipped), (
                "the records of a strong bucket are read before they are deleted"
            )
            self._history.before_deleting(partition)

        await self._eraser.erase(partition, self._throttle.permit, check)

    # --- checks before each step ----------------------------------------------------------------

    def _check_unchanged(self, evidence: CleanupEvidence) -> None:
        """Raise if the deletion must stop. An unchanged root shows that a page is still current."""
        self._check_deletable(evidence)
        if evidence.root is None or self._root(evidence.partition) != evidence.root:
            raise NodeUnavailable("the copy has changed meanwhile")

    def _check_deletable(self, evidence: CleanupEvidence) -> None:
        """Raise if the replica has become needed, or has new primaries that may lack records."""
        partition = evidence.partition
        self._check_unneeded(partition)
        # An exchange with each primary holds only for those primaries. A successor's confirmation
        # outlasts a ring change, because the successor hands the records on by itself.
        is_compared = evidence.exchanges is not None
        compared_placement = evidence.view.placement.digest(partition)
        if is_compared and self._view().placement.digest(partition) != compared_placement:
            raise NodeUnavailable("the ring is changing")
        # The partition may have returned and left again, while this task was waiting.
        self._check_no_handover()
        self._check_unlogged(partition)

    def _check_no_handover(self) -> None:
        """Raise while N has just been lowered, and the primaries may still fetch from this node."""
        view = self._view()
        if is_handing_over(view.regions[view.region].current):
            raise NodeUnavailable("the remaining primaries may still need the copy")

    def _check_unlogged(self, partition: int) -> None:
        if partition in self._logged:
            raise NodeUnavailable("the primaries have not taken over the change log yet")

    def _check_unneeded(self, partition: int) -> None:
        if not self._is_unneeded(partition):
            raise NodeUnavailable("the ring is changing")

    def _root(self, partition: int) -> int | None:
        """Return the replica's current root hash, or None if its Merkle tree is not built."""
        tree = self._trees.tree(partition)
        return None if tree is None else tree.root()


def _bucket_of(key: bytes) -> bytes:
    return key.partition(SEPARATOR)[0]
