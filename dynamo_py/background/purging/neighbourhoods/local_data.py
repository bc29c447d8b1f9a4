"""The facts about this node's store on which a withdrawal from a partition depends.

A node *withdraws* from a partition to stop taking part in its purges. A `Mask` is a set of
partitions, with one bit for each.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.engine import Space
from dynamo_py.storage.overlay import has_rows
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.roster.masks import Mask, mask_of
from dynamo_py.storage.replica.stored_copies import StoredCopies

_SPACES = (Space.RECORDS, Space.HINTS)


class LocalData:
    """Finds the partitions of which this node has records, hints or proposals."""

    def __init__(
        self,
        copies: StoredCopies,
        proposals: Proposals,
        progress: OwnProgress,
        receiving: Callable[[], Collection[int]],
        is_trusted: Callable[[], bool],
    ) -> None:
        """``is_trusted`` returns False while the store is damaged, or may have been rolled back."""
        self._copies = copies
        self.store = copies.store
        self.proposals = proposals
        self._progress = progress
        self.opened = progress.opened
        self._receiving = receiving
        self._is_trusted = is_trusted

    def may_hold(self, among: Mask) -> Mask:
        """Return a superset of the partitions for which `holds` is true, without reading them."""
        partitions = range(among.bit_length())
        stored = [each for space in _SPACES for each in self.store.occupied(space, partitions)]
        proposed = [partition for partition, _ in self.proposals.undecided()]
        return among & mask_of((*stored, *proposed, *self._receiving()))

    def holds(self, partition: int) -> bool:
        """Return whether this node has data of the partition, or is copying it."""
        return partition in self._receiving() or self.stores(partition)

    def stores(self, partition: int) -> bool:
        """Return whether this node has data of the partition, even if that is damaged."""
        if self.proposals.holds_any(partition):
            return True
        return any(has_rows(partial(self.store.scan, space, partition)) for space in _SPACES)

    def may_withdraw(self) -> bool:
        """Return whether `holds` is reliable. Misplaced keys may belong to any partition."""
        return self._is_trusted() and not self._copies.inspections.is_regrouping

    async def flush(self) -> None:
        """Commit the deletions of proposals that have been put off. Raises `StorageError`."""
        # Without its regular record, a leftover row would be a proposal again after a restart.
        self.proposals.tidy()
        commits = Commits()
        self.proposals.flush(commits.add())
        await commits.wait()

    def progress(self) -> int:
        """Return the store's progress, as rollback detection counts it."""
        return self._progress.now

    def boot(self) -> int:
        """Return a number that changes if a commit fails, which may undo deletions."""
        return self._copies.replica.boot
