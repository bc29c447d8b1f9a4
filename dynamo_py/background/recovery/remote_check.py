"""Keeps a region that was restored from old snapshots from spreading deleted values.

A starting node asks only its own region whether it was rolled back, so that an isolated region can
restart. If the whole region was rolled back, only the other regions know of the tombstones that
have been purged since. So until one of them has answered too, the node serves its clients, but
sends no record to another region and takes no part in purges.

If the answer shows that its directory is too old, the node stops. It does not discard its data,
because that may by now include new writes that exist nowhere else.

A node that starts empty copies the records of its local peers, so it waits for their checks too. A
snapshot may be older than the second region, so a node that starts without other regions runs the
check when it first learns of one.

In a large region, the sponsors of the node's partitions normally answer for all members. That holds
for the watermarks of another region, and for the checks of an empty node's peers.

`remote_rules` makes each decision.

A node's *progress* counts its store's commits. Its *watermark* is its progress at the last purge in
which it took part, and other nodes store it. A directory with less progress than its watermark is
too old.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count

import msgspec
import trio
from msgspec.structs import replace

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery import remote_rules as rules
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.remote_rules import CheckResult, RegionAnswer, UncheckedDirectory
from dynamo_py.background.recovery.sponsors import Sponsors, SponsorsAnswer
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import Commits, commit
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.tombstones import AskWatermark, Watermark

ASK_S = 2.0
"""Timeout for a remote node's reply."""
RETRY_S = 0.2
"""Pause between two attempts."""
RETRY_PER_MEMBER_S = 0.005
"""Replaces `RETRY_S` in a large cluster, because an attempt may ask all members."""
WARN_ATTEMPTS = 200
"""Number of attempts between two warnings about nodes that hold up the check."""
_KEY = b"unchecked"
"""The key of the row that holds `UncheckedDirectory`."""

log = get_logger("dynamo_py.recovery.remote_check")


