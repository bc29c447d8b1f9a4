"""Opens a new region once it has the data, and removes a leaving region once the others have it.

One node of the oldest region does this. It stores nothing but the final state, so another node can
start again at any time. Opening a region takes two steps:

1. Wait until the nodes that are up know the region, and so send it their new writes.
2. Wait until every open region has delivered the records that it had at that time.

Removing a region must not lose any write, so all its nodes have to be up:

1. Wait until they know that the region is leaving, and so reject clients.
2. Wait for their running requests, and until all records are on their primaries.
3. Wait until each of these primaries has delivered its records to every other open region.

A node may lose its disk after it has replied, so all steps are repeated if nodes have restarted
meanwhile, unless their regions can spare them (`_are_spare`). The last step is also repeated if it
has taken long, because this node may be unable to reach every node that has received records.

A region is *filling* until it opens. A *roll call* finds the nodes that have restarted since it
began. Each ``_why_`` method returns a reason for waiting, or "" if its step is finished.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.delivery import why_undelivered
from dynamo_py.background.roll_call import RollCall
from dynamo_py.cluster.maps.regions import ACTIVE, FILLING, REMOVED
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.cluster import GetTransfers
from dynamo_py.wire.levels import LEVEL_WITH_ROLL_CALLS
from dynamo_py.wire.peer.membership import GetNodeFacts
from dynamo_py.wire.peer.tombstones import Barrier
from dynamo_py.wire.region_entries import RegionEntry

POLL_S = 0.5
"""Pause before the nodes are asked again."""
FRESH_S = 5.0
"""Maximum age of the confirmations. It doubles with each repetition, so that the change ends."""

log = get_logger("dynamo_py.regions.lifecycle")


class RegionLifecycle:
    """The background loop that completes `dyn-cli region add` and `region remove`."""

    def __init__(self, membership: Membership, peers: PeerAsking) -> None:
        self._membership = membership
        self._peers = peers
        self._ready_s: dict[RegionEntry, float] = {}
        """The time up to which records have to be delivered, for each changing region."""
        self._fresh_s: dict[RegionEntry, float] = {}
        self._roll_calls: dict[RegionEntry, RollCall] = {}
        """For each changing region, the roll call that began before its first step."""
        self.blocked: dict[str, str] = {}
        """The reason that each region's change has not finished, by region id."""
        self._unfilled: dict[RegionEntry, int] = {}

    def partitions_to_fill(self) -> int:
        """Return the number of partitions that new regions lack, if this node is opening them."""
        return sum(self._unfilled.get(each, 0) for each in self._membership.view.regions.present)

    async def run(self) -> None:
        """Advance the regions that are filling or leaving, until cancelled."""
        while True:
            changed, view = self._membership.changed, self._membership.view
            # Only the live node with the lowest id in the oldest region advances these regions.
            closed = [each for each in view.regions.present if not view.regions.is_open(each.id)]
            if (
                closed
                and view.region == view.regions.oldest
                and min(view.local_up, default=None) == view.me
            ):
                await for_each(closed, partial(self._advance, view), at_once=len(closed))
                await trio.sleep(POLL_S)
            else:
                self._ready_s, self._fresh_s, self._roll_calls, self.blocked = {}, {}, {}, {}
                self._unfilled = {}
                await changed.wait()

    async def _advance(self, view: ClusterView, entry: RegionEntry) -> None:
        """Open or remove a region if it is ready, and otherwise record the reason in `blocked`."""
        is_filling = entry.state == FILLING
        state = self._membership.state
        if entry not in self._ready_s:
            # The steps start from the beginning, so watch for restarts from now on.
            self._roll_calls[entry] = RollCall(self._peers, lambda: self._membership.view)
            await self._roll_calls[entry].open_links()
        if is_filling:
            why = await self._why_unfilled(view, entry)
        else:
            why = await self._why_needed(view, entry)
        if not why:
            why = self._why_outdated(entry) or await self._why_restarted(view, entry)
        if why:
            self.blocked[entry.id] = why
        elif state.members is view.members:  # The checks are void if the members have changed.
            finished = entry._replace(state=ACTIVE if is_filling else REMOVED)
            try:
                await state.decide(regions=[finished])
            except StorageError as error:
                name = view.name_of(view.me)
                self.blocked[entry.id] = f"{name} cannot store the change: {error.message}"
            else:
                self.blocked.pop(entry.id, None)
                log.info("region added" if is_filling else "region removed", region=entry.name)

    async def _why_restarted(self, view: ClusterView, entry: RegionEntry) -> str:
        """Start again if a node may have lost the records, or the state, that it has confirmed."""
        restarted = await self._roll_calls[entry].restarted()
        if not restarted or _are_spare(view, restarted):
            return ""
        # Without this time, `_advance` repeats all steps.
        del self._ready_s[entry]
        names = ", ".join(sorted(map(view.name_of, restarted)))
        return f"the partitions are compared again, because {names} may have restarted"

    def _why_outdated(self, entry: RegionEntry) -> str:
        """Require new confirmations of all partitions if the first of them may be too old."""
        now_s, fresh_s = trio.current_time(), self._fresh_s.get(entry, FRESH_S)
        if now_s - self._ready_s[entry] <= fresh_s:
            return ""
        self._ready_s[entry], self._fresh_s[entry] = now_s, 2 * fresh_s
        return "the partitions are being compared once more"

    async def _why_unfilled(self, view: ClusterView, entry: RegionEntry) -> str:
        """Return the reason that a new region cannot open yet, or ""."""
        if entry not in self._ready_s:
            if why := await _first_reason(view, sorted(view.up), self._why_uninformed):
                return why
            # All live nodes now send their new writes, so only older records have to be delivered.
            self._ready_s[entry] = trio.current_time()
        until_s = self._ready_s[entry]
        undelivered: list[int] = []  # The number of partitions that each source has yet to deliver.
        reasons = [
            await why_undelivered(
                self._peers, view, source, entry.id, until_s=until_s, on_left=undelivered.append
            )
            for source in _open_regions(view)
        ]
        self._unfilled[entry] = sum(undelivered)
        return "; ".join(filter(None, reasons))

    async def _why_needed(self, view: ClusterView, entry: RegionEntry) -> str:
        """Return the reason that a leaving region cannot be removed yet, or ""."""
        steps = [self._why_uninformed, self._why_busy, self._why_misplaced]
        if entry in self._ready_s:  # All steps have passed before, and only the last is repeated.
            steps = [self._why_misplaced]
        for step in steps:
            if why := await _first_reason(view, list(view.nodes_in(entry.id)), step):
                self._ready_s.pop(entry, None)
                return why
        until_s = self._ready_s.setdefault(entry, trio.current_time())
        reasons = [
            await why_undelivered(self._peers, view, entry.id, to, until_s=until_s, needs_all=True)
            for to in _open_regions(view)
        ]
        return "; ".join(filter(None, reasons))

    async def _why_uninformed(self, view: ClusterView, node: bytes) -> str:
        stats = await ask(self._peers, view, node, GetNodeFacts())
        is_informed = stats.members_digest == f"{view.members.digest:016x}"
        return "" if is_informed else "has a different list of members and regions"

    async def _why_busy(self, view: ClusterView, node: bytes) -> str:
        # Client requests are not tied to a partition, so any barrier waits for all of them.
        await ask(self._peers, view, node, Barrier(0))
        return ""

    async def _why_misplaced(self, view: ClusterView, node: bytes) -> str:
        if (await ask(self._peers, view, node, GetNodeFacts())).hints:
            return "has hints to deliver"
        transfers = await ask(self._peers, view, node, GetTransfers())
        return "has replicas to hand over" if transfers.left or transfers.cleaning else ""

    def _check(self) -> None:
        assert self._ready_s.keys() | self._fresh_s.keys() <= self._roll_calls.keys()
        assert all(entry.state not in (ACTIVE, REMOVED) for entry in self._roll_calls)
        assert all(fresh_s > FRESH_S for fresh_s in self._fresh_s.values())


