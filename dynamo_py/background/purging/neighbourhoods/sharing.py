"""Exchanges whole rosters with other nodes (N2).

After a change, a node exchanges rosters with the live members that are 1, 4, 16, … places after it
in the order of ids. These links form a ring with shortcuts, so the change reaches all of them.

A node's *listing* names the partitions of which it may have records, and the *roster* is the table
of all listings. A roster is identified by its *digest*. A message carries only a *delta*: the
listings that have changed since a *base*, which is an earlier roster that the receiver is thought
to have.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.roster.masks import Mask, decode_mask, encode_mask
from dynamo_py.storage.replica.roster.stored import StoredRoster
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.wire.peer.roster import RosterDelta, RosterShared, ShareRoster

ASK_S = 3.0
"""Timeout for a suspect member's reply."""
ASKED_MAX = 32
"""Maximum number of members that are asked concurrently."""
SPREAD_S = 0.25
"""Delay before a change is passed on, so that concurrent changes travel together."""
RETRY_S = 2.0
"""Pause before a change is passed again to a node that has not answered."""
STRIDE = 4
"""Factor between the distances of the nodes to which a change is passed."""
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
        self._stored = stored
        self._roster = stored.roster
        self._watermarks = watermarks
        self._floor = floor
        self._membership = membership
        self._peers = peers
        self._is_starting = is_starting
        self._is_cleared = is_cleared
        self._shared: dict[bytes, tuple[int, ...]] = {}
        """For each node, the digests of rosters that both nodes included at their last exchange."""
        self._work = Signal()
        stored.on_change.subscribe(self.notify)

    def notify(self) -> None:
        """Check whether a change has to be passed on."""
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
            # The reply confirms the removals, so they must be on disk first.
            await self._membership.state.save()
            # A member from before the switch to neighbourhoods may have joined through a removed
            # node, so that only this node knows of it. A *placeholder* lists that member for all
            # partitions, which makes purges ask it.
            await self._stored.add_placeholders()
        is_stored = await self._merge(asked.roster)
        if is_stored:
            earlier = self._shared.get(asked.node, ())
            # Remember the three latest digests as bases for later deltas.
            self._shared[asked.node] = (asked.roster.digest, *earlier[:2])
        return RosterShared(
            is_stored=is_stored,
            roster=self._roster.delta((asked.roster.digest, asked.roster.base, *asked.included)),
            admitted=encode_mask(partitions & self._stored.gate.admitted),
            is_starting=self._is_starting(),
            watermarks=self._watermarks_for(asked.node, partitions) if partitions else [],
            progress=self._membership.progress_of(asked.node),
            retry_floor=self._floor.value,
            is_cleared=self._is_cleared(),
            members=self._membership.view.members.digest,
        )

    def _watermarks_for(self, sender: bytes, partitions: Mask) -> list[tuple[bytes, int]]:
        """Return the watermarks of ``sender``, and of the nodes that list any of ``partitions``."""
        view = self._membership.view
        entry = view.members.get(sender)
        if entry is None:
            raise NodeUnavailable("the sender is not known as a member here")
        watermarks = [
            (node, sequence)
            for node, sequence in self._watermarks.items()
            if node == sender or self._roster.partitions_of(node) & partitions
        ]
        if entry.region == view.region:
            return watermarks
        # A sender in another region gets only that region's watermarks. If its region is new, the
        # older regions' nodes are about to ask it whether they were rolled back before their last
        # start, and a watermark from a later purge would look like a rollback.
        its_region = view.nodes_in(entry.region)
        return [(node, sequence) for node, sequence in watermarks if node in its_region]

    async def exchange(
        self, node: bytes, partitions: Mask = 0, *, removed: Sequence[bytes] = ()
    ) -> RosterShared:
        """Return the reply of ``node`` once each has the other's roster. Raises `DynamoError`.

        See `ShareRoster` for ``partitions`` and ``removed``.
        """
        roster = self._roster
        view = self._membership.view
        shared = self._shared.get(node, ())
        for attempt in range(1, ATTEMPTS_MAX + 1):
            # Without an earlier exchange, guess that both nodes have the same roster.
            bases = shared or (roster.digest,)
            # The last attempt has no base, and so sends the whole roster.
            delta = roster.delta(bases if attempt < ATTEMPTS_MAX else ())
            # The other node may use any of these digests as the base of its reply.
            included = [*filter(roster.includes, shared), *roster.recent(BASES)]
            asked = ShareRoster(view.me, delta, included, encode_mask(partitions), list(removed))
            async with self._until_silent(node):
                reply = await ask(self._peers, view, node, asked)
            if await self._merge(reply.roster) and reply.is_stored:
                self._shared[node] = (delta.digest, reply.roster.digest)
                return reply
            # One side lacked the base. Try again with the digests that the reply has named.
            shared = (reply.roster.digest, reply.roster.base)
        raise NodeUnavailable("the roster keeps changing")

    def _until_silent(self, node: bytes) -> AbstractAsyncContextManager[None]:
        slowdown = self._membership.slowdown
        return while_up(lambda: self._membership.view, node, suspect_s=ASK_S, slowdown=slowdown)

    @property
    def is_shared(self) -> bool:
        """Whether another node is known to have this node's roster."""
        return any(self._roster.digest in digests for digests in self._shared.values())

    async def _share_with(self, node: bytes) -> None:
        with suppress(DynamoError):
            await self.exchange(node)

    async def spread(self) -> None:
        """Pass each change on, until cancelled."""
        while True:
            await trio.sleep(SPREAD_S * self._membership.slowdown())
            self._shared = self._membership.view.members.without_removed(self._shared)
            await for_each(self._partners_behind(), self._share_with, at_once=ASKED_MAX)
            with trio.move_on_after(RETRY_S if self._partners_behind() else math.inf):
                await self._work.wait()

    def _partners_behind(self) -> list[bytes]:
        """Return the nodes that this node passes changes to, and that may lack its roster."""
        view = self._membership.view
        live = sorted(view.up | {view.me})
        own_index = live.index(view.me)
        # They are 1, 4, 16, … places after this node, in the circular order of the live ids.
        partners = []
        distance = 1
        while distance < len(live):
            partners.append(live[(own_index + distance) % len(live)])
            distance *= STRIDE
        return [node for node in partners if self._roster.digest not in self._shared.get(node, ())]
