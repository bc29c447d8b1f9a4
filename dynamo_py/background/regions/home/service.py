"""Keeps one node in line with the home of strong buckets, as the cluster state records it.

The *home* is the region that decides strong requests, and a *term* is one region's period as the
home. A node is *fenced*, and takes no part in Paxos, unless its region is the home and has *opened*
its term. A term is *cleared* once all other regions have dropped their Paxos proposals.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from dynamo_py.background.regions.home.fencing import ReplicaFencing
from dynamo_py.background.regions.home.leftovers import has_no_proposals
from dynamo_py.background.regions.home.takeover import HomeTakeover
from dynamo_py.background.supervise import Supervisor
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, without_frames
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.coordinator import StrongCoordinator
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.home import AdoptReplica, FenceReplica
from dynamo_py.wire.region_entries import HomeState, HomeTerm

RETRY_S = 0.2
"""Pause before a step of a takeover is repeated."""
STANDBY_S = 5.0
"""Delay before a second node joins an unfinished takeover. It doubles for each further node."""
CHECK_S = 1.0
"""Interval at which a node checks for ballots to announce, and for proposals to drop."""
UNANNOUNCED_BALLOTS_MAX = 32
"""Maximum lead of the home's ballots over the ballot in the cluster state."""
LOSS_AGE_S_MIN = 32
"""The first age of a takeover that is announced. It is announced again whenever it has doubled."""


