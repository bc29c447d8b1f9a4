"""Sends a starting node's requests to the members of its region, and collects their answers.

Replies arrive at any time, even after the node has stopped waiting for them. So call
`MemberAnswers.facts` again after each await.

The requests find out whether this node's directory was rolled back. A node's *progress* counts its
store's commits. Its *watermark* is its progress at the last purge in which it took part, and other
nodes store it. In a large cluster, the *sponsors* are the nodes that know of the purges in this
node's partitions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from functools import partial

import trio

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.background.recovery import rollback_rules as rules
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.rollback_rules import StartFacts
from dynamo_py.background.recovery.sponsors import Sponsors, SponsorsAnswer
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import Progress, Table
from dynamo_py.wire.peer.tombstones import Watermark

IN_FLIGHT_MAX = 128
"""Number of unanswered requests at which no further member is asked."""
RETRY_S = 0.2
"""Pause before a member that has not answered is asked again."""


class MemberAnswers:
    """The other nodes' answers about this node, since this process started."""

    def __init__(
        self,
        progress: OwnProgress,
        membership: Membership,
        peers: Peers,
        sponsors: Sponsors,
        *,
        had_replicas: bool,
    ) -> None:
        self._progress = progress
        self._membership = membership
        self._peers = peers
        self._sponsors = sponsors
        self._had_replicas = had_replicas

        self._in_flight: set[tuple[bytes, type[Message]]] = set()
        """The requests that are waiting for a reply, as pairs of a member and a request type."""
        self._request_counts: Counter[bytes] = Counter()
        self._has_news = trio.Event()

        # `StartFacts` describes these.
        self._answered: set[tuple[bytes, type[Message]]] = set()
        self._unconnected: set[bytes] = set()
        self._reports: dict[bytes, Progress] = {}
        self._highest_progress = 0
        self._highest_watermark = 0

        self.nodes: set[bytes] = set()
        """The members that have answered any request, including the sponsors."""
        self.all_watermarks: set[tuple[bytes, int]] = set()
        """The watermarks of all nodes that the members have sent, each with its node."""

    def facts(self) -> StartFacts:
        """Return the present facts. This copies nothing, so do not keep them across an await."""
        view = self._membership.view
        own_entry = view.members.get(view.me)
        return StartFacts(
            me=view.me,
            opened=self._progress.opened,
            had_replicas=self._had_replicas,
            is_primary=bool(view.placement.partitions_of(view.me)),
            joined_with_roster=own_entry is not None and own_entry.joined_with_roster,
            members=view.local_nodes.keys(),
            units=view.units,
            up=view.up,
            has_other_regions=bool(view.remote),
            has_neighbourhoods=self._sponsors.are_needed,
            answered=self._answered,
            unconnected=self._unconnected,
            reports=self._reports,
            progress=self._highest_progress,
            watermark=self._highest_watermark,
        )

    async def ask(self, only: Collection[bytes] | None = None) -> None:
        """Ask the members that are up. Return when some have answered, or after `RETRY_S`."""
        self._progress.mark_unconfirmed()  # Retry, in case storing the mark failed earlier.
        self._has_news = trio.Event()
        view = self._membership.view
        for node in rules.members_to_ask(self.facts(), self._request_counts):
            if len(self._in_flight) >= IN_FLIGHT_MAX:
                break
            if view.nodes[node].peer_address and (only is None or node in only):
                self._send_requests(view, node)
        with trio.move_on_after(RETRY_S):
            await self._has_news.wait()

    async def ask_sponsors(self) -> SponsorsAnswer:
        """Ask the sponsors in this region once, and add their numbers to the facts."""
        self._progress.mark_unconfirmed()
        partners = rules.partners_with_report(self.facts(), self._membership.regular_partners())
        region = self._membership.view.region
        answer = await self._sponsors.ask(region, self._highest_progress, partners)
        self.nodes.update(answer.answered)
        self._highest_progress = max(self._highest_progress, answer.progress)
        self.add_watermark(answer.watermark)
        return answer

    def add_watermark(self, watermark: int) -> None:
        """Record that some node has this watermark for this node."""
        self._highest_watermark = max(self._highest_watermark, watermark)

    def forget_unconnected(self) -> None:
        """Expect answers again from the members that had no connection when they were asked."""
        self._unconnected.clear()

    def _send_requests(self, view: ClusterView, node: bytes) -> None:
        """Send ``node`` each request that it has not answered and that is not still in flight."""
        for request in rules.open_requests(self.facts(), node):
            if (node, type(request)) not in self._in_flight:
                self._in_flight.add((node, type(request)))
                self._request_counts[node] += 1
                self._unconnected.discard(node)
                on_reply = partial(self._on_reply, node, type(request))
                self._peers.ask(view, node, request, wait_s=ANSWER_S, on_reply=on_reply)

    def _on_reply(self, node: bytes, kind: type[Message], reply: Message | DynamoError) -> None:
        """Record a member's reply to a request of type ``kind``, and wake `ask` if it is time."""
        self._in_flight.discard((node, kind))
        if isinstance(reply, Progress | Watermark | Table):
            self._learn_from(node, reply)
            self._answered.add((node, kind))
            self.nodes.add(node)
        elif isinstance(reply, NodeUnavailable) and reply.outcome == "not_applied":
            # The request was never sent, because there is no connection to the node.
            self._unconnected.add(node)
        # Each wake-up visits all members, so let the replies of a large cluster accumulate.
        if len(self._in_flight) <= IN_FLIGHT_MAX // 4 and rules.has_answered(self.facts(), node):
            self._has_news.set()

    def _learn_from(self, node: bytes, reply: Progress | Watermark | Table) -> None:
        """Add a member's reply to the facts."""
        if isinstance(reply, Progress):
            self._reports[node] = reply
            self._highest_progress = max(self._highest_progress, reply.sequence)
        elif isinstance(reply, Watermark):
            self.add_watermark(reply.sequence)
            self.all_watermarks.update(reply.all_nodes)
            # The directory may be older than the cluster's switch to neighbourhoods. Merge only
            # that flag, without any table entries or members.
            if reply.has_neighbourhoods and not self._sponsors.are_needed:
                self._membership.state.merge((), (), has_neighbourhoods=True)
        else:
            # Merge the member's ownership table, but not the users and rights that come with it.
            # Those arrive through `Membership`, which checks that the sender may change them.
            self._membership.receive_table(reply, is_authenticated=False)

    def _check(self) -> None:
        assert self._in_flight.isdisjoint(self._answered)
