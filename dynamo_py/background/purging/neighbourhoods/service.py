"""Connects the parts of this package to a node, and switches a large cluster to neighbourhoods.

A partition's *neighbours* are its primaries and its first fallbacks. A node's *listing* names the
partitions of which it may have records, and the *roster* is the table of all listings. A node is
*admitted* to the partitions whose records it may store. A `Mask` is a set of partitions, with one
bit for each.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import trio

from dynamo_py.background.purging.neighbourhoods.admissions import PartitionAdmissions
from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.background.purging.neighbourhoods.polls import SponsorPolls
from dynamo_py.background.purging.neighbourhoods.removals import RemovalSettlement
from dynamo_py.background.purging.neighbourhoods.sharing import RosterSharing
from dynamo_py.background.purging.neighbourhoods.sponsors import RosterSponsors
from dynamo_py.background.supervise import Supervisor
from dynamo_py.cluster.maps.members import LEAVING
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded, WrongState, without_frames
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.ring import NEIGHBOURS_MIN, PreferenceLists, partitions_near
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.roster.masks import Mask, mask_of, partitions_in
from dynamo_py.storage.replica.roster.stored import StoredRoster
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.wire.client.cluster import Reason
from dynamo_py.wire.levels import LEVEL_WITH_NEIGHBOURHOODS
from dynamo_py.wire.peer.roster import ShareRoster
from dynamo_py.wire.reasons import sentences

ANSWERS_MAX = 256
"""Maximum number of `ShareRoster` requests that wait for the disk. More are rejected."""

log = get_logger("dynamo_py.purging.neighbourhoods.service")


def needs_neighbourhoods(view: ClusterView) -> bool:
    """Return whether a region has outgrown one neighbourhood, and all members can switch."""
    if len(view.nodes) <= NEIGHBOURS_MIN or view.members_that_may_lack(LEVEL_WITH_NEIGHBOURHOODS):
        return False
    return max(Counter(seen.region for seen in view.nodes.values()).values()) > NEIGHBOURS_MIN


class _NearPartitions(NamedTuple):
    """The partitions whose neighbour this node is in a placement, or under its target owners."""

    placement: Placement
    target: tuple[bytes, ...]
    partitions: Mask


def _near_partitions(view: ClusterView, target: tuple[bytes, ...]) -> _NearPartitions:
    """Return the partitions whose neighbour this node is now, or under the ``target`` owners."""
    near = view.placement.partitions_near(view.me)
    # `target` has the future owner of each token.
    if target.count(view.me) > len(view.ring.tokens_of(view.me)):
        # This node is going to gain tokens. Add all their partitions now, because one listing for
        # the whole join is cheaper than one for each token.
        near |= partitions_near(PreferenceLists(replace(view.ring, owners=target)), view.me)
    return _NearPartitions(view.placement, target, mask_of(near))


class NeighbourhoodService:
    """Maintains one node's roster and admissions. It does nothing until the cluster switches."""

    def __init__(
        self,
        copies: StoredCopies,
        membership: Membership,
        peers: PeerAsking,
        data: LocalData,
        *,
        target_owners: Callable[[], tuple[bytes, ...]],
        is_starting: Callable[[], bool],
        is_cleared: Callable[[], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        """``target_owners`` returns the token owners towards which the ring is moving."""
        view = membership.view
        self._membership = membership
        self._replica = copies.replica
        self._gate = copies.replica.gate
        self._data = data
        self._target_owners = target_owners
        self.stored = stored = StoredRoster(
            copies.store,
            self._gate,
            view.me,
            view.ring.partitions,
            wall_ms,
            old_members=lambda: membership.state.members.old_members,
        )
        floor = data.proposals.floor
        self._sharing = RosterSharing(
            stored, copies.watermarks, floor, membership, peers, is_starting, is_cleared
        )
        polls = SponsorPolls(stored.roster, self._sharing, copies.watermarks, floor, self._view)
        self._admissions = PartitionAdmissions(
            stored, polls, peers.in_flight, data, self._view, self.near
        )
        self._removals = RemovalSettlement(stored, self._sharing, membership)
        self._activated = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._answering = 0
        self._near: _NearPartitions | None = None
        stored.on_change.subscribe(self._publish)
        if view.members.has_neighbourhoods or stored.roster.listings:
            # A node that has lost its watermarks gives up all admissions, and enters again.
            self._activate(0 if copies.watermarks.was_damaged else stored.admitted_at_start)
            self._publish()
        self.sponsors = RosterSponsors(
            stored,
            polls,
            self._view,
            self.near,
            is_blank=self._admissions.is_blank,
            opened=data.opened,
        )

    def _view(self) -> ClusterView:
        return self._membership.view

    def _publish(self) -> None:
        self._membership.set_roster(self.stored.roster.snapshot())

    def _activate(self, admitted: Mask) -> None:
        challenge = (self._replica.boot >> 2) + 1  # Random, never 0, and with room to grow.
        self._gate.activate(self._view().ring.partitions, admitted, challenge)
        self._activated.set()

    def on_view(self, view: ClusterView) -> None:
        """Follow the switch, the ring and the members that are up."""
        if view.members.has_neighbourhoods:
            if not self._gate.is_active:
                log.info("neighbourhoods are in use, so releases before 0.5 are rejected")
                # This node has run without a roster, so it may have records of any partition.
                self._activate(self.stored.roster.everything)
            self._sharing.notify()
            self._admissions.notify()
            self._removals.notify()

    async def run(self, supervisor: Supervisor, confirmed: trio.Event) -> None:
        """Run until cancelled. ``confirmed`` is set when rollback detection has finished."""
        # `answer` starts its tasks in this nursery too.
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._stop_if_outdated)
            await confirmed.wait()
            await self.sponsors.end_check()
            supervise = supervisor.supervise
            self._nursery.start_soon(supervise, "neighbourhood switch", self._switch_when_due)
            await self._activated.wait()
            self._nursery.start_soon(supervise, "roster sharing", self._sharing.spread)
            self._nursery.start_soon(supervise, "settling of removals", self._removals.run)
            try:
                await supervise("neighbourhood admissions", self._admissions.run)
            finally:
                self._nursery = None

    async def _stop_if_outdated(self) -> None:
        """Stop the node if it learns only after its start that its directory is an old copy."""
        await self.stored.outdated.wait()
        raise WrongState(
            "this data directory is an old copy, and may hold values that the other nodes have"
            " deleted: start the node with an empty directory"
        )

    async def _switch_when_due(self) -> None:
        """Switch the cluster to neighbourhoods once it needs them. Never returns.

        Only the live member with the lowest id makes the switch.
        """
        while not (view := self._view()).members.has_neighbourhoods:
            if min(view.up, default=None) == view.me and needs_neighbourhoods(view):
                await self._membership.state.decide(has_neighbourhoods=True)
            else:
                await self._membership.changed.wait()
        await trio.sleep_forever()

    def answer(self, asked: ShareRoster, reply: OnReply) -> None:
        """Handle another node's request, even during this node's rollback detection."""
        if self._nursery is None or not self._gate.is_active:
            raise NodeUnavailable("this node uses no neighbourhoods yet", outcome="not_applied")
        if self._answering >= ANSWERS_MAX:
            raise Overloaded("too many rosters are waiting for this node's disk")
        self._answering += 1
        self._nursery.start_soon(self._answer, asked, reply)

    async def _answer(self, asked: ShareRoster, reply: OnReply) -> None:
        try:
            reply(await self._sharing.answer(asked))
        except DynamoError as error:
            reply(without_frames(error))
        finally:
            self._answering -= 1

    def near(self) -> Mask:
        """Return the partitions whose neighbour this node is, or is about to become."""
        view, target = self._view(), self._target_owners()
        is_staying = view.me in view.nodes and view.nodes[view.me].membership != LEAVING
        # In a region this small, every member is a neighbour of every partition.
        if is_staying and len(view.local_nodes) <= NEIGHBOURS_MIN:
            return self.stored.roster.everything
        # The result is cached until the placement or the target changes.
        near = self._near
        if near is None or near.placement is not view.placement or near.target is not target:
            near = self._near = _near_partitions(view, target)
        return near.partitions

    @property
    def is_ready(self) -> bool:
        """Whether this node is admitted to all partitions of which it is a primary."""
        view, gate = self._view(), self._gate
        return not gate.is_active or all(map(gate.admits, view.placement.partitions_of(view.me)))

    @property
    def is_switching(self) -> bool:
        """Whether this node has yet to confine its listing to its neighbourhoods."""
        stored = self.stored
        everything = stored.roster.everything
        lists_too_much = stored.listed == everything and self.near() != everything
        return not stored.has_listing or (lists_too_much and self._data.may_withdraw())

    def may_leave(self) -> bool:
        """Return False while a leaving node should wait until another node has its empty listing.

        Otherwise, the other members would have to settle its removal (`removals`).
        """
        if not (self._gate.is_active and self._admissions.may_withdraw()):
            return True
        return not self.stored.listed and self._sharing.is_shared

    def warnings(self) -> list[Reason]:
        """Return a warning for each task that waits for nodes that are down."""
        return [*self._entering_warnings(), *self._removal_warnings()]

    def _removal_warnings(self) -> list[Reason]:
        """Return a warning if members that are down keep a removal from being settled."""
        view, awaited = self._view(), self._removals.awaited()
        if not (down := {view.name_of(node) for each in awaited.values() for node in each}):
            return []
        removed = [entry.name for entry in view.members.entries if entry.node in awaited]
        return [sentences.removal_unsettled(removed, down)]

    def _entering_warnings(self) -> list[Reason]:
        """Return a warning if nodes that are down keep this node from entering partitions."""
        view, count = self._view(), self._admissions.entering.bit_count()
        down = [view.name_of(n) for n in self._admissions.awaited if not view.is_up(n)]
        if not (count and down):
            return []
        return [sentences.not_admitted(count, down)]

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "partitions_listed": self.stored.listed.bit_count(),
            "partitions_entering": self._admissions.entering.bit_count(),
            "partitions_unsettled": self._removals.unsettled_partitions().bit_count(),
        }

    def _check(self) -> None:
        stored = self.stored
        stored._check()
        if stored.has_listing and not stored.forgotten_at:
            unlisted = self._data.may_hold(stored.roster.everything & ~stored.listed)
            assert not any(map(self._data.stores, partitions_in(unlisted))), "no purge would ask"
