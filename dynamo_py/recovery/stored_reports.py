"""Keeps the progress reports of this node's gossip partners on disk.

In a cluster with neighbourhoods, only a few members receive each report, and all of them may crash
together with its sender.

A report is a node's *progress*, the count of its store's commits. It reveals a later rollback of
that node's directory.
"""

from __future__ import annotations

import msgspec

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.state_rows import load_state
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import RowChange, Space

STORED_MAX = 128
"""Maximum number of members whose report is stored. Former partners are dropped first."""
SKIPPED_SAVES = 2
"""Number of calls of `StoredReports.save` after a write that do not write. The reports of one
operation arrive over several seconds, and would otherwise cost each partner a sync per second."""
_KEY = b"reports"


class StoredReports:
    """Loads and saves `ProgressReports.stored`. A damaged row counts as empty."""

    def __init__(self, store: Committer, membership: Membership) -> None:
        self._store = store
        self._membership = membership
        self._stored = membership.reports.stored
        self._waiting: dict[bytes, int] = {}
        """The reports that had arrived by the last call of `save`, and are due at the next."""
        self._is_saved = True
        self._skips_left = 0
        decode = msgspec.msgpack.Decoder(dict[bytes, int]).decode
        self._stored.update(load_state(store, _KEY, decode, missing={}, damaged={}))

    async def save(self) -> bool:
        """Store the reports that had arrived by the previous call. The next call retries a failure.

        Return whether the write needed a commit of its own, which raises this node's progress.

        The delay of one call lets the senders sync their logs. Otherwise, a power failure under
        ``durability=interval`` would count as a rollback of every node, and leave no node that can
        vouch for the others.
        """
        self._take_due_reports()
        if self._skips_left > 0:
            self._skips_left -= 1
            return False
        if self._is_saved:
            return False
        self._evict()
        row = msgspec.msgpack.encode(self._stored)
        commits = Commits()
        try:
            # This is a function, because other changes may still join the commit.
            was_alone = self._store.submit_row(RowChange(Space.META, 0, _KEY, row), commits.add())
            await commits.wait()
        except DynamoError:
            return False
        self._is_saved = True
        self._skips_left = SKIPPED_SAVES
        return was_alone()

    def _take_due_reports(self) -> None:
        """Move the waiting reports to the stored ones, and let the newly arrived reports wait."""
        membership = self._membership
        due = self._waiting
        senders = membership.reports.take_senders()
        local = [node for node in senders if node in membership.view.local_nodes]
        self._waiting = {node: membership.progress_of(node) for node in local}
        for node, progress in due.items():
            # Inserting the entry again keeps the entries in the order of their last report.
            if self._stored.pop(node, None) != progress:
                self._is_saved = False
            self._stored[node] = progress

    def _evict(self) -> None:
        """Drop the surplus reports: those of former partners first, and the oldest among them.

        The reports of removed nodes are always dropped, because such a node never starts again.
        """
        for node in self._stored.keys() & self._membership.view.members.removed:
            del self._stored[node]
        if len(self._stored) > STORED_MAX:
            partners = self._membership.regular_partners()
            partners_last = sorted(self._stored, key=lambda node: node in partners)
            for node in partners_last[:-STORED_MAX]:
                del self._stored[node]
