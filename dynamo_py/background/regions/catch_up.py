"""Compares this node's replicas with another region's, and has that region fetch the differences.

There are two kinds of round:

- A *repair* covers the partitions in the backlog. A partition leaves the backlog when a majority of
  its remote primaries has everything that this node had at the start of the round, and still has
  it at the end. Before it, this node offers the keys that its change log names (`missed_writes`).
- A *check* runs every ``exchange_interval_s``, and covers the partitions for which it is this
  node's turn. It finds the differences that no node knows about, such as a delivered hint.
  If it fails, the partition enters the backlog, and so counts towards the lag.

Both compare Merkle tree roots first, and send `PullPartition` only for the partitions that differ.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.backlog import RegionBacklog
from dynamo_py.background.regions.missed_writes import Digests, MissedWrites
from dynamo_py.background.regions.pulls import Pulls
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.background.roll_call import RollCall
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.maps.regions import FILLING
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.intake import DEFERRED_S_MAX
from dynamo_py.requests.coordinator.planning import is_first_primary_up
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.peer.regions import STREAM_SUFFIX, GetRegionReport, PullPartition

POLL_S = 0.5
"""Pause between two rounds."""
POLL_S_MAX = 8.0
"""The pause doubles up to this limit while pulls fail and no partition is confirmed. Otherwise a
region with full disks would saturate the link by fetching the same records again and again."""
RECONNECT_S = 3.0
"""Maximum wait for the other nodes of a region after an outage, once the first is connected."""
PULL_S = 60.0
"""Timeout for a pull. It continues after that, and the next round only waits for the rest."""
REQUESTS_MAX = 6
"""Maximum number of concurrent pulls that this node requests from one remote node."""
PEERS_MAX = 8
"""Maximum number of remote nodes that are compared concurrently."""
POSTPONED_INTERVALS_MAX = 12
"""Maximum number of intervals for which a check waits while this node is pulling."""
LISTS_PAUSE_S = 2.0
"""A repair waits until no list of missed writes has arrived for this long. While this node lacks
those writes, the trees differ, and comparing them would scan both replicas."""
LISTS_WAIT_S_MAX = 120.0
"""Maximum duration of that wait."""
STREAM_LAG_MS = 1000
"""A check is postponed while a local node's stream lags by more than this, because the other region
would fetch the records that are already on their way."""
REPORT_S = 1.0
"""Timeout for a node's report on its stream. Without the report, the check goes ahead."""