class CheckPassed:
    """Whether this node may send records to other regions, and take part in purges."""

    def __init__(self, view: Callable[[], ClusterView]) -> None:
        self._view = view
        self.event = trio.Event()
        """Set when the check has run and passed. It does not run while there is only one region."""

    def is_set(self) -> bool:
        """Return whether the check has passed, or is not needed while there is only one region."""
        return self.event.is_set() or not self._view().remote

    async def wait(self) -> None:
        """Wait until the check has passed."""
        await self.event.wait()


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
        decode = msgspec.msgpack.Decoder(UncheckedDirectory).decode
        self._stored = load_state(self._store, _KEY, decode, missing=None, damaged=None)
        self._state = self._stored or UncheckedDirectory(progress.opened, frozenset(view().remote))
        self.passed = CheckPassed(view)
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
        has_other_regions = bool(self._view().remote)
        is_empty = self._store.is_empty(Space.RECORDS) and self._store.is_empty(Space.HINTS)
        if is_empty or self.has_only_last_replicas:
            self._state = rules.as_empty(
                self._state, local_peers, has_other_regions=has_other_regions
            )
        # A single region needs no row, but a row from an earlier start must stay up to date.
        if has_other_regions or self._stored:
            await self._save(self._state)

    async def run(self) -> None:
        """Set `passed` once another region has answered.

        Raises `WrongState` if this node's directory is too old.
        """
        for attempt in count(1):
            view = self._view()
            if self._state.progress is None:  # The store was empty, and copies its peers.
                await self._ask_local_peers(view)
            with suppress(DynamoError):  # The next attempt stores it again.
                await self._save(self._state)
            watermark = await self._ask(view)
            outcome = rules.outcome(self._state, watermark)
            if outcome is CheckResult.TOO_OLD:
                raise _too_old_error(view)
            if outcome is CheckResult.PASSED:
                assert watermark is not None
                with suppress(DynamoError):
                    await self._pass(watermark)
                    return
            if outcome is CheckResult.UNCHECKED_PEERS and attempt % WARN_ATTEMPTS == 0:
                log.warning(
                    "nothing is sent to other regions until these nodes have ruled out a rollback",
                    nodes=sorted(map(view.name_of, self._state.unchecked_peers)),
                )
            await trio.sleep(max(RETRY_S, RETRY_PER_MEMBER_S * len(view.nodes)))

    async def wait_for_watermark(self) -> int:
        """Return this node's watermark in the other regions, once enough nodes have answered."""
        while (watermark := await self._ask(self._view())) is None:  # noqa: ASYNC110
            await trio.sleep(RETRY_S)
        return watermark

    async def _pass(self, watermark: int) -> None:
        """Store that the check has passed, and set `passed`."""
        # A new directory has to continue its progress above the watermark of the directory that it
        # replaces. Otherwise it would look too old at its next start.
        if watermark >= self._progress.now:
            commits = Commits()
            self._progress.confirm(watermark, commits.add())
            await commits.wait()
        await self._save(None)
        self.passed.event.set()

    async def _ask_local_peers(self, view: ClusterView) -> None:
        """Update the list of this region's nodes that have yet to pass their own check.

        In a large region, the list is empty if each of this node's partitions has a *sponsor*, a
        node that may store it, which has passed. Otherwise all live nodes are asked, and a silent
        node keeps its earlier state.
        """
        if await self._sponsors.have_passed_remote_check():
            self._state = replace(self._state, unchecked_peers=frozenset())
            return
        before = self._state.unchecked_peers
        passed: set[bytes] = set()
        pending: set[bytes] = set()
        # There is no request for the state of the check, so this one serves as a probe. Its reply
        # is ignored: it only matters whether the node rejects it.
        probe = GetDelivered(view.region, age_ms=0)

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                try:
                    await ask(self._peers, view, node, probe, wait_s=ASK_S)
                except WrongState:  # A node rejects this request for as long as it `may_be_old`.
                    pending.add(node)
                else:
                    passed.add(node)

        await for_each(sorted(view.local_up - {view.me}), ask_node, at_once=len(view.up))
        peers = rules.unchecked_peers(
            before, members=view.local_nodes, passed=passed, pending=pending
        )
        self._state = replace(self._state, unchecked_peers=peers)

    async def _ask(self, view: ClusterView) -> int | None:
        """Return the highest watermark, or None if the answers may have missed a purge."""
        answers: dict[str, RegionAnswer] = {}

        async def ask_region(region: str) -> None:
            answers[region] = await self._ask_region(view, region)

        await for_each(sorted(view.remote), ask_region, at_once=len(view.regions))
        return rules.highest_watermark(self._state, answers)

    async def _ask_region(self, view: ClusterView, region: str) -> RegionAnswer:
        """Ask a region's sponsors, and then all of its members if that is necessary."""
        members = view.units_in(region)
        up = sorted(view.up.intersection(view.nodes_in(region)))
        has_neighbourhoods = self._sponsors.are_needed
        sponsors = await self._sponsors.ask(region) if has_neighbourhoods else SponsorsAnswer()
        answer = rules.answer_of_sponsors(sponsors, members=members, up=up)
        if answer is not None:
            return answer
        replies: dict[bytes, Watermark] = {}

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                request = AskWatermark(view.me)
                replies[node] = await ask(self._peers, view, node, request, wait_s=ASK_S)

        await for_each(up, ask_node, at_once=len(view.up))
        return rules.answer_of_members(
            sponsors, replies, members=members, has_neighbourhoods=has_neighbourhoods
        )

    async def _save(self, state: UncheckedDirectory | None) -> None:
        if state != self._stored:
            row = None if state is None else msgspec.msgpack.encode(state, order="deterministic")
            await commit(self._store, (RowChange(Space.META, 0, _KEY, row),), durable=True)
            self._stored = state

    def _check(self) -> None:
        assert self._view().me not in self._state.unchecked_peers
        assert self._state.progress is None or not self._state.unchecked_peers
        if self.passed.event.is_set():
            assert self._stored is None, "the next start would check an outdated progress"
            assert not self._state.unchecked_peers


def _too_old_error(view: ClusterView) -> WrongState:
    return WrongState(
        "this data directory is an old copy, and may hold values that the other regions"
        f" have deleted: stop all nodes of {view.regions[view.region].name}, then start"
        " them with empty directories, which they fill from the other regions. If all"
        " other nodes have kept their current directories, empty only this directory"
    )
