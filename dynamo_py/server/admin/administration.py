"""Dispatches every client request that is not about keys to the responsible component."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import InvalidRequest, NodeUnavailable, PermissionDenied, WrongState
from dynamo_py.net.links.trio_link import Link
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.slow_requests import SlowRequests
from dynamo_py.runtime.environment import Clock
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.admin.all_members import ask_members, report_of_all, stats_of_all
from dynamo_py.server.admin.change_order import ChangeOrder
from dynamo_py.server.admin.cluster_status import ClusterStatus
from dynamo_py.server.admin.draining import Draining
from dynamo_py.server.admin.explaining import explain
from dynamo_py.server.dispatch import OF_CLIENTS, ClientHandlers, one_table
from dynamo_py.wire.client.activity import GetActivity
from dynamo_py.wire.client.backups import RestoreAccess, RestoreUsers
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.changes import ExpireCursors
from dynamo_py.wire.client.cluster import (
    Explain,
    Explanation,
    GetHints,
    GetRing,
    GetStatus,
    GetSync,
    GetTransfers,
    HintFigures,
    Ring,
    RingNode,
    Status,
)
from dynamo_py.wire.client.cuts import OpenSnapshot, ReleaseCut, RenewCut, TakeCut
from dynamo_py.wire.client.members import CheckDrain, DrainNode, SetReplicas
from dynamo_py.wire.client.regions import AddRegion, RemoveRegion, SetHome
from dynamo_py.wire.client.scrub import Scrub, ScrubReport
from dynamo_py.wire.client.users import ChangeGrant, ChangeUser
from dynamo_py.wire.client.vitals import GetVitals, RecordBackup, ReportProblems, Vitals
from dynamo_py.wire.key_requests import ABOUT_KEYS
from dynamo_py.wire.levels import LEVEL_WITH_SCRUBS
from dynamo_py.wire.messages import Done, Message, Request, changes_state
from dynamo_py.wire.rights import ADMIN_OF_ALL

DRAIN_S = 9.0
"""Timeout for a drain request that is forwarded to another node. That node first has all other
members probed."""
NOBODY = -1
"""Stands in a `Ring` for the owner of a token if that owner is not in the list of nodes."""
_IN_TURN = (RestoreAccess, RestoreUsers, SetReplicas, AddRegion, RemoveRegion, SetHome)
"""The rare changes whose whole handler runs in a turn (see `ChangeOrder`)."""


class Administration:
    """Handles the administrative requests that one node receives."""

    def __init__(
        self,
        membership: Membership,
        peers: Peers,
        clock: Clock,
        *,
        handlers: ClientHandlers,
        order: ChangeOrder,
        hints: Callable[[], HintFigures],
        slow: SlowRequests,
        on_drained: Callable[[], Awaitable[None]],
        access_control: AccessControl | None,
    ) -> None:
        """``handlers`` must answer all administrative requests that this class does not.

        ``hints`` returns a report of the hints that this node stores.
        """
        self._membership = membership
        self._peers = peers
        self._order = order
        self._slow = slow
        self._wall_ms = clock.wall_ms
        self._monotonic = clock.monotonic
        self._access_control = access_control
        self._status = ClusterStatus(membership, peers, monotonic=clock.monotonic)
        self.draining = Draining(
            lambda: membership.view,
            stats=lambda view: stats_of_all(peers, view),
            vitals=self._vitals,
            hints=hints,
            on_drained=on_drained,
        )
        own: ClientHandlers = {
            GetRing: self._ring,
            GetStatus: lambda asked: self.status(),
            **dict.fromkeys((GetHints, GetSync, GetActivity, GetTransfers), self._report),
            Scrub: self._scrub,
            GetVitals: lambda asked: self._vitals(membership.view, asked),
            Explain: self._explain,
            DrainNode: self._drain,
            CheckDrain: self.draining.check_machine,
            **dict.fromkeys((ExpireCursors, RecordBackup), self._tell_all),
        }
        # `ClientRequests` takes a client's report itself, because it knows the connection.
        self._handlers = one_table(own, handlers, of=OF_CLIENTS - {*ABOUT_KEYS, ReportProblems})

    async def answer(
        self, message: Message, deadline: float, user: str | None = None, link: Link | None = None
    ) -> Message:
        """Handle a client request that is not about keys, and return the reply.

        ``user`` is the authenticated user. It is None for an anonymous client, and for requests
        from this process. ``link`` is the client's link, if it has one.
        """
        handler = self._handlers.get(type(message))
        if handler is None:
            raise InvalidRequest(f"{type(message).__name__} is no request of clients")
        if isinstance(message, SetBucket | ChangeGrant | ChangeUser):
            control = self._access_control
            # The handler restricts the change to the buckets that this user administers.
            within = ADMIN_OF_ALL if control is None else control.administers(user)
            turn = self._turn(message, deadline, user, link)
            # It also needs the time that is left, to reply before the client gives up.
            left_s = deadline - self._monotonic()
            if isinstance(message, SetBucket):
                return await handler(message, within, left_s, turn)
            return await handler(message, within, left_s, turn, user)
        if isinstance(message, _IN_TURN) and changes_state(message):
            async with self._turn(message, deadline, user, link):
                return await handler(message)
        if isinstance(message, OpenSnapshot):
            return await handler(message, user or "", deadline - self._monotonic())
        if isinstance(message, TakeCut | RenewCut | ReleaseCut):
            # A cut belongs to a user, and counts towards that user's quota.
            return await handler(message, user or "")
        return await handler(message)

    @asynccontextmanager
    async def _turn(
        self, message: Message, deadline: float, user: str | None, link: Link | None
    ) -> AsyncIterator[None]:
        """Wait for a change's turn, and reject it if its right is revoked or its client gone."""
        control, login = self._access_control, None if link is None else link.login
        was_valid = control is not None and login is not None and control.is_valid(login)
        async with self._order.turn(deadline - self._monotonic()):
            if link is not None and link.has_ended():  # It could undo the client's later changes.
                raise NodeUnavailable("the client has closed its connection", outcome="not_applied")
            if control is not None and user is not None:
                if was_valid and not control.is_valid(login):
                    raise PermissionDenied(f"the credential of {user} has just been revoked")
                control.check(user, message, login)
            yield

    async def status(self) -> Status:
        """Return the status of the cluster as this node sees it, with each member's stats."""
        return await self._status.status()

    async def _report(self, asked: Request[Message]) -> Message:
        return await report_of_all(self._peers, self._membership.view, asked)

    async def _scrub(self, asked: Scrub) -> ScrubReport:
        """Send a scrub request to the named members, or to all, and merge their reports.

        The report also names the members whose release cannot scrub, and those that did not reply.
        """
        view = self._membership.view
        members = [view.member_named(name) for name in asked.nodes] or list(view.nodes.values())
        older = {seen.node for seen in members if seen.is_known_to_lack(LEVEL_WITH_SCRUBS)}
        able = {seen.node for seen in members} - older
        found = await ask_members(self._peers, view, able & view.up, asked)
        return ScrubReport(
            sorted(each for report in found.values() for each in report.nodes),
            sorted(map(view.name_of, older)),
            sorted(map(view.name_of, able - found.keys())),
        )

    async def _vitals(self, view: ClusterView, asked: GetVitals) -> Vitals:
        members = [view.me] if asked.is_local else view.up
        found = await ask_members(self._peers, view, members, asked)
        nodes = (each for report in found.values() for each in report.nodes)
        return Vitals(sorted(nodes, key=lambda each: each.node))

    async def _ring(self, asked: GetRing) -> Ring:
        """Return the ring of this node's region, with which a client routes its requests."""
        view = self._membership.view
        nodes = sorted(view.local_nodes.values(), key=lambda seen: seen.node)
        index = {seen.node: i for i, seen in enumerate(nodes)}
        return Ring(
            view.cluster,
            view.cluster_id,
            view.client_replicas,
            view.client_digest,
            [RingNode(n.node, n.name, n.client_address, n.zone, n.state, n.machine) for n in nodes],
            # Each token's owner, as a position in the list of nodes.
            [index.get(owner, NOBODY) for owner in view.table.owners],
            view.buckets.public_entries,
            view.ring.spreads_over_zones,
            self._wall_ms(),
            view.regions[view.region].name,
            bool(view.remote),
        )

    async def _explain(self, asked: Explain) -> Explanation:
        view = self._membership.view
        trail = self._slow.find(asked.key)
        slow = [] if trail is None else trail.lines(view.name_of)
        return await explain(self._peers, view, asked.key, slow, self._wall_ms())

    async def _tell_all(self, asked: ExpireCursors | RecordBackup) -> Done:
        """Pass ``asked`` on to all members that are up, without checking that it arrives."""
        # A member may miss the request. A feed's cursor is rejected if any one primary has marked
        # it as expired, and the latest backup that any member knows counts.
        view = self._membership.view
        await ask_members(self._peers, view, view.up, asked)
        return Done()

    async def _drain(self, asked: DrainNode) -> Message:
        """Drain this node if the request names it, and otherwise forward it to the named member."""
        view = self._membership.view
        seen = view.member_named(asked.node)
        if seen.node == view.me:
            return await self.draining.drain(is_forced=asked.force)
        if not view.is_up(seen.node):
            raise WrongState(f"{seen.name} is down: there is nothing to drain")
        return await ask(self._peers, view, seen.node, asked, wait_s=DRAIN_S)
