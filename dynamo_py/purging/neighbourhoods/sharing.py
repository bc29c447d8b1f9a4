"""Exchanges rosters with other nodes.

After a change, a node exchanges rosters with the live members that are 1, 4, 16, … places behind it
in the order of ids. These links form a ring with shortcuts, so the change reaches all of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.membership import Membership
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.purging.neighbourhoods.tally import SponsorTally
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.roster.masks import Mask, decode_mask, encode_mask
from dynamo_py.replica.roster.stored import StoredRoster
from dynamo_py.replica.tombstones.watermarks import Watermarks
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.strong.floor import RetryFloor
from dynamo_py.wire.peer.roster import RosterDelta, RosterShared, ShareRoster

ASK_S = 3.0
"""Timeout for a member's reply."""
ASKED_MAX = 32
"""Maximum number of members that are asked concurrently."""
SPREAD_S = 0.25
"""Delay before a change is passed on, so that concurrent changes travel together."""
RETRY_S = 2.0
"""Pause before a partner that has not answered is asked again."""
FAILED_S = 0.02
"""Pause before the next search for sponsors, for each node that has not answered."""
STRIDE = 4
"""Factor between the distances of a node's partners."""
BASES = 6
"""Number of its own recent digests that a node offers as bases for the reply."""
ATTEMPTS_MAX = 3
"""Maximum number of requests in one exchange. The last one carries the whole roster."""


