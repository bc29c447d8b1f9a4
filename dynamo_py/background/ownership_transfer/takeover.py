"""Takes over the tokens of removed members, which are dead and cannot give their tokens away.

1. An operator removes or replaces the member (`dyn-cli cluster remove`).
2. Every node computes which members should own its tokens (target_ring.py).
3. Each of those members stores a new ownership table entry with a higher term, and announces it.

The higher term makes the entry win over any entry that the removed owner wrote. If two members take
over the same token because their rings differed, the higher node id wins. The new replicas do not
count towards read quorums until they have been compared with the remaining replicas (`Bootstrap`).

If members name their machines, each member in step 3 also writes the entries of the others that are
up, so that the ring changes in one step. On a ring with tokens of both a dead machine and its
successor, the two would share partitions, and displace healthy replicas.

Step 1 happens automatically if a member has rejoined under the same name with a new id
(`duplicate_names.py`).

An owner that this node does not know has usually just joined, because the news of a transfer can
overtake the news of the join. A takeover would replace its confirmed replicas with replicas that
have to bootstrap, which cannot finish while a primary is down. So while a member is down, such an
owner keeps its tokens for `UNKNOWN_OWNER_S`.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.background.ownership_transfer.target_ring import (
    ORPHANED_S,
    TargetRing,
    has_only_members,
)
from dynamo_py.cluster.changes import duplicate_names
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.peer.membership import TableEntry

UNKNOWN_OWNER_S = 60.0
"""How long to wait for news of an unknown owner. After that, its join counts as forgotten."""

log = get_logger("dynamo_py.ownership_transfer.takeover")


class Takeover:
    """The background loop that takes over the tokens of removed members."""

    def __init__(
        self,
        membership: Membership,
        target_ring: TargetRing,
        answering_at: Callable[[str], bytes | None],
    ) -> None:
        """``answering_at`` returns the id of the node that is connected at a given address."""
        self._answering_at = answering_at
        self._membership = membership
        self._target_ring = target_ring
        self._unknown_since_s: dict[bytes, float] = {}
        """The token owners without a member entry, and when this node first noticed each."""

    async def run(self) -> None:
        """Check for tokens to take over whenever the cluster changes, until cancelled."""
        while True:
            changed = self._membership.changed
            await self._replace_former_ids()
            await self.take_over()
            # If no node takes a token over for a while, the target is recomputed, and this node may
            # become the token's target owner.
            state = self._membership.state
            is_done = has_only_members(state) and not state.members.duplicate_names()
            with trio.move_on_after(math.inf if is_done else ORPHANED_S):
                await changed.wait()

    async def _replace_former_ids(self) -> None:
        """Remove each old id of a member that has rejoined under the same name with a new id."""
        state = self._membership.state
        found = duplicate_names.successors(self._membership.view, self._answering_at)
        entries = [state.removal_of(old)._replace(successor=new) for old, new in found.items()]
        if entries:
            await state.decide(members=entries)
        for entry in entries:
            log.warning("former id of a member removed", node=entry.name, id=entry.node.hex())

    async def take_over(self) -> None:
        """Take over the tokens of removed members, if this node should own any of them."""
        state, me = self._membership.state, self._membership.view.me
        if has_only_members(state):
            return
        target = await self._target_ring.owners()
        if target is None:
            return  # The cluster has changed meanwhile, and that change wakes the loop again.
        present = {entry.node for entry in state.members.present} | self._presumed_joiners()
        orphans = [entry for entry in state.table.entries if entry.owner not in present]
        if all(target[entry.token] != me for entry in orphans):
            return
        takers = {me} | self._other_takers({entry.owner for entry in orphans})
        # The higher term beats any entry of the removed owner, so the version starts again at 1.
        entries = [
            TableEntry(entry.token, term=entry.term + 1, version=1, owner=target[entry.token])
            for entry in orphans
            if target[entry.token] in takers
        ]
        if _drops_sister_primaries(state, entries):
            # The remaining primaries must not restart with these entries but without their new
            # bootstrap sources, so both have to reach the disk together. If a crash loses entries
            # that others have seen, the next attempt is just a concurrent takeover.
            state.merge(entries, ())
        await state.decide(entries)
        log.info("tokens of removed members taken over", count=len(entries))

    def _other_takers(self, removed: set[bytes]) -> set[bytes]:
        """Return the members whose entries this node writes together with its own.

        A successor's machine has only just started, so its nodes need not be known to be up.
        """
        members, up = self._membership.state.members, self._membership.view.up
        machines = members.machines
        new = {machines.get(each.successor) for each in members.entries if each.node in removed}
        return {node for node, machine in machines.items() if node in up or machine in new}

    def _presumed_joiners(self) -> set[bytes]:
        """Return the token owners without a member entry that keep their tokens for now.

        They keep them only while a member is down, and for at most `UNKNOWN_OWNER_S`.
        """
        view, now_s = self._membership.view, trio.current_time()
        unknown = [node for node in view.ring.nodes if view.members.get(node) is None]
        self._unknown_since_s = {node: self._unknown_since_s.get(node, now_s) for node in unknown}
        if view.up.issuperset(view.local_nodes):
            return set()
        return {node for node in unknown if now_s - self._unknown_since_s[node] < UNKNOWN_OWNER_S}


def _drops_sister_primaries(state: ClusterState, entries: list[TableEntry]) -> bool:
    """Return whether a takeover leaves one replica on machines that had several of a key."""
    ring = state.placement.ring
    has_sisters = ring.replicas_in_force > len(set(map(ring.machine_of, ring.nodes)))
    return has_sisters and bool(state.placement_with(entries).ring.machines_left)
