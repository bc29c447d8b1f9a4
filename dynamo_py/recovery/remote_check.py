"""Keeps a region that was restored from old snapshots from spreading deleted values.

A starting node asks only its own region whether it was rolled back, so that an isolated region can
restart. If the whole region was rolled back, only the other regions know of the tombstones that
have been collected since. So until one of them has answered too, the node serves its clients, but
sends no record to another region and takes no part in tombstone collection.

If the answer shows that its directory is too old, the node stops. It does not discard its data,
because that may by now include new writes that exist nowhere else.

A node that starts empty copies the records of its local peers, so it waits for their checks too. A
snapshot may be older than the second region, so a node that starts without other regions runs the
check when it first learns of one.

In a large region, the sponsors of the node's partitions normally answer for all members. That holds
for the watermarks of another region, and for the checks of an empty node's peers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count

import msgspec
import trio
from msgspec.structs import replace

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.observability.log import get_logger
from dynamo_py.recovery.progress import OwnProgress
from dynamo_py.recovery.testimony import Sponsors, Testimony
from dynamo_py.replica.commits import Commits, commit
from dynamo_py.replica.state_rows import load_state
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.tombstones import AskWatermark

ASK_S = 2.0
"""Timeout for a remote node's reply."""
RETRY_S = 0.2
RETRY_PER_MEMBER_S = 0.005
"""Replaces `RETRY_S` in a large cluster, because an attempt may ask all members."""
WARN_ATTEMPTS = 200
"""Number of attempts between two warnings about nodes that hold up the check."""
_KEY = b"unchecked"
"""The key of the row that holds `_Unchecked`."""

log = get_logger(__name__)


class _Unchecked(msgspec.Struct, frozen=True, array_like=True):
    """The directory as it was at the first start that no other region has checked."""

    progress: int | None
    """None if the store was empty, so that any watermark is acceptable."""
    regions: frozenset[str]
    """The other regions that it listed. They have taken part in all later collections."""
    suspects: frozenset[bytes] = frozenset()
    """The unchecked nodes of this region from which an empty store may have copied records."""


class Clearance:
    """Whether this node may send records to other regions, and take part in collections."""

    def __init__(self, view: Callable[[], ClusterView]) -> None:
        self._view = view
        self.granted = trio.Event()

    def is_set(self) -> bool:
        """Return whether the check has passed, or is not needed while there is only one region."""
        return self.granted.is_set() or not self._view().remote

    async def wait(self) -> None:
        """Wait until the check has passed."""
        await self.granted.wait()


