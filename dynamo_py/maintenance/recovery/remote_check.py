"""Keeps a region that was restored from old snapshots from spreading deleted values.

A starting node asks only its own region whether it was rolled back, so that an isolated region can
restart. If the whole region was rolled back, only the other regions know of the tombstones that
have been collected since. So until one of them has answered too, the node serves its clients, but
sends no record to another region and takes no part in tombstone collection.

If the answer shows that its directory is too old, the node stops. It does not discard its data,
because that may by now include new writes that exist nowhere else.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import Damaged, DynamoError, WrongState
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.maintenance.recovery.progress import OwnProgress
from dynamo_py.replica.commits import Commits, commit
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.wire.peer.tombstones import AskWatermark

ASK_S = 2.0
"""Timeout for a remote node's reply."""
RETRY_S = 0.2
_KEY = b"unchecked"
"""The row with the progress at the first start that no other region has checked."""
_NO_OLD_RECORDS = 2**63
"""Replaces that progress if the store was empty, so that any watermark is acceptable."""


class RemoteCheck:
    """Compares this node's directory with the other regions' watermarks, once per start."""

    def __init__(
        self,
        progress: OwnProgress,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
    ) -> None:
        self._store = progress.store
        self._progress = progress
        self._peers = peers
        self._view = view
        self._opened = progress.opened
        self.passed = trio.Event()
        """Set once this node may send its records to other regions."""
        if not view().remote:
            self.passed.set()

    async def prepare(self) -> None:
        """Store the progress to check, before any record is accepted. Raises `StorageError`."""
        if self.passed.is_set():
            return
        with suppress(Damaged):
            if row := self._store.get(Space.META, 0, _KEY):
                self._opened = int(row)
        if self._store.is_empty(Space.RECORDS) and self._store.is_empty(Space.HINTS):
            self._opened = _NO_OLD_RECORDS
        await self._save(b"%d" % self._opened)

    async def run(self) -> None:
        """Set `passed` once another region has answered. Raises `WrongState` if it is too old."""
        while not self.passed.is_set():
            view = self._view()
            watermark = await self._ask(view)
            if watermark is not None and watermark > self._opened:
                raise WrongState(
                    "this data directory is an old copy, and may hold values that the other regions"
                    f" have deleted: start the nodes of {view.regions[view.region].name} with"
                    " empty directories, which they fill from the other regions"
                )
            if watermark is not None:
                with suppress(DynamoError):
                    await self._pass(watermark)
            await trio.sleep(RETRY_S)

    async def _pass(self, watermark: int) -> None:
        commits = Commits()
        self._progress.confirm(watermark, commits.add())  # A new directory has to count on from it.
        await commits.wait()
        await self._save(None)
        self.passed.set()

    async def _ask(self, view: ClusterView) -> int | None:
        """Return the highest watermark, or None unless a majority of some region has answered."""
        answers: dict[bytes, int] = {}

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                reply = await ask(self._peers, view, node, AskWatermark(view.me), wait_s=ASK_S)
                answers[node] = reply.sequence

        await for_each(sorted(view.up - view.local_up), ask_node, at_once=len(view.up))
        regions = [view.nodes_in(region).keys() for region in view.remote]
        if regions and all(len(each & answers.keys()) < majority(len(each)) for each in regions):
            return None
        return max(answers.values(), default=0)

    async def _save(self, row: bytes | None) -> None:
        await commit(self._store, (RowChange(Space.META, 0, _KEY, row),), durable=True)


def remote_sources(view: ClusterView, partition: int) -> list[bytes]:
    """Return a majority of the primaries in another open region, preferring nodes that are up."""
    regions = [region for region in view.remote if view.regions.is_open(region)]
    if not (regions and view.regions.is_open(view.region)):
        return []
    primaries = (
        view.remote[max(regions, key=view.is_reachable)].preference_list(partition).primaries
    )
    return sorted(primaries, key=lambda node: node not in view.up)[: majority(len(primaries))]
