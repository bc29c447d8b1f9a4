"""Settles removals: clears the listing of a removed node once no member can depend on it (N7).

A removed node may keep running beyond a network split, where it can sponsor members and send them
old records. So all members take part in the purges of the partitions that it lists, until this:

1. The live member with the lowest id exchanges rosters with each member that has stored the
   removal, and knows the same members. The members need not be up at the same time, but all have
   to answer the same process.
2. It replaces the removed node's listing with an empty one, which travels with all their listings.

`removal_rules` makes the decisions. This module gathers the facts, and acts on the decisions.

A node's *listing* names the partitions of which it may have records, and the *roster* is the table
of all listings. A `Mask` is a set of partitions, with one bit for each.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dynamo_py.background.purging.neighbourhoods import removal_rules, safety
from dynamo_py.background.purging.neighbourhoods.removal_rules import RemovalAnswer, RemovalFacts
from dynamo_py.background.purging.neighbourhoods.sharing import ASKED_MAX, RosterSharing
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.roster.masks import Mask
from dynamo_py.storage.replica.roster.stored import StoredRoster

PAUSE_S = 1.0
"""Pause before the members are asked, in which they can learn of the removal."""


class RemovalSettlement:
    """The background loop that clears the listings of removed members."""

    def __init__(
        self, stored: StoredRoster, sharing: RosterSharing, membership: Membership
    ) -> None:
        self._stored = stored
        self._sharing = sharing
        self._membership = membership
        self._confirmations: dict[bytes, dict[bytes, RemovalAnswer]] = {}
        """The answers that count, by removed node and then by member."""
        self._work = Signal()
        stored.on_change.subscribe(self.notify)

    def notify(self) -> None:
        """Check whether a removal has to be settled."""
        self._work.set()

    async def run(self) -> None:
        """Settle removals until cancelled. Raises `StorageError`."""
        while True:
            await trio.sleep(PAUSE_S)
            removed = removal_rules.to_settle(self._facts())
            # Keep the answers of earlier attempts, but only for the removals that are still open.
            self._confirmations = {node: self._confirmations.get(node, {}) for node in removed}
            if not removed:
                await self._work.wait()
                continue
            await for_each(removal_rules.to_ask(self._facts()), self._ask, at_once=ASKED_MAX)
            if cleared := removal_rules.to_clear(self._facts()):
                view = self._membership.view
                safety.assert_may_clear(view, self._stored, cleared, self._confirmations)
                await self._stored.clear(cleared)

    def awaited(self) -> dict[bytes, set[bytes]]:
        """Return the dead members whose answer is missing, for each removal that blocks purges.

        The result is empty unless this node is the one that settles removals.
        """
        return removal_rules.awaited(self._facts()) if self._confirmations else {}

    def unsettled_partitions(self) -> Mask:
        """Return the partitions whose purges need every member until a removal is settled."""
        roster, partitions = self._stored.roster, 0
        # A cluster without a roster has no removals to settle.
        if roster.listings:
            for removed in removal_rules.blocking(self._facts()):
                partitions |= roster.partitions_of(removed)
        return partitions

    def _facts(self) -> RemovalFacts:
        view = self._membership.view
        removed = [entry.node for entry in view.members.entries if entry.node not in view.nodes]
        return RemovalFacts(
            me=view.me,
            members=view.nodes.keys(),
            up=view.up,
            uncleared=[node for node in removed if not self._stored.is_cleared(node)],
            unsettled=set(view.unsettled_removals()),
            listed={*view.roster.listings, *view.members.old_members},
            confirmed_by={node: set(answers) for node, answers in self._confirmations.items()},
        )

    async def _ask(self, member: bytes) -> None:
        """Ask a member about all removals. It fails the request unless it has stored them all."""
        with suppress(DynamoError):
            reply = await self._sharing.exchange(member, removed=list(self._confirmations))
            own_members = self._membership.view.members.digest
            answer = RemovalAnswer(reply.is_starting, reply.members, own_members)
            if removal_rules.confirms(answer):
                for answers in self._confirmations.values():
                    answers[member] = answer