class RosterSharing:
    """Both sides of `ShareRoster`."""

    def __init__(
        self,
        stored: StoredRoster,
        watermarks: Watermarks,
        floor: RetryFloor,
        membership: Membership,
        peers: PeerAsking,
        is_starting: Callable[[], bool],
        is_cleared: Callable[[], bool],
    ) -> None:
        self._stored, self._roster = stored, stored.roster
        self._watermarks, self._floor = watermarks, floor
        self._membership = membership
        self._peers = peers
        self._is_starting, self._is_cleared = is_starting, is_cleared
        self._shared: dict[bytes, tuple[int, ...]] = {}
        """For each node, the digests of rosters that both nodes included at their last exchange."""
        self._paced_until_s = 0.0
        self._work = Signal()
        stored.on_change.subscribe(self.notify)

    def notify(self) -> None:
        """Check whether the partners have this node's roster."""
        self._work.set()

    async def _merge(self, delta: RosterDelta) -> bool:
        members = self._membership.view.members
        if not all(members.get(listing.node) for listing in delta.listings):
            raise NodeUnavailable("the roster has a member that this node does not know yet")
        return await self._stored.merge(delta)

    async def answer(self, asked: ShareRoster) -> RosterShared:
        """Store the sender's roster, and only then report this node's admissions."""
        partitions = decode_mask(asked.partitions)
        if not all(map(self._membership.view.members.is_removed, asked.removed)):
            raise NodeUnavailable("this node does not know of the removal yet")
        if asked.removed:
            await self._membership.state.save()
            # Only this node may know of an old member that has joined through a removed node.
            await self._stored.add_placeholders()
        is_stored = await self._merge(asked.roster)
        if is_stored:
            self._shared[asked.node] = (asked.roster.digest, *self._shared.get(asked.node, ())[:2])
        return RosterShared(
            is_stored,
            self._roster.delta((asked.roster.digest, asked.roster.base, *asked.included)),
            encode_mask(partitions & self._stored.gate.admitted),
            self._is_starting(),
            self._watermarks_for(asked.node, partitions) if partitions else [],
            self._membership.progress_of(asked.node),
            self._floor.value,
            self._is_cleared(),
            self._membership.view.members.digest,
        )

    def _watermarks_for(self, sender: bytes, partitions: Mask) -> list[tuple[bytes, int]]:
        view = self._membership.view
        entry = view.members.get(sender)
        if entry is None:
            raise NodeUnavailable("the sender is not known as a member here")
        # A new region must get no watermarks of the older regions, whose nodes are about to ask it
        # whether they were rolled back before their last start.
        is_local, its_nodes = entry.region == view.region, view.nodes_in(entry.region)
        return [
            (node, sequence)
            for node, sequence in self._watermarks.items()
            if is_local or node in its_nodes
            if node == sender or self._roster.partitions_of(node) & partitions
        ]

    async def exchange(
        self, node: bytes, partitions: Mask = 0, *, removed: Sequence[bytes] = ()
    ) -> RosterShared:
        """Return the reply of ``node`` once each has the other's roster. Raises `DynamoError`."""
        roster, view = self._roster, self._membership.view
        shared = self._shared.get(node, ())
        bases = shared or (roster.digest,)
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            delta = roster.delta(bases if attempts_left else ())
            included = [*filter(roster.includes, shared), *roster.recent(BASES)]
            asked = ShareRoster(view.me, delta, included, encode_mask(partitions), list(removed))
            reply = await ask(self._peers, view, node, asked, wait_s=ASK_S)
            if await self._merge(reply.roster) and reply.is_stored:
                self._shared[node] = (delta.digest, reply.roster.digest)
                return reply
            bases = shared = (reply.roster.digest, reply.roster.base)
        raise NodeUnavailable("the roster keeps changing")

    async def ask_all(self, tally: SponsorTally, nodes: Sequence[bytes]) -> None:
        """Add the replies of ``nodes`` to the tally."""

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                tally.replies[node] = await self.exchange(node, tally.partitions)

        tally.asked.update(nodes)
        await for_each(nodes, ask_node, at_once=ASKED_MAX)

    async def canvass(self, tally: SponsorTally, among: Collection[bytes]) -> None:
        """Ask live, listed nodes until the tally is complete, or all of them have been asked."""
        view = self._membership.view
        owners = set(view.ring.nodes)  # The other nodes are new, or in another region.
        live = view.up.intersection(among) - {view.me}
        candidates = sorted(live, key=lambda node: (node not in owners, node < view.me, node))
        await trio.sleep_until(self._paced_until_s)
        if not self._roster.listings:
            await self.ask_all(tally, candidates[:1])  # Its roster shows which nodes to ask.
        while chosen := tally.choose(candidates):
            await self.ask_all(tally, chosen)
        self._paced_until_s = (
            trio.current_time() + (len(tally.asked) - len(tally.replies)) * FAILED_S
        )

    async def inherit(self, replies: Collection[RosterShared]) -> None:
        """Store the sponsors' knowledge of earlier collections. Raises `StorageError`."""
        members, commits = self._membership.view.members, Commits()
        highest = dict(sorted(pair for each in replies for pair in each.watermarks))
        self._watermarks.advance(highest.items(), commits.add(), is_removed=members.is_removed)
        self._floor.raise_to(max((each.retry_floor for each in replies), default=0), commits.add())
        await commits.wait()

    @property
    def is_shared(self) -> bool:
        """Whether another node is known to have this node's roster."""
        return any(self._roster.digest in digests for digests in self._shared.values())

    async def _share_with(self, node: bytes) -> None:
        with suppress(DynamoError):
            await self.exchange(node)

    async def spread(self) -> None:
        """Pass each change on to the partners, until cancelled."""
        while True:
            await trio.sleep(SPREAD_S)
            await for_each(self._partners_behind(), self._share_with, at_once=ASKED_MAX)
            with trio.move_on_after(RETRY_S if self._partners_behind() else math.inf):
                await self._work.wait()

    def _partners_behind(self) -> list[bytes]:
        view = self._membership.view
        live = sorted(view.up | {view.me})
        own, distance, partners = live.index(view.me), 1, []
        while distance < len(live):
            partners.append(live[(own + distance) % len(live)])
            distance *= STRIDE
        return [node for node in partners if self._roster.digest not in self._shared.get(node, ())]
