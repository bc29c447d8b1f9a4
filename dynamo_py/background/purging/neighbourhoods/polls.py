"""Asks the sponsors of some partitions, and gathers the facts from which `tally` decides.

Each question is an exchange of rosters, so a node that has answered has stored this node's listing.

A *sponsor* of a partition is a node that is admitted to it, which means that it may store its
records. A node's *listing* names the partitions of which it may have records, and the *roster* is
the table of all listings. A node's *progress* counts its store's commits. Its *watermark* is its
progress at the last purge in which it took part, and other nodes store it.

The *retry floor* makes a strong bucket reject the retries of writes whose stored results have been
purged (`dynamo_py.requests.strong.floor`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress

import msgspec
import trio

from dynamo_py.background.purging.neighbourhoods.sharing import ASKED_MAX, RosterSharing
from dynamo_py.background.purging.neighbourhoods.tally import (
    SponsorAnswer,
    SponsorFacts,
    next_to_ask,
)
from dynamo_py.cluster.view import ClusterView, NodeView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.roster.masks import Mask, decode_mask
from dynamo_py.storage.replica.roster.roster import Roster
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.wire.peer.roster import RosterShared

FAILED_S = 0.02
"""Pause before the next poll, for each node that has not answered."""


class SponsorPoll(msgspec.Struct):
    """The progress of one poll about ``partitions``, among the sponsors in ``region``."""

    partitions: Mask
    region: str
    asked: set[bytes] = msgspec.field(default_factory=set)
    answers: dict[bytes, SponsorAnswer] = msgspec.field(default_factory=dict)
    replies: list[RosterShared] = msgspec.field(default_factory=list)
    """The messages from which the `answers` were taken."""


class SponsorPolls:
    """Runs the polls of one node."""

    def __init__(
        self,
        roster: Roster,
        sharing: RosterSharing,
        watermarks: Watermarks,
        floor: RetryFloor,
        view: Callable[[], ClusterView],
    ) -> None:
        self._roster = roster
        self._sharing = sharing
        self._watermarks = watermarks
        self._floor = floor
        self._view = view
        self._paused_until_s = 0.0

    def facts(self, poll: SponsorPoll, members: Mapping[bytes, NodeView]) -> SponsorFacts:
        """Return the current facts of a poll that may need the answers of ``members``."""
        view = self._view()
        me = view.me
        return SponsorFacts(
            partitions=poll.partitions,
            region_size=len(view.nodes_in(poll.region)),
            region_machines=view.units_in(poll.region).total,
            machines={
                node: (seen.region, view.units_in(seen.region).unit_of(node))
                for node, seen in members.items()
                if seen.machine
            },
            own_machine=(view.region, view.units.unit_of(me)),
            others={node: seen.zone for node, seen in members.items() if node != me},
            listings={node: self._roster.partitions_of(node) for node in self._roster.listings},
            asked=frozenset(poll.asked),
            answers=dict(poll.answers),
        )

    async def ask_listed(self, poll: SponsorPoll, members: Mapping[bytes, NodeView]) -> None:
        """Ask the live, listed ``members``, until enough have answered or all have been asked."""
        candidates = _live_in_order(self._view(), members)
        await trio.sleep_until(self._paused_until_s)
        if not self._roster.listings:
            await self.ask(poll, candidates[:1])  # Its roster shows which nodes to ask.
        while chosen := next_to_ask(self.facts(poll, members), candidates):
            await self.ask(poll, chosen)
        failures = len(poll.asked) - len(poll.answers)
        self._paused_until_s = trio.current_time() + failures * FAILED_S

    async def ask(self, poll: SponsorPoll, nodes: Sequence[bytes]) -> None:
        """Ask ``nodes``, and add their answers to the poll. A node that fails counts as silent."""

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                reply = await self._sharing.exchange(node, poll.partitions)
                poll.answers[node] = _answer_in(reply, self._view().me)
                poll.replies.append(reply)

        poll.asked.update(nodes)
        await for_each(nodes, ask_node, at_once=ASKED_MAX)

    async def inherit(self, poll: SponsorPoll) -> None:
        """Store the sponsors' watermarks and retry floor. Raises `StorageError`."""
        # After sorting, each node's highest watermark comes last, and so stays in the dict.
        highest = dict(sorted(pair for reply in poll.replies for pair in reply.watermarks))
        retry_floor = max((reply.retry_floor for reply in poll.replies), default=0)
        is_removed = self._view().members.is_removed
        commits = Commits()
        self._watermarks.advance(highest.items(), commits.add(), is_removed=is_removed)
        self._floor.raise_to(retry_floor, commits.add())
        await commits.wait()


def _live_in_order(view: ClusterView, members: Collection[bytes]) -> list[bytes]:
    """Return the other live ``members``, in the order in which to ask them.

    Token owners come first, because the other nodes are new, or in another region. The ids start
    after this node's id, so that different nodes ask different sponsors. The machines take turns,
    because the sponsors have to be on several of them.
    """
    owners = set(view.ring.nodes)
    live = sorted(view.up.intersection(members) - {view.me}, key=lambda n: (n < view.me, n))
    turns = {node: at for nodes in view.units.grouped(live) for at, node in enumerate(nodes)}
    return sorted(live, key=lambda node: (node not in owners, turns.get(node, 0)))


def _answer_in(reply: RosterShared, me: bytes) -> SponsorAnswer:
    """Return the facts in a reply. Raises `ProtocolError` if the reply is malformed."""
    return SponsorAnswer(
        admitted=decode_mask(reply.admitted),
        is_starting=reply.is_starting,
        is_cleared=reply.is_cleared,
        watermark=max((mark for node, mark in reply.watermarks if node == me), default=0),
        progress=reply.progress,
    )