class CatchUp:
    """The background loop that brings one other region up to date with this node."""

    def __init__(
        self,
        region: str,
        backlog: RegionBacklog,
        context: BackgroundContext,
        anti_entropy: AntiEntropy,
        missed_writes: MissedWrites,
        pulls: Pulls,
        *,
        interval_s: Callable[[], float],
    ) -> None:
        self._region = region
        self._backlog = backlog
        self._anti_entropy = anti_entropy
        self._peers = context.peers
        self._view = context.view
        self._interval_s = interval_s
        self._missed_writes = missed_writes
        self._pulls = pulls
        self._backoff = Backoff(POLL_S, POLL_S_MAX)
        self._has_pull_failed = False
        self._checks = 0
        self._listed: set[int] = set()
        """The partitions whose missed writes have been listed, or ruled out, in this round."""

    async def run(self) -> None:
        """Run the rounds when they are due, until cancelled."""
        # A filling region has no writes of its own. Offering its incomplete replicas would only
        # make the other region scan all of its data.
        while (view := self._view()).regions[view.region].state == FILLING:
            await trio.sleep(POLL_S)
            self._backlog.postpone(trio.current_time())
        checked_s = compared_s = trio.current_time()
        while True:
            await trio.sleep(self._backoff.pause_s)
            self._listed.clear()
            await self._offer_missed_writes(self._view())
            view = self._view()
            if not view.is_reachable(self._region):
                await self._wait_reconnected()
                checked_s = trio.current_time()
                self._backoff.reset()
                continue
            self._backlog.keep(view.placement.partitions_of(view.me))
            self._has_pull_failed = False
            has_advanced = await self._repair(view)
            if self._has_pull_failed and not has_advanced:
                self._backoff.double()
            else:
                self._backoff.reset()
            # While this node is catching up, a check would scan its replicas without any result.
            intervals = POSTPONED_INTERVALS_MAX if self._pulls.is_busy else 1
            if trio.current_time() >= checked_s + intervals * self._interval_s():
                is_optional = trio.current_time() < compared_s + DEFERRED_S_MAX
                if not (is_optional and await self._is_stream_lagging(self._view())):
                    await self._run_check(self._view())
                    compared_s = trio.current_time()
                checked_s = trio.current_time()

    async def _wait_reconnected(self) -> None:
        """Wait until an outage has ended.

        The links return one by one. Senders that started with their first link would choose
        different primaries, and each of those would fetch the same records.
        """
        while not self._view().is_reachable(self._region):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        with trio.move_on_after(RECONNECT_S):
            while not self._view().up.issuperset(self._view().nodes_in(self._region)):  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    async def _repair(self, view: ClusterView) -> bool:
        """Offer the partitions in the backlog. Return whether any has reached a majority."""
        if not self._backlog.partitions:
            return False
        started_s = trio.current_time()
        placement = view.remote[self._region]
        required = majority(placement.ring.replicas_in_force)
        holders: dict[int, list[bytes]] = {at: [] for at in sorted(self._backlog.partitions)}
        roll_call = RollCall(self._peers, self._view)
        # Offer each partition to its first remote primary, then to its second, and so on, until a
        # majority has it.
        for turn in range(placement.ring.replicas_in_force):
            unfinished = [at for at, nodes in holders.items() if len(nodes) < required]
            peers = self._choose_peers(view, unfinished, turn)
            stored, busy = await self._offer(view, peers)
            for partition in stored:
                holders[partition].append(peers[partition])
            for partition in busy:  # Another primary would fetch the same records again.
                del holders[partition]
        holders = {at: nodes for at, nodes in holders.items() if len(nodes) >= required}
        # A node may have lost its disk since it replied. The roll call asks these nodes whether
        # they still have their replicas.
        await roll_call.take({node for nodes in holders.values() for node in nodes})
        current = self._view().remote.get(self._region, placement)
        for partition, nodes in holders.items():
            is_held = len(roll_call.holders(nodes, partition)) >= required
            # The majority counts only if the partition's primaries have not changed meanwhile.
            if is_held and current.digest(partition) == placement.digest(partition):
                self._backlog.confirm(partition, started_s)
        return bool(holders)

    async def _offer_missed_writes(self, view: ClusterView) -> None:
        """List the logged changes of the backlog's large partitions for the other region."""
        started_s = trio.current_time()
        worthwhile = filter(self._missed_writes.is_worthwhile, sorted(self._backlog.partitions))
        peers = self._choose_peers(view, worthwhile)

        async def offer(partition: int) -> None:
            # Choose again, because another primary may have come up. See `_is_outdated`.
            if primaries := self._primaries_up(self._view(), partition):
                with suppress(DynamoError):
                    await self._list(partition, primaries[0], started_s)

        if not peers:
            return
        # All local primaries have the same keys to list. To share the work, each starts with the
        # partitions of which it is the first primary.
        for is_first in (True, False):
            turn = {at: n for at, n in peers.items() if is_first_primary_up(view, at) == is_first}
            self._listed.update(await self._for_differing(turn, offer))
        # Wait while the other region is sending its own lists. See `LISTS_PAUSE_S`.
        with trio.move_on_after(LISTS_WAIT_S_MAX):
            while (until_s := self._pulls.listed_at_s + LISTS_PAUSE_S) > trio.current_time():  # noqa: ASYNC110
                await trio.sleep_until(until_s)

    async def _list(self, partition: int, node: bytes, until_s: float) -> None:
        """Offer a partition's missed writes to ``node``, if that is worthwhile and not yet done."""
        is_due = partition in self._backlog.partitions and partition not in self._listed
        if is_due and self._missed_writes.is_worthwhile(partition):
            period_s = self._backlog.missed_since_s(partition), until_s
            send = partial(self._request_pull, node, partition)
            await self._missed_writes.offer(partition, period_s, send)
            self._listed.add(partition)

    async def _is_stream_lagging(self, view: ClusterView) -> bool:
        """Return whether a primary of this node's partitions is behind with its stream."""
        lags_ms = [0]

        async def ask_lag(node: bytes) -> None:
            with suppress(DynamoError):
                report = await ask(self._peers, view, node, GetRegionReport(), wait_s=REPORT_S)
                lags_ms.append(report.lags_ms.get(self._region + STREAM_SUFFIX, 0))

        own = view.placement.partitions_of(view.me)
        nodes = {node for at in own for node in view.preference_list(at).primaries}
        await for_each(sorted(nodes & view.up), ask_lag, at_once=PEERS_MAX)
        return max(lags_ms) > STREAM_LAG_MS

    async def _run_check(self, view: ClusterView) -> None:
        """Compare the partitions for which it is this node's turn. Failures enter the backlog."""
        started_s = trio.current_time()
        own = sorted(view.placement.partitions_of(view.me))
        peers = self._choose_peers(view, (at for at in own if _is_turn(view, at, self._checks)))
        self._checks += 1
        stored, _ = await self._offer(view, peers)
        for partition in sorted(peers.keys() - stored):
            self._backlog.miss(partition, started_s, started_s)

    def _choose_peers(
        self, view: ClusterView, partitions: Iterable[int], turn: int = 0
    ) -> dict[int, bytes]:
        """Map each partition to its live remote primary with the index ``turn``, if it has one."""
        peers = {}
        for partition in partitions:
            primaries = self._primaries_up(view, partition)
            if turn < len(primaries):
                peers[partition] = primaries[turn]
        return peers

    def _primaries_up(self, view: ClusterView, partition: int) -> list[bytes]:
        """Return the remote primaries in an order that is the same for all senders."""
        placement = view.remote.get(self._region)
        primaries = placement.preference_list(partition).primaries if placement else ()
        return [node for node in primaries if node in view.up]

    def _is_outdated(self, view: ClusterView, partition: int) -> bool:
        """Return whether a remote primary has come up since ``view``.

        Other senders may then choose that primary, and both would fetch the same records.
        """
        return not view.up.issuperset(self._primaries_up(self._view(), partition))

    async def _offer(
        self, view: ClusterView, peers: Mapping[int, bytes]
    ) -> tuple[list[int], list[int]]:
        """Offer each partition to a node. Return the stored partitions and the unfinished pulls."""
        stored: list[int] = []
        busy: list[int] = []

        async def pull(partition: int) -> None:
            """Have the partition's node fetch the differences, and record the result."""
            # Another primary has come up, so leave the partition to the next round.
            if self._is_outdated(view, partition):
                busy.append(partition)
                return
            started_s = trio.current_time()
            try:
                # Just after an outage, the node may not have been connected in time for the list.
                await self._list(partition, peers[partition], started_s)
                await self._request_pull(peers[partition], partition, only=[])
                stored.append(partition)
            except DynamoError:
                # A late error is probably the timeout, after which the pull continues.
                if trio.current_time() - started_s > PULL_S / 2:
                    busy.append(partition)
                else:
                    self._has_pull_failed = True

        equal = await self._for_differing(peers, pull)
        return equal + stored, busy

    async def _request_pull(self, node: bytes, partition: int, only: Digests) -> None:
        """Have ``node`` fetch a partition's differences, or just the keys in ``only``, if any."""
        view = self._view()
        asked = PullPartition(partition, view.placement_of(node).digest(partition), view.me, only)
        await ask(self._peers, view, node, asked, wait_s=PULL_S)

    async def _for_differing(
        self, peers: Mapping[int, bytes], work: Callable[[int], Awaitable[None]]
    ) -> list[int]:
        """Run ``work`` for each partition that differs on its node. Return the equal partitions."""
        by_node: defaultdict[bytes, list[int]] = defaultdict(list)
        for partition, node in peers.items():
            by_node[node].append(partition)
        equal: list[int] = []

        async def compare(node: bytes) -> None:
            with suppress(DynamoError):
                async with while_up(self._view, node):
                    roots = await self._anti_entropy.compare_roots(node, by_node[node])
                    equal.extend(roots.equal)
                    await for_each(roots.differing, work, at_once=REQUESTS_MAX)

        await for_each(sorted(by_node), compare, at_once=PEERS_MAX)
        return equal

    def _check(self) -> None:
        assert POLL_S <= self._backoff.pause_s <= POLL_S_MAX
        assert all(0 <= partition < self._view().ring.partitions for partition in self._listed)


def _is_turn(view: ClusterView, partition: int, number: int) -> bool:
    """Return whether this node's check with this number covers the partition.

    The live primaries take turns, because any of them may be unable to reach the other region.
    """
    up = list(filter(view.is_up, view.route(partition).primaries))
    return bool(up) and up[number % len(up)] == view.me