class HomeService:
    """Fences this node unless its region is the home, and takes the home over when that is due."""

    _nursery: trio.Nursery

    def __init__(
        self,
        membership: Membership,
        peers: PeerAsking,
        replica: Replica,
        proposals: Proposals,
        strong: StrongCoordinator,
        in_sync_replicas: InSyncReplicas,
        supervisor: Supervisor,
    ) -> None:
        self._membership = membership
        self._peers = peers
        self._replica = replica
        self._proposals = proposals
        self._strong = strong
        self._in_sync_replicas = in_sync_replicas
        self._supervise = supervisor.supervise
        self._fencing: ReplicaFencing | None = None
        self._takeover: HomeTakeover | None = None
        """This node's part in the current takeover, once it is this node's turn."""
        self.blocked: dict[str, str] = {}
        """The reason that this node's takeover has not finished, by the id of its region."""
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = dict.fromkeys(
            (FenceReplica, AdoptReplica),
            lambda asked, reply: self._nursery.start_soon(self._answer, asked, reply),
        )

    def start(self, nursery: trio.Nursery) -> None:
        """Run in ``nursery``. A cluster that never had a second region needs no tasks."""
        self._nursery = nursery
        self._proposals.home = self._membership.view.regions.home_state
        self._membership.observe(self._on_view)

    def _on_view(self, view: ClusterView) -> None:
        """Fence or unfence this node, and start the tasks once there is a second region."""
        proposals, home = self._proposals, view.regions.home_state
        proposals.is_fenced = view.regions.deciding != view.region
        # This node's Paxos ballots are valid only while its region decides, and only in one term.
        if proposals.is_fenced or home.term != proposals.home.term:
            self._strong.terms.end_all()
        if _has_opened_elsewhere(proposals.home, view):
            # Drop the proposals now instead of in `_run`. The next move may have begun already, for
            # example if this node has been rolled back, and that move would adopt proposals that
            # the last home has never seen.
            with suppress(DynamoError):
                self._drop_proposals(view)
        proposals.home = home
        self._strong.lock_embargo.observe(home.loss)
        if self._fencing is None and len(view.regions) > 1:
            is_voting = self._in_sync_replicas.is_voting
            self._fencing = ReplicaFencing(
                self._membership, self._peers, self._replica, proposals, is_voting
            )
            self._nursery.start_soon(self._supervise, "home region", self._run)
            self._nursery.start_soon(self._supervise, "earlier homes", self._check_leftovers)

    async def _answer(self, asked: FenceReplica | AdoptReplica, reply: OnReply) -> None:
        answer: Message | DynamoError
        try:
            if self._fencing is None:
                answer = NodeUnavailable("knows no other region")
            elif isinstance(asked, FenceReplica):
                answer = await self._fencing.fence(asked)
            else:
                answer = await self._fencing.adopt(asked)
        except DynamoError as error:
            answer = without_frames(error)
        reply(answer)

    async def _run(self) -> None:
        """Take the home over whenever that is due, and otherwise do the upkeep of this node's
        role."""
        while True:
            await self._take_over()
            view = self._membership.view
            if view.regions.deciding == view.region:
                await self._announce(view)
            elif view.regions.deciding is not None:
                self._drop_proposals(view)
            with trio.move_on_after(CHECK_S):
                await self._membership.changed.wait()

    def _drop_proposals(self, view: ClusterView) -> None:
        """Drop all proposals, because another home has adopted any that may have been chosen."""
        assert view.regions.home_state.opened.region != view.region, (
            "the home region keeps its proposals until another region has opened"
        )
        for partition, _ in self._proposals.undecided():
            self._proposals.drop(partition)

    async def _take_over(self) -> None:
        """Return once no takeover is due, and run its steps whenever it is this node's turn.

        The first node may be up but unable to finish, for example because its disk is full. The
        other nodes therefore join one by one (`_is_turn`). Their delays start again when a node
        adds a new term to the cluster state, which is the step *claim* of `takeover`.
        """
        self._takeover = None
        term = self._membership.view.regions.home_state.term
        since_s = trio.current_time()
        while self._has_to_take_over(view := self._membership.view):
            if term != view.regions.home_state.term:
                term = view.regions.home_state.term
                since_s = trio.current_time()
            # The node that has made the claim continues without waiting for its turn again.
            has_claimed_term = self._takeover is not None and self._takeover.claimed == term
            if _is_turn(view, trio.current_time() - since_s) or has_claimed_term:
                if self._takeover is None:
                    self._takeover = HomeTakeover(self._membership, self._peers)
                why = await self._takeover.advance()
                if not why:
                    continue  # The step has succeeded, so take the next one without a pause.
                self.blocked = {view.region: why}
            else:
                self._takeover, self.blocked = None, {}
            await trio.sleep(RETRY_S)
        self._takeover, self.blocked = None, {}

    async def _check_leftovers(self) -> None:
        """Mark each term of this region as cleared, once all other regions' nodes confirm it."""
        term, cleared = HomeTerm(), set[bytes]()
        while True:
            await trio.sleep(CHECK_S)
            view = self._membership.view
            home = view.regions.home_state
            if home.cleared == home.opened or view.regions.deciding != view.region:
                continue
            # Only the live node with the lowest id does this.
            if min(view.local_up, default=None) != view.me:
                continue
            if term != home.opened:
                term, cleared = home.opened, set()
            remote_nodes = {node for region in view.remote for node in view.nodes_in(region)}
            unconfirmed = remote_nodes - cleared
            if not unconfirmed:
                news = view.regions.with_home(HomeState(cleared=term))
                await self._membership.state.decide(regions=news)
            for node in sorted(unconfirmed & view.up):
                if await has_no_proposals(self._peers, view, node):
                    cleared.add(node)

    def _has_to_take_over(self, view: ClusterView) -> bool:
        """Return whether this region is to become the home, and this node can work on that."""
        regions = view.regions
        return (
            regions.next_home == view.region
            and regions.deciding != view.region
            # Wait until this node knows every region that may have decided writes.
            and all(region in regions for region in regions.possible_homes)
            # The replicas are suspended while this node checks whether its disk was rolled back.
            and not self._in_sync_replicas.is_suspended
        )

    async def _announce(self, view: ClusterView) -> None:
        """Add the home's highest ballot, and the age of the last loss, to the cluster state.

        If this home is lost, its successor has to start above that ballot. The age of a takeover
        from a lost home tells a restarted node whether it still has to withhold locks. Each is
        announced only when it has grown enough, so that the state rarely changes.
        """
        home, news = view.regions.home_state, HomeState()
        ballot = max(self._proposals.promised(at).ballot for at in range(view.ring.partitions))
        if view.remote and ballot > home.ballot + UNANNOUNCED_BALLOTS_MAX:
            news = news._replace(ballot=ballot)
        age_s = self._strong.lock_embargo.age_s
        # The version is 0 if no home was ever lost.
        if home.loss.term.version and age_s >= max(LOSS_AGE_S_MIN, 2 * home.loss.age_s):
            news = news._replace(loss=home.loss._replace(age_s=int(age_s)))
        if news != HomeState():
            await self._membership.state.decide(regions=view.regions.with_home(news))

    def _check(self) -> None:
        view = self._membership.view
        home = view.regions.home_state
        assert self._proposals.home == home
        assert self._proposals.is_fenced == (view.regions.deciding != view.region)
        assert self._proposals.is_fenced or not home.claims, "no region decides during a move"
        assert home.cleared <= home.opened
        assert all(claim > home.opened for claim in home.claims)
        assert self.blocked.keys() <= {view.region}
        for each in (self._fencing, self._takeover):
            if each is not None:
                each._check()


def _is_turn(view: ClusterView, waited_s: float) -> bool:
    """Return whether this node joins a takeover that has been unfinished for ``waited_s`` seconds.

    The region's live nodes join in the order of their ids, after 0, 1, 3, 7, ... times `STANDBY_S`.
    """
    earlier_nodes = sum(node < view.me for node in view.local_up)
    standby_periods: int = 2**earlier_nodes - 1
    return waited_s / STANDBY_S >= standby_periods


def _has_opened_elsewhere(before: HomeState, view: ClusterView) -> bool:
    """Return whether another region has opened a term that is later than this node's proposals."""
    opened = view.regions.home_state.opened
    # If this region had a later claim, the proposals may have been adopted for that claim, and have
    # to be kept.
    has_adopted = any(claim > opened and claim.region == view.region for claim in before.claims)
    return opened > before.opened and opened.region != view.region and not has_adopted
