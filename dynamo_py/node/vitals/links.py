"""Measures the latency and the packet loss of a node's links to the other members.

Gossip cannot reveal a broken link, because it reaches a member through the other members too.
Response times cannot tell a lossy link from a busy node, so the loss comes from the kernel's
counters. A probe adds pings, which test each link directly, and give an idle link packets to lose.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from operator import attrgetter, itemgetter

import trio

from dynamo_py.cluster.view import ClusterView, NodeView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.dialing import DialFailure
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.environment import PathStats
from dynamo_py.server.diagnosis.condensing import is_large
from dynamo_py.wire.client.vitals import FailedContact, LinkVitals, RejectedPeer
from dynamo_py.wire.handshake import wrong_node
from dynamo_py.wire.peer.membership import AskProgress
from dynamo_py.wire.reasons.kinds import Cause

PING_S = 2.0
"""Maximum duration of a probe. A member that sends nothing in this time is unreachable."""
REDIAL_S = 0.1
"""Pause before a ping is repeated if it has failed."""
PINGS_MAX = 128
"""Number of pings that a probe divides among the members."""
PINGS_MIN = 3
"""Number of pings for each probed member of a large cluster."""
PROBED_UP_MAX = 12
PROBED_DOWN_MAX = 4
"""Maximum numbers of members that are up and down in a probe of a large cluster."""
SAMPLES_MAX = 6
"""Number of samples of a link's counters that are kept. They cover a minute."""
REPORTED_MAX = 16
"""Maximum number of links in a report."""
FAILED_CONTACTS_MAX = 32
"""Maximum number of silent members for which a report gives the reason."""
DIALED_MAX = 3
"""Maximum number of IP addresses that such a reason lists."""
_UNTRUSTED = (Cause.UNTRUSTED_CERTIFICATE, Cause.UNKNOWN_AUTHORITY)