class RemoteCheck:
    """Compares this node's directory with the other regions' watermarks, once per start."""

    def __init__(
        self,
        progress: OwnProgress,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        sponsors: Sponsors,
    ) -> None:
        self._sponsors = sponsors
        self._store = progress.store
        self._progress = progress
        self._peers = peers
        self._view = view
        decode = msgspec.msgpack.Decoder(_Unchecked).decode
        self._stored = load_state(self._store, _KEY, decode, missing=None, damaged=None)
        self._state = self._stored or _Unchecked(progress.opened, frozenset(view().remote))
        self.passed = Clearance(view)
        self.has_only_last_replicas = False
        """Whether the store keeps only old records of which no region has anything newer. It then
        counts as empty, because stopping would leave no node to serve them."""

    @property
    def may_be_old(self) -> bool:
        """Whether this node has started with records, and no other region has checked them."""
        return self._state.progress is not None and not self.passed.is_set()

    async def prepare(self, local_peers: Iterable[bytes]) -> None:
        """Store the progress to check, before any record is accepted. Raises `StorageError`.

        ``local_peers`` are the nodes of this region that have answered this node since its start.
        """
        has_remotes = bool(self._view().remote)
        is_empty = self._store.is_empty(Space.RECORDS) and self._store.is_empty(Space.HINTS)
        if is_empty or self.has_only_last_replicas:
            suspects = frozenset(local_peers if has_remotes else ())
            self._state = replace(self._state, progress=None, suspects=suspects)
        if has_remotes or self._stored:
            await self._save(self._state)

    async def run(self) -> None:
        """Set `passed` once another region has answered. Raises `WrongState` if it is too old."""
        for attempt in count():
            view = self._view()
            if self._state.progress is None:
                await self._ask_local_peers(view)
            with suppress(DynamoError):
                await self._save(self._state)
            watermark, opened = await self._ask(view), self._state.progress
            if watermark is not None and opened is not None and watermark > opened:
                raise WrongState(
                    "this data directory is an old copy, and may hold values that the other regions"
                    f" have deleted: stop all nodes of {view.regions[view.region].name}, then start"
                    " them with empty directories, which they fill from the other regions. If all"
                    " other nodes have kept their current directories, empty only this directory"
                )
            if watermark is not None and not self._state.suspects:
                with suppress(DynamoError):
                    await self._pass(watermark)
                    return
            elif watermark is not None and attempt % WARN_ATTEMPTS == WARN_ATTEMPTS - 1:
                log.warning(
                    "nothing is sent to other regions until these nodes have ruled out a rollback",
                    nodes=sorted(map(view.name_of, self._state.suspects)),
                )
            await trio.sleep(max(RETRY_S, RETRY_PER_MEMBER_S * len(view.nodes)))

    async def wait_for_watermark(self) -> int:
        """Return this node's watermark in the other regions, once enough nodes have answered."""
        while (watermark := await self._ask(self._view())) is None:  # noqa: ASYNC110
            await trio.sleep(RETRY_S)
        return watermark

    async def _pass(self, watermark: int) -> None:
        if watermark >= self._progress.now:  # A new directory has to count on from it.
            commits = Commits()
            self._progress.confirm(watermark, commits.add())
            await commits.wait()
        await self._save(None)
        self.passed.granted.set()

    async def _ask_local_peers(self, view: ClusterView) -> None:
        """Update the suspects. A node rejects `GetDelivered` for as long as it `may_be_old`."""
        if await self._sponsors.are_cleared():
            self._state = replace(self._state, suspects=frozenset())
            return
        suspects = view.local_nodes.keys() & self._state.suspects

        async def ask_node(node: bytes) -> None:
            try:
                await ask(self._peers, view, node, GetDelivered(view.region, 0), wait_s=ASK_S)
                suspects.discard(node)
            except DynamoError as error:
                if isinstance(error, WrongState):
                    suspects.add(node)

        await for_each(sorted(view.local_up - {view.me}), ask_node, at_once=len(view.up))
        self._state = replace(self._state, suspects=frozenset(suspects))

    async def _ask(self, view: ClusterView) -> int | None:
        """Return the highest watermark, or None if the answers may have missed a collection."""
        results: dict[str, tuple[int, bool]] = {}

        async def ask_region(region: str) -> None:
            results[region] = await self._ask_region(view, region)

        await for_each(sorted(view.remote), ask_region, at_once=len(view.regions))
        answered = {region for region, (_, is_complete) in results.items() if is_complete}
        # A region that is newer than the directory may also be newer than the last collection.
        if answered & self._state.regions or answered == view.remote.keys():
            return max((watermark for watermark, _ in results.values()), default=0)
        return None

    async def _ask_region(self, view: ClusterView, region: str) -> tuple[int, bool]:
        """Return a region's highest watermark, and whether enough of its nodes have answered."""
        nodes, has_sponsors = view.nodes_in(region), self._sponsors.are_needed
        up, needed = sorted(view.up.intersection(nodes)), majority(len(nodes))
        testimony = await self._sponsors.ask(region) if has_sponsors else Testimony()
        if testimony.is_conclusive or testimony.awaited:
            return testimony.watermark, testimony.is_conclusive and len(up) >= needed
        answers: list[int] = []

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                reply = await ask(self._peers, view, node, AskWatermark(view.me), wait_s=ASK_S)
                # A directory from before the switch has to learn of it first.
                if has_sponsors or not reply.has_neighbourhoods:
                    answers.append(reply.sequence)

        await for_each(up, ask_node, at_once=len(view.up))
        return max((testimony.watermark, *answers)), len(answers) >= needed

    async def _save(self, state: _Unchecked | None) -> None:
        if state != self._stored:
            row = None if state is None else msgspec.msgpack.encode(state, order="deterministic")
            await commit(self._store, (RowChange(Space.META, 0, _KEY, row),), durable=True)
            self._stored = state

    def _check(self) -> None:
        assert self._view().me not in self._state.suspects
        assert self._state.progress is None or not self._state.suspects
        if self.passed.granted.is_set():
            assert self._stored is None, "the next start would check an outdated progress"
            assert not self._state.suspects