def _are_spare(view: ClusterView, nodes: Collection[bytes]) -> bool:
    """Return whether the confirmations hold even if ``nodes`` have lost their disks since.

    Each sender has confirmed that a majority had its records at the same time, so a minority can
    bootstrap from the rest. Without this exception, one node with a flaky link or in a crash loop
    would block the change for ever. A leaving region can spare no node, because all have to reply.
    """
    # An older release does not check that its majority had the records at the same time.
    if view.members_known_to_lack(LEVEL_WITH_ROLL_CALLS):
        return False
    if not all(node in view.nodes for node in nodes):
        return False
    for region, count in Counter(view.nodes[node].region for node in nodes).items():
        # All partitions have the same number of primaries, so partition 0 stands for any.
        replicas = len(view.placement_in(region).preference_list(0).primaries)
        is_staying = view.regions.is_open(region) or view.regions[region].state == FILLING
        if not is_staying or replicas - count < majority(replicas):
            return False
    return True


def _open_regions(view: ClusterView) -> list[str]:
    return [entry.id for entry in view.regions.present if view.regions.is_open(entry.id)]


async def _first_reason(
    view: ClusterView, nodes: list[bytes], why: Callable[[ClusterView, bytes], Awaitable[str]]
) -> str:
    """Check all nodes concurrently. Return the name and the reason of one that is not ready."""
    reasons = []

    async def check(node: bytes) -> None:
        try:
            reason = await why(view, node) if view.is_up(node) else "is down"
        except DynamoError as error:
            reason = f"does not answer: {error.message}"
        if reason:
            reasons.append(f"{view.name_of(node)} {reason}")

    await for_each(nodes, check, at_once=len(nodes))
    # `min` picks the same node regardless of the order of the replies.
    return min(reasons, default="")
