"""Clears the listings of removed members, once no member can depend on them.

A removed node may keep running beyond a network split, where it can sponsor members and send them
old records. So all members take part in the purges of the partitions that it lists, until this:

1. The live member with the lowest id exchanges rosters with each member that has stored the
   removal, and knows the same members. The members need not be up at the same time, but all have
   to answer the same process.
2. It replaces the removed node's listing with an empty one, which travels with all their listings.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError
from dynamo_py.purging.neighbourhoods.sharing import ASKED_MAX, RosterSharing
from dynamo_py.replica.roster.stored import StoredRoster
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal

PAUSE_S = 1.0
"""Pause before the members are asked, in which they can learn of the removal."""


def settled_among(informed: Mapping[bytes, set[bytes]], nodes: set[bytes]) -> list[bytes]:
    """Return the removed nodes whose listings may be cleared together.

    ``nodes`` are the members and the removed nodes that have not been cleared. Each must have
    confirmed the removal or be cleared too, because it may have been sponsored, and sponsor others.
    """
    settled = set(informed)
    while waiting := {node for node in settled if nodes - informed[node] - settled}:
        settled -= waiting
    return sorted(settled)


class RemovalSettlement:
    """The background loop that clears the listings of removed members."""

    def __init__(
        self, stored: StoredRoster, sharing: RosterSharing, membership: Membership
    ) -> None:
        self._stored, self._sharing, self._membership = stored, sharing, membership
        self._informed: dict[bytes, set[bytes]] = {}
        """For each removed node that still lists partitions, the members that have answered."""
        self._work = Signal()
        stored.on_change.subscribe(self.notify)

    def notify(self) -> None:
        """Check whether a removal has to be settled."""
        self._work.set()

    async def run(self) -> None:
        """Settle removals until cancelled. Raises `StorageError`."""
        while True:
            await trio.sleep(PAUSE_S)
            view = self._membership.view
            is_due = min(view.up | {view.me}) == view.me and view.unsettled_removals()
            removed = self._uncleared() if is_due else []
            self._informed = {node: self._informed.get(node, {view.me}) for node in removed}
            if not removed:
                await self._work.wait()
                continue
            uninformed = {node for each in self._informed.values() for node in view.up - each}
            await for_each(sorted(uninformed), self._ask, at_once=ASKED_MAX)
            nodes = {*self._membership.view.nodes, *self._uncleared()}
            if settled := settled_among(self._informed, nodes):
                await self._stored.clear(settled)

    def awaited(self) -> dict[bytes, set[bytes]]:
        """Return the dead members whose answer is missing, for each removal that blocks purges.

        The result is empty unless this node is the one that settles removals.
        """
        view = self._membership.view
        dead = view.nodes.keys() - view.up - {view.me}
        listed = {*view.roster.listings, *view.members.old_members}
        blocking = listed.intersection(view.unsettled_removals(), self._informed)
        return {node: dead - self._informed[node] for node in blocking}

    def _uncleared(self) -> list[bytes]:
        # A removed node with an empty listing can enter again through another removed node.
        view = self._membership.view
        removed = (entry.node for entry in view.members.entries if entry.node not in view.nodes)
        return [node for node in removed if not self._stored.is_cleared(node)]

    async def _ask(self, member: bytes) -> None:
        with suppress(DynamoError):
            reply = await self._sharing.exchange(member, removed=list(self._informed))
            # The member may know of a joiner that has no sponsors other than the removed nodes.
            knows_same_members = reply.members == self._membership.view.members.digest
            if knows_same_members and not reply.is_starting:
                for informed in self._informed.values():
                    informed.add(member)
