"""Makes this node's region the home of strong buckets.

    prepare   wait until the home has delivered its records and all regions can write to disk
    claim     add a term to the cluster state; a node that knows it takes no part in Paxos
    fence     have a majority of every partition in every region store the claim
    adopt     store their ballots, proposals and recent records on a majority in this region
    confirm   check that the nodes of these majorities have not lost their disks meanwhile
    open      mark the term as open, so that this region starts to decide

Only the claim and the opening are stored, so any node of the region can start again at any time,
and several nodes may run the steps concurrently.

A step's result is a reason for waiting, or "" if the step has succeeded. A home is *lost* if it has
been removed from the cluster without handing its state over.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio
from msgspec.structs import replace

from dynamo_py.background.peer_calls import ask, wait_reply
from dynamo_py.background.regions.delivery import why_undelivered
from dynamo_py.background.regions.home.majorities import region_without_majority, why_no_majorities
from dynamo_py.background.roll_call import RollCall
from dynamo_py.cluster.maps.regions import RegionMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, StorageError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.home import AdoptReplica, FenceReplica
from dynamo_py.wire.region_entries import HomeLoss, HomeState, HomeTerm

LOST_BALLOTS = 256
"""The margin above the last announced ballot with which the heir of a lost home starts."""
PARTITIONS_IN_FLIGHT_MAX = 256
"""Maximum number of partitions that are fenced concurrently."""
REPLY_S = 10.0
"""Timeout for each request."""
TRANSIT_S = 1.0
"""Added to the age of the comparison, because the receiver counts it from the request's arrival."""
FRESH_S = 5.0
"""Maximum age of the comparison at the claim. It doubles with each repetition, so the move ends."""
ANY_AGE_MS = 1 << 50
"""An age that covers all changes which a node remembers."""

log = get_logger("dynamo_py.regions.home.takeover")


class _Plan(NamedTuple):
    """The facts on which the work for a claim depends. If they change, it starts again."""

    claims: tuple[HomeTerm, ...]
    fenced: list[str]
    sources: set[str]
    """The regions whose records are needed."""
    ballot_min: int
    """The lowest ballot to adopt if a home was lost, and otherwise 0."""


class _Majority(NamedTuple):
    """The primaries of one partition that have stored a fence or a page."""

    nodes: frozenset[bytes]
    needed: int


def _plan_of(regions: RegionMap) -> _Plan:
    """Return the plan for the current claims.

    Normally, only the regions that may have been the home supply records. If one of them is lost,
    any region may have its last records, and its last ballot can only be estimated.
    """
    home = regions.home_state
    if all(map(regions.is_present, regions.possible_homes)):
        return _Plan(home.claims, regions.filled, regions.possible_homes, 0)
    return _Plan(home.claims, regions.filled, set(regions.filled), home.ballot + LOST_BALLOTS)


