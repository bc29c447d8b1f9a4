"""Keeps the progress reports of the other nodes of this region on disk.

A report is a node's *progress*, the count of its store's commits. It reveals a later rollback of
that node's directory, even if all nodes that have received it have restarted in between.

As in gossip, the report with the higher version wins, even if its progress is lower. A node that
was rolled back without noticing would otherwise bootstrap at some later start, when it lacks
nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import msgspec

from dynamo_py import gossip
from dynamo_py.cluster.membership import PROGRESS, Membership
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.state_rows import load_state

STORED_MAX = 128
"""Maximum number of members whose report is stored. Former partners are dropped first."""
SKIPPED_SAVES = 2
"""Number of calls of `StoredReports.save` after a write that do not write, if the store is idle.
The reports of one operation arrive over several seconds, and would otherwise cost each partner a
sync per second."""
_KEY = b"reports"
_VERSION = b"/version"
"""The row has each report's version under the node's id plus this suffix. Releases 0.5 and 0.6 take
such an entry for the report of an unknown node."""


class StoredReports:
    """Loads and saves `ProgressReports.stored`. A damaged row counts as empty."""

    def __init__(self, store: Committer, membership: Membership) -> None:
        self._store = store
        self._membership = membership
        self._stored = membership.reports.stored
        self._versions: dict[bytes, int] = {}
        self._waiting: dict[bytes, gossip.Payload] = {}
        """The reports that had arrived by the last call of `save`, and are due at the next."""
        self._is_saved = True
        self._skips_left = 0
        self._saved_sequence = 0
        """The store's count of commits after the last write."""
        decode = msgspec.msgpack.Decoder(dict[bytes, int]).decode
        row: dict[bytes, int] = load_state(store, _KEY, decode, missing={}, damaged={})
        for key, number in row.items():
            if key.endswith(_VERSION):
                self._versions[key.removesuffix(_VERSION)] = number
            else:
                self._stored[key] = number

    async def save(self) -> bool:
        """Store the reports that had arrived by the previous call. The next call retries a failure.

        Return whether the write needed a commit of its own, which raises this node's progress.

        The delay of one call lets the senders sync their logs. Otherwise, a power failure under
        ``durability=interval`` would count as a rollback of every node, and leave no node that can
        vouch for the others.
        """
        self._merge(self._waiting)
        self._waiting = self._take_new_reports()
        if self._skips_left > 0 and self._store.sequence == self._saved_sequence:
            self._skips_left -= 1
            return False
        if self._is_saved:
            return False
        commits = Commits()
        try:
            # This is a function, because other changes may still join the commit.
            was_alone = self._store.submit_row(self._row(), commits.add())
            await commits.wait()
        except DynamoError:
            return False
        self._is_saved = True
        self._skips_left = SKIPPED_SAVES
        self._saved_sequence = self._store.sequence
        return was_alone()

    def submit_all(self) -> None:
        """Submit all reports without the delay of `save`, because this node is shutting down."""
        self._merge(self._waiting | self._take_new_reports())
        if not self._is_saved:
            with suppress(DynamoError):
                self._store.submit((self._row(),), ignore)

    def _take_new_reports(self) -> dict[bytes, gossip.Payload]:
        membership, view = self._membership, self._membership.view
        # With direct gossip, the first report of each process still goes to all members. Storing
        # it would make every node of a large cluster write after every restart.
        reports = membership.reports.take_new(only_direct=membership.is_gossip_direct)
        return {n: each for n, each in reports.items() if n in view.local_nodes and n != view.me}

    def _merge(self, reports: Mapping[bytes, gossip.Payload]) -> None:
        for node, report in reports.items():
            progress = PROGRESS.read(report.data)
            # After this node's restart, another member may relay an outdated report.
            if report.version <= self._versions.get(node, 0):
                progress = max(progress, self._stored.get(node, 0))
            else:
                self._versions[node] = report.version
            # Inserting the entry again keeps the entries in the order of their last report.
            if self._stored.pop(node, None) != progress:
                self._is_saved = False
            self._stored[node] = progress

    def _row(self) -> RowChange:
        self._evict()
        # The versions come first, because older releases drop the first entries of a long row.
        versions = {node + _VERSION: version for node, version in self._versions.items()}
        return RowChange(Space.META, 0, _KEY, msgspec.msgpack.encode(versions | self._stored))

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
        self._versions = {node: at for node, at in self._versions.items() if node in self._stored}
