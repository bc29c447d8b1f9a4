"""Keeps the progress reports of this node's gossip partners on disk.

In a cluster with neighbourhoods, only a few members receive each report, and all of them may crash
together with its sender.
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
        self._store, self._membership = store, membership
        self._stored = membership.reports.stored
        self._waiting: dict[bytes, int] = {}
        self._is_saved, self._skips_left = True, 0
        decode = msgspec.msgpack.Decoder(dict[bytes, int]).decode
        self._stored.update(load_state(store, _KEY, decode, missing={}, damaged={}))

    async def save(self) -> bool:
        """Store the reports that had arrived by the previous call. The next call retries a failure.

        Return whether this took a batch that had no other rows. The delay lets the senders sync
        their logs. Otherwise, a power failure under ``durability=interval`` would count as a
        rollback of every node, and leave no sponsors.
        """
        membership, due = self._membership, self._waiting
        local = filter(membership.view.local_nodes.__contains__, membership.reports.take_senders())
        self._waiting = {node: membership.progress_of(node) for node in local}
        for node, progress in due.items():
            self._is_saved &= self._stored.pop(node, None) == progress
            self._stored[node] = progress
        is_skipped, self._skips_left = self._skips_left > 0, max(0, self._skips_left - 1)
        if self._is_saved or is_skipped:
            return False
        self._evict()
        row, commits = msgspec.msgpack.encode(self._stored), Commits()
        try:
            was_alone = self._store.submit_row(RowChange(Space.META, 0, _KEY, row), commits.add())
            await commits.wait()
        except DynamoError:
            return False
        self._is_saved, self._skips_left = True, SKIPPED_SAVES
        return was_alone()

    def _evict(self) -> None:
        if len(self._stored) > STORED_MAX:
            partners = self._membership.regular_partners()
            for node in sorted(self._stored, key=partners.__contains__)[:-STORED_MAX]:
                del self._stored[node]