class HomeTakeover:
    """One node's attempt to make its region the home."""

    def __init__(self, membership: Membership, peers: PeerAsking) -> None:
        self._membership = membership
        self._peers = peers
        self._compared_s = trio.current_time()
        """Older records arrive through a comparison, and newer records in the fenced pages."""
        self._fresh_s = FRESH_S
        self.claimed: HomeTerm | None = None
        """The last term that this node has claimed."""
        self._plan = _plan_of(membership.view.regions)
        self._adopted: dict[tuple[str, int], set[_Majority]] = {}
        """The region and the number of each partition that is finished under this plan, with the
        majorities on which that depends."""
        self._roll_call = self._new_roll_call()

    def _new_roll_call(self) -> RollCall:
        return RollCall(self._peers, lambda: self._membership.view)

    async def advance(self) -> str:
        """Take the next step. Return the reason that it has to be repeated, or ""."""
        view = self._membership.view
        home = view.regions.home_state
        why = why_no_majorities(view)
        if why:
            # The home is still deciding, so a later try must compare its newer records too.
            if view.regions.deciding is not None:
                self._compared_s = trio.current_time()
            return why
        # This region has already claimed the latest term.
        if home.term.region == view.region:
            return await self._take_over(view)
        old_home = view.regions.deciding
        if old_home is not None and (why := await self._why_unprepared(view, old_home)):
            return why
        if self._membership.view.regions is not view.regions:
            return ""  # The regions have changed meanwhile, so the next call starts again.
        return await self._claim(view)

    async def _why_unprepared(self, view: ClusterView, old_home: str) -> str:
        """Return the reason that ``old_home`` has to keep deciding for now, or ""."""
        until_s = self._compared_s
        if why := await why_undelivered(self._peers, view, old_home, view.region, until_s=until_s):
            return why
        if why := await self._why_unwritable(view):
            return why
        return self._why_stale()

    async def _claim(self, view: ClusterView) -> str:
        """Add this region's term to the cluster state. Return why that has failed, or ""."""
        home = view.regions.home_state
        # Use the term that an operator has asked for, if that move is to this region and still due.
        is_wanted = home.wanted > home.term and home.wanted.region == view.region
        term = home.wanted if is_wanted else home.next_term(view.region)
        why = await self._decide(HomeState(claims=(term,)))
        if not why:
            self.claimed = term
        return why

    def _why_stale(self) -> str:
        """Repeat an old comparison, because clients wait while all later changes are copied."""
        now_s = trio.current_time()
        if now_s - self._compared_s <= self._fresh_s:
            return ""
        self._compared_s, self._fresh_s = now_s, 2 * self._fresh_s
        return "the partitions are being compared once more"

    async def _why_unwritable(self, view: ClusterView) -> str:
        """Return the reason that some majority could not store a claim, or "".

        A claim cannot be withdrawn, so such a majority would stop strong requests in all regions.

        Each node is tested with a `FenceReplica` that has no new claim. The node then only stores
        the current state, and returns no page.
        """
        # The partition and its placement digest (both 0) are unused. None asks for no records, and
        # b"" for the first page.
        asked = FenceReplica(0, 0, view.regions.home_state, view.regions.filled, None, b"")
        writable: set[bytes] = set()
        reasons: list[str] = []

        async def probe(node: bytes) -> None:
            try:
                await ask(self._peers, view, node, asked, wait_s=REPLY_S)
                writable.add(node)
            except DynamoError as error:
                reasons.append(f"{view.name_of(node)}: {error.message}")
            # Stop as soon as every partition of every region has a writable majority.
            if region_without_majority(view, writable) is None:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node in sorted(view.up):
                nursery.start_soon(probe, node)
        # The probes are cancelled only on success. Otherwise one reason is enough, and `min` picks
        # the same one regardless of the order of the replies.
        return "" if nursery.cancel_scope.cancel_called else min(reasons)

    async def _decide(self, news: HomeState) -> str:
        """Add ``news`` to the cluster state. Return the reason that this has failed, or ""."""
        view = self._membership.view
        try:
            await self._membership.state.decide(regions=view.regions.with_home(news))
        except StorageError as error:
            return f"{view.name_of(view.me)}: {error.message}"
        return ""

    async def _take_over(self, view: ClusterView) -> str:
        """Fence, adopt, confirm and open. Return the reason that this has to be repeated, or ""."""
        plan = _plan_of(view.regions)
        was_home_lost = bool(plan.ballot_min)
        reasons = []
        if plan != self._plan:
            self._plan, self._adopted = plan, {}
        if not self._adopted:
            self._roll_call = self._new_roll_call()

        async def fence(item: tuple[str, int]) -> None:
            """Fence a majority of one region's partition, and adopt the state of those replicas."""
            if self._is_outdated():
                return
            adopters: set[_Majority] = set()
            region, partition = item
            carry_over = partial(self._carry_over, view, region, partition, adopters)
            try:
                # The last records of a lost home may have reached only the slowest replica.
                fenced = await _on_majority(
                    view, region, partition, carry_over, waits_for_all=was_home_lost
                )
            except NodeUnavailable as error:
                reasons.append(error.message)
            else:
                self._adopted[item] = {fenced, *adopters}

        items = [(region, at) for region in plan.fenced for at in range(view.ring.partitions)]
        unfinished = [item for item in items if item not in self._adopted]
        await for_each(unfinished, fence, at_once=PARTITIONS_IN_FLIGHT_MAX)
        is_all_adopted = not reasons and not self._is_outdated()
        if is_all_adopted and (why := await self._why_unconfirmed(view)):
            reasons.append(why)
        if self._is_outdated():
            return "the regions have changed"
        # One reason is enough, and `min` keeps it the same from one attempt to the next.
        if reasons:
            return min(reasons)
        term = view.regions.home_state.term
        loss = HomeLoss(term) if was_home_lost else HomeLoss()
        if why := await self._decide(HomeState(term, ballot=plan.ballot_min, loss=loss)):
            return why
        log.info("home moved", region=view.regions[view.region].name)
        return ""

    async def _why_unconfirmed(self, view: ClusterView) -> str:
        """Repeat the partitions whose majorities may have lost a fence or a page since replying.

        A roll call asks the nodes whether they still have their replicas. Returns the reason for
        the repetition, or "" if none is needed.
        """
        roll_call = self._roll_call
        missing: set[bytes] = set()
        majorities = [(item, each) for item, its in self._adopted.items() for each in its]
        await roll_call.take({node for _, each in majorities for node in each.nodes})
        self._roll_call = self._new_roll_call()
        for (region, partition), (nodes, needed) in majorities:
            if len(holders := roll_call.holders(nodes, partition)) < needed:
                self._adopted.pop((region, partition), None)
                missing |= nodes.difference(holders)
        names = ", ".join(sorted(map(view.name_of, missing)))
        if not names:
            return ""
        return f"{names} may have lost data during the move, which is copied again"

    def _is_outdated(self) -> bool:
        return _plan_of(self._membership.view.regions) != self._plan

    def _age_ms(self, view: ClusterView, region: str) -> int | None:
        """Return how far back a fenced replica lists changed records, or None for no records."""
        if region == view.region:
            # The last records of a lost home may have reached only a minority of this region.
            return ANY_AGE_MS if self._plan.ballot_min else None
        # Another region lists the changes since the last comparison, if its records are needed.
        age_s = trio.current_time() - self._compared_s + TRANSIT_S
        return int(age_s * 1000) if region in self._plan.sources else None

    async def _carry_over(
        self, view: ClusterView, region: str, partition: int, adopters: set[_Majority], node: bytes
    ) -> None:
        """Fence one replica, and store its state on local majorities, which join ``adopters``."""
        plan, home = self._plan, view.regions.home_state
        digest = view.placement_in(region).digest(partition)
        start: bytes | None = b""
        # The pages may hold old records, so the tombstone collector has to wait for them.
        ticket = self._peers.in_flight.register(partition)
        try:
            while start is not None:
                age_ms = self._age_ms(view, region)
                asked = FenceReplica(partition, digest, home, plan.fenced, age_ms, start)
                page = await ask(self._peers, view, node, asked, wait_s=REPLY_S)
                # The node knows a different state of the home, so merge it before judging the plan.
                if page.home != home:
                    self._membership.state.merge((), (), regions=view.regions.with_home(page.home))
                if self._is_outdated():
                    raise NodeUnavailable("knows of another move")
                # After the loss of a home, start above any ballot that it is likely to have used.
                page = replace(page, ballot=max(page.ballot, plan.ballot_min))
                adopt = AdoptReplica(partition, view.placement.digest(partition), page)
                store = partial(self._send_page, view, adopt)
                try:
                    adopters.add(await _on_majority(view, view.region, partition, store))
                except NodeUnavailable as error:
                    raise NodeUnavailable(f"waits for {error.message}") from None
                start = page.next_start
        finally:
            self._peers.in_flight.end(ticket)

    async def _send_page(self, view: ClusterView, asked: AdoptReplica, node: bytes) -> None:
        """Have ``node`` adopt a page, and make the tombstone collector wait for its reply."""
        in_flight, reply = self._peers.in_flight, AwaitedReply()
        ticket = in_flight.register(asked.partition)  # It outlasts a cancellation of this task.

        def on_reply(answer: Message | DynamoError) -> None:
            in_flight.end(ticket)
            reply(answer)

        self._peers.ask(view, node, asked, wait_s=REPLY_S, on_reply=on_reply)
        await wait_reply(reply, Done)

    def _check(self) -> None:
        assert self.claimed is None or self.claimed.region == self._membership.view.region
        assert self._fresh_s >= FRESH_S
        assert self._plan.claims or not self._adopted, "only a claim fences"
        for (region, _), majorities in self._adopted.items():
            assert region in self._plan.fenced
            assert majorities
            assert all(len(each.nodes) >= each.needed > 0 for each in majorities)


async def _on_majority(
    view: ClusterView,
    region: str,
    partition: int,
    action: Callable[[bytes], Awaitable[None]],
    *,
    waits_for_all: bool = False,
) -> _Majority:
    """Run ``action`` for the live primaries until a majority succeeds, or raise `NodeUnavailable`.

    The remaining actions are then cancelled, unless ``waits_for_all`` is set.
    """
    primaries = view.placement_in(region).preference_list(partition).primaries
    needed = majority(len(primaries))
    done: set[bytes] = set()
    reasons = []

    async def run(node: bytes) -> None:
        try:
            await action(node)
            done.add(node)
        except DynamoError as error:
            reasons.append(f"{view.name_of(node)}: {error.message}")
        if len(done) >= needed and not waits_for_all:
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for node in filter(view.is_up, primaries):
            nursery.start_soon(run, node)
    # The error has one reason, which `min` picks regardless of the order of the replies.
    if len(done) < needed:
        raise NodeUnavailable(min(reasons, default="too many nodes are down"))
    return _Majority(frozenset(done), needed)