class LinkMeter:
    """Measures the links that one node has opened."""

    def __init__(self, links: Links, view: Callable[[], ClusterView]) -> None:
        self._links = links
        self._view = view
        self._samples: dict[Link, deque[PathStats]] = {}
        self._round_trips_s: dict[bytes, float] = {}
        """The fastest ping of the latest probe, for each member that has answered."""
        self._silent: dict[bytes, tuple[Link, int] | None] = {}
        """The result of `_heard` for the other members."""
        self._skipped: set[bytes] = set()
        """The members that the latest probe has left out, although their links are in use."""

    def _heard(self, seen: NodeView) -> tuple[Link, int] | None:
        """Return a value that changes if the member sends anything, or None without a link."""
        link = self._links.link_to(seen.peer_address)
        return None if link is None else (link, link.received)

    def _open_links(self) -> Iterator[tuple[NodeView, Link]]:
        for seen in self._view().others_up:
            if (link := self._links.link_to(seen.peer_address)) is not None:
                yield seen, link

    def sample(self) -> None:
        """Record the counters of the open links, and forget the closed links."""
        before = self._samples
        self._samples = {}
        for _, link in self._open_links():
            # A new link starts from a sample of zeros, so that all of its packets count.
            samples = before.get(link) or deque([PathStats()], maxlen=SAMPLES_MAX)
            samples.append(link.connection.path_stats())
            self._samples[link] = samples

    def round_trips_to_regions_s(self) -> dict[str, list[float]]:
        """Return the kernel's estimates for the open links to each other region, by its name."""
        view = self._view()
        if not view.remote:
            return {}
        trips_s: dict[str, list[float]] = {view.regions[each].name: [] for each in view.remote}
        for seen, link in self._open_links():
            trip_s = link.connection.path_stats().round_trip_s
            if trip_s and seen.region in view.remote:
                trips_s[view.regions[seen.region].name].append(trip_s)
        return trips_s

    def _recent(self, link: Link) -> PathStats:
        # Subtract the oldest sample, so that the counters cover about the last minute.
        first = self._samples.get(link, [PathStats()])[0]
        now = link.connection.path_stats()
        packets = max(0, now.packets - first.packets)
        lost = max(0, now.lost - first.lost)
        return now._replace(packets=packets, lost=min(packets, lost))

    def forget_probe(self) -> None:
        """Discard the results of the latest probe."""
        self._round_trips_s = {}
        self._silent = {}
        self._skipped = set()

    async def probe(self, is_regional: bool) -> None:
        """Ping the members, also those that are down: gossip may not know yet that one is back.

        Members that merely need no link are skipped, so that a probe does not open a full mesh.
        """
        view = self._view()
        members = view.local_nodes if is_regional else view.nodes
        others = [
            seen
            for node, seen in members.items()
            if node != view.me and not self._needs_no_link(seen)
        ]
        candidates = {seen.node for seen in others}
        pings = PINGS_MAX // max(1, len(others))
        # In a large cluster, send a few pings to a few members. The rest count as skipped.
        if is_large(members):
            others = self._choose_among(others)
            pings = PINGS_MIN
        found: dict[bytes, float] = {}

        async def ping(seen: NodeView) -> None:
            found[seen.node] = await self._ping(seen, pings)

        async def look_up(seen: NodeView) -> None:
            with trio.move_on_after(PING_S):
                await self._links.repeat_failed_lookup(seen.peer_address)

        async with trio.open_nursery() as nursery:
            for seen in others:
                nursery.start_soon(ping, seen)
                if self._links.why_unresolved(seen.peer_address):
                    nursery.start_soon(look_up, seen)
        # Infinity means no answer. For such a member, remember how much it has sent so far, so that
        # `unreachable` notices if it sends anything later.
        self._round_trips_s = {node: took_s for node, took_s in found.items() if took_s < math.inf}
        self._silent = {s.node: self._heard(s) for s in others if found[s.node] == math.inf}
        self._skipped = candidates - found.keys()

    def _choose_among(self, others: list[NodeView]) -> list[NodeView]:
        """Return the members with suspicious links, and then those whose ids follow this node's.

        Each node starts at its own id, so that every member is probed by some others.
        """
        view = self._view()

        def rank(seen: NodeView) -> tuple[float, bool, bytes]:
            link = self._links.link_to(seen.peer_address)
            lost = math.inf if link is None else self._recent(link).lost
            # The most lost packets first. Then by id, starting at this node's and wrapping around.
            return -lost, seen.node < view.me, seen.node

        ranked = sorted(others, key=rank)
        up = [seen for seen in ranked if view.is_up(seen.node)]
        down = [seen for seen in ranked if not view.is_up(seen.node)]
        return [*up[:PROBED_UP_MAX], *down[:PROBED_DOWN_MAX]]

    def _needs_no_link(self, seen: NodeView) -> bool:
        """Return whether a member seems healthy, and this node has not tried to connect to it."""
        links = self._links
        address = seen.peer_address
        is_tried = links.is_connected(address) or links.has_failed(address)
        return not is_tried and links.is_reachable(address) and self._view().is_up(seen.node)

    async def _ping(self, seen: NodeView, count: int) -> float:
        """Return the fastest of ``count`` round trips, or infinity if the member sends nothing."""
        links = self._links
        address = seen.peer_address
        fastest_s = math.inf
        link = links.link_to(address)
        received = link.received if link else 0
        with trio.move_on_after(PING_S):
            while count:
                started_s = trio.current_time()
                try:
                    await links.ask(address, AskProgress(seen.node), wait_s=PING_S, node=seen.node)
                except DynamoError:
                    links.dial_again(address)
                    await trio.sleep(REDIAL_S)
                else:
                    fastest_s = min(fastest_s, trio.current_time() - started_s)
                    count = count - 1
        # A ping may be queued behind other requests, whose replies show that the link works.
        if link and link.received > received:
            return min(fastest_s, PING_S)
        return fastest_s

    def unreachable(self) -> list[str]:
        """Return the names of the members that have been silent since the latest probe."""
        return sorted(
            seen.name
            for node, seen in self._view().nodes.items()
            if node in self._silent and self._heard(seen) in (None, self._silent[node])
        )

    def rejected(self) -> list[RejectedPeer]:
        """Return the members whose certificate has failed the latest handshake."""
        view = self._view()
        silent = self._silent.keys() | (view.nodes.keys() - view.up)
        rejected = []
        for seen in view.nodes.values():
            failure = self._links.last_failure(seen.peer_address)
            # A member that answers may have got a new certificate since that attempt.
            if failure and failure.cause in _UNTRUSTED and seen.node in silent:
                rejected.append(RejectedPeer(seen.name, failure.message, failure.subject))
        return sorted(rejected)

    def failed_contacts(self) -> list[FailedContact]:
        """Return why members are silent or their names fail, starting with the unreachable ones."""
        view, unreachable = self._view(), set(self.unreachable())
        failed = []
        for seen in view.nodes.values():
            address = seen.peer_address
            if seen.node == view.me or (view.is_up(seen.node) and seen.name not in unreachable):
                # Only a member that the probe has tested has had its name looked up again.
                problem = self._links.why_unresolved(address)
                if problem and seen.node in self._round_trips_s:
                    problem += ", but the last known address still works"
                    failed.append(FailedContact(seen.name, address, Cause.NAME_UNRESOLVED, problem))
            elif failure := self._failure(seen, seen.name in unreachable):
                problem, cause, subject = failure
                if cause == Cause.WRONG_NODE and subject == seen.name:
                    cause = Cause.HANDSHAKE_FAILED  # The address is right, but the data is not.
                dialed = self._links.last_dialed(address)[:DIALED_MAX]
                if dialed and dialed != [address] and cause != Cause.NAME_UNRESOLVED:
                    problem += f" (dialed {', '.join(dialed)})"
                failed.append(FailedContact(seen.name, address, cause, problem))
        failed.sort(key=lambda each: (each.peer not in unreachable, each.peer))
        return failed[:FAILED_CONTACTS_MAX]

    def _failure(self, seen: NodeView, is_unreachable: bool) -> DialFailure | None:
        """Return why a silent member does not answer, or None if that is not known."""
        link = self._links.link_to(seen.peer_address)
        if link is None:
            return self._links.last_failure(seen.peer_address)
        if link.node != seen.node:  # The link was opened while another member had this address.
            other = self._view().name_of(link.node)
            return DialFailure(wrong_node(other).message, Cause.WRONG_NODE, other)
        # The kernel would have closed the connection if the host acknowledged nothing.
        problem = "the connection is open, but no reply arrives"
        return DialFailure(problem, Cause.NO_REPLY, "") if is_unreachable else None

    def report(self) -> list[LinkVitals]:
        """Return the links that have lost the most packets, and the slowest ones in this region."""
        local = self._view().local_nodes
        ranked = []
        for seen, link in self._open_links():
            if seen.node in self._skipped:
                continue  # It was not tested, but the diagnosis takes a reported link as working.
            recent = self._recent(link)
            took_ms = round(self._round_trips_s.get(seen.node, 0) * 1000)
            loss = round(recent.lost / max(1, recent.packets), 2)
            # Rank by loss, and then by latency. A link to another region is expected to be slow.
            local_ms = took_ms if seen.node in local else 0
            rank = (loss, local_ms)
            network_ms = round(recent.round_trip_s * 1000) if recent.round_trip_s else None
            found = LinkVitals(seen.name, took_ms, recent.packets, recent.lost, network_ms)
            ranked.append(((*rank, seen.name), found))
        ranked.sort(key=itemgetter(0))
        return sorted((each for _, each in ranked[-REPORTED_MAX:]), key=attrgetter("peer"))

    def metrics(self) -> dict[str, float]:
        """Return the figures of the worst links by name. They need no probe."""
        view = self._view()
        recent = {seen.node: self._recent(link) for seen, link in self._open_links()}
        local = [each for node, each in recent.items() if node in view.local_nodes]
        return {
            "peers_unreachable": sum(
                not self._links.is_reachable(seen.peer_address) for seen in view.others_up
            ),
            "peer_packet_loss_ratio": max(
                (each.lost / each.packets for each in recent.values() if each.packets), default=0
            ),
            "peer_round_trip_seconds": max((each.round_trip_s for each in local), default=0),
        }
