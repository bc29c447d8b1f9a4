"""Takes over the tokens of removed members, which are dead and cannot give them away.

    1. an operator removes the member, or replaces it      `dyn-cli cluster remove`
    2. every node computes who should own its tokens       target_ring.py
    3. each of those members stores a new table entry, with a greater term, and announces it

The greater term makes the entry win over any that the removed owner wrote. Where two members take
the same token, because their rings differed, the greater node id wins. The new copies have no vote
until they were compared with the remaining ones (`Bootstrap`).

Step 1 needs no operator where a member has joined again under another id (`duplicate_names.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.cluster.changes import duplicate_names
from dynamo_py.cluster.membership import Membership
from dynamo_py.maintenance.ownership_transfer.target_ring import (
    ORPHANED_S,
    TargetRing,
    has_only_members,
)
from dynamo_py.observability.log import get_logger
from dynamo_py.wire.peer.membership import TableEntry

log = get_logger(__name__)


class Takeover:
    """The loop that takes over the tokens of removed members."""

    def __init__(
        self,
        membership: Membership,
        target_ring: TargetRing,
        answering_at: Callable[[str], bytes | None],
    ) -> None:
        """``answering_at`` returns the node to which there is a link at an address."""
        self._answering_at = answering_at
        self._membership = membership
        self._target_ring = target_ring

    async def run(self) -> None:
        """Take tokens over at each change of the cluster, until cancelled."""
        while True:
            changed = self._membership.changed
            await self._replace_former_ids()
            await self.take_over()
            # A token that nobody takes over for a while may get this node as its target owner.
            state = self._membership.state
            is_done = has_only_members(state) and not state.members.duplicate_names()
            with trio.move_on_after(math.inf if is_done else ORPHANED_S):
                await changed.wait()

    async def _replace_former_ids(self) -> None:
        state = self._membership.state
        found = duplicate_names.successors(self._membership.view, self._answering_at)
        entries = [state.removal_of(old)._replace(successor=new) for old, new in found.items()]
        if entries:
            await state.decide(members=entries)
        for entry in entries:
            log.warning("former id of a member removed", node=entry.name, id=entry.node.hex())

    async def take_over(self) -> None:
        """Take over every token of a removed member that this node should own."""
        state, me = self._membership.state, self._membership.view.me
        if has_only_members(state):
            return
        present = {entry.node for entry in state.members.present}
        target = await self._target_ring.owners()
        if target is None:
            return  # The change that came in between wakes the loop again.
        entries = [
            TableEntry(entry.token, entry.term + 1, 1, me)
            for entry in state.table.entries
            if entry.owner not in present and target[entry.token] == me
        ]
        if entries:
            await state.decide(entries)
            log.info("tokens of removed members taken over", count=len(entries))
