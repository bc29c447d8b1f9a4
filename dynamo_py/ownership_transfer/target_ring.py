"""Computes the *target*: the node that should own each token once all transfers have finished.

The target is the result of `ring.claim` for the current owners and members, so all nodes with the
same ring and members compute the same target. A node keeps its target while tokens are moving. A
claim that starts halfway through a change can give a different result, and some tokens would then
move twice. The target is recomputed only in these cases:

- The region's members or its number of replicas have changed.
- The last member has been upgraded to a release with a different claim.
- A token has moved to a node other than its target owner, unless a `Schedule` relays it.
- No token has moved for a while, and this node has no tokens to give away. The other nodes may then
  be working towards a different target, because a node that restarts computes its target from the
  ring as it is at that moment.
- No token has moved for `ORPHANED_S`, and some token still belongs to a removed member.

A *claim* assigns all tokens to the members according to their weights. In the code, ``present`` is
the current owner of each token.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import compress, starmap
from operator import ne
from typing import NamedTuple

import trio

from dynamo_py.cluster.changes.planning import ClaimRules
from dynamo_py.cluster.changes.staging import claimants
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.ownership_transfer.joint_moves import Schedule, schedule_for
from dynamo_py.runtime.environment import Offload

STALLED_S = 60.0
"""If no token moves for this long and the target has not been reached, the target is recomputed."""
ORPHANED_S = 5.0
"""Replaces `STALLED_S` while a token belongs to a removed member. It is shorter because each node
may be expecting a different node to take that token over."""
RELAY_S = 600.0
"""How long the owners wait for step 2 of a `Schedule`. For other steps, they wait `STALLED_S`."""
GATHER_S = 2.0
"""If members name their machines, transfers start this long after the latest join or leave. The
nodes of a machine start together but join one by one, and each join changes the target."""


class _Target(NamedTuple):
    members: int
    """The digest of the member list for which this target was computed."""
    start: tuple[bytes, ...]
    """The token owners at the time this target was computed."""
    owners: tuple[bytes, ...]
    claimants: frozenset[bytes]
    """The members that should get tokens, because their weight is above zero."""
    schedule: Schedule | None

    def is_on_course(self, token: int, owner: bytes) -> bool:
        """Return whether ``owner`` is expected to have ``token`` before its target owner."""
        schedule = self.schedule
        is_relayed = schedule is not None and owner == schedule.relay and token in schedule.relayed
        return is_relayed or owner == self.start[token]


class TargetRing:
    """The target owner of each token, as this node computes it."""

    def __init__(
        self, membership: Membership, offload: Offload, *, monotonic: Callable[[], float]
    ) -> None:
        self._state = membership.state
        self._membership = membership
        self._rules: ClaimRules | None = None
        self._me = membership.view.me
        self._offload = offload
        self._monotonic = monotonic
        self._target: _Target | None = None
        self._current_owners: tuple[bytes, ...] = ()
        """The actual token owners at the last call of `owners`."""
        self._unchanged_since_s = 0.0
        self._gathers_until_s = -math.inf
        self._claimants: frozenset[bytes] = frozenset()

    @property
    def is_provisional(self) -> bool:
        """Whether transfers should wait, because more nodes may be about to join or leave."""
        return self._monotonic() < self._gathers_until_s

    @property
    def is_spare(self) -> bool:
        """Whether this node has a weight above zero, but its share of the tokens rounds down to 0.

        This happens if the cluster has more nodes than partitions, or very unequal weights.
        """
        me, target = self._me, self._target
        return (
            target is not None
            and me in target.claimants
            and me not in target.owners
            and me not in self._state.placement.ring.owners
        )

    def scheduled_moves(self) -> dict[int, bytes] | None:
        """Return the moves that this node should make now, or None if no `Schedule` applies.

        A schedule only saves work, so it is ignored if it stalls or if one of its nodes is down.
        """
        schedule = None if self._target is None else self._target.schedule
        ring, up = self._state.placement.ring, self._membership.view.up
        if schedule is None or not up.issuperset((*ring.nodes, *schedule.target)):
            return None
        giver, moves = schedule.next_moves(ring)
        wait_s = RELAY_S if moves == schedule.relayed else STALLED_S
        if self._monotonic() - self._unchanged_since_s >= wait_s:
            return None
        return moves if giver == self._me else {}

    def latest(self) -> tuple[bytes, ...]:
        """Return the target owners that were computed last, or () if there are none."""
        return () if self._target is None else self._target.owners

    async def owners(self) -> tuple[bytes, ...] | None:
        """Return each token's target owner, or None if the cluster changed during the computation.

        If no member is allowed to own tokens, return the current owners.
        """
        state = self._state
        present = state.table.owners
        members = state.members.in_region(state.region)
        view = self._membership.view
        # The claim's rule depends on the members' releases. A new rule needs a new target.
        rules = ClaimRules.of(view)
        if rules != self._rules:
            self._rules = rules
            self._target = None
        if present != self._current_owners:
            self._current_owners = present
            self._unchanged_since_s = self._monotonic()
            if self._target is not None and present == self._target.owners:
                # The target has been reached. Keep it with this ring as its start, because another
                # claim would change nothing.
                self._target = self._target._replace(start=present, owners=present, schedule=None)
        if self._target is None or not self._is_valid(self._target, present, members.digest):
            wanting = frozenset(
                node for node, claimant in claimants(members).items() if claimant.weight
            )
            if not await self._gather(wanting, members):
                return None
            # Claim for the target N, so that tokens move once and not after every step towards it.
            replicas = members.regions[state.region].target.replicas
            claim = partial(rules.target, present, members, replicas)
            owners = await self._offload(claim) if wanting else present
            # An earlier release would take a relayed token as a reason for a new target.
            schedule = schedule_for(view.ring, owners) if rules.balances_machines else None
            target = _Target(members.digest, present, owners, wanting, schedule)
            self._unchanged_since_s = self._monotonic()
            # Tokens may already have moved towards this target, if other nodes computed it sooner.
            # The target is still valid then.
            digest = state.members.in_region(state.region).digest
            is_same_rule = rules == self._rules
            if not is_same_rule or not self._is_valid(target, state.table.owners, digest):
                return None
            self._target = target
        return self._target.owners

    async def _gather(self, wanting: frozenset[bytes], members: MemberMap) -> bool:
        """Wait for further joins and leaves, and return whether ``members`` is still current.

        Otherwise every node would compute a claim for each node of a new machine.
        """
        state, earlier = self._state, self._claimants
        self._claimants = wanting
        if wanting != earlier and members.machines:
            self._gathers_until_s = self._monotonic() + GATHER_S
        # Neither this node's start nor a takeover should be delayed.
        if earlier and self.is_provisional and has_only_members(state):
            with trio.move_on_after(max(0, self._gathers_until_s - self._monotonic())):
                while state.members.in_region(state.region).digest == members.digest:
                    await self._membership.changed.wait()
                return False
        return True

    def _is_valid(self, target: _Target, present: tuple[bytes, ...], members: int) -> bool:
        """Return whether the cluster is still moving from ``target.start`` to ``target.owners``.

        ``members`` is the digest of the region's current members.
        """
        if target.members != members:
            return False
        unchanged_s = self._monotonic() - self._unchanged_since_s
        if unchanged_s >= ORPHANED_S and not has_only_members(self._state):
            return False
        if present in (target.start, target.owners):
            return True  # Another claim would have the same result.
        # `compress` avoids a Python loop over all tokens, of which there can be thousands.
        tokens_to_move = compress(range(len(present)), map(ne, present, target.owners))
        givers = {token: present[token] for token in tokens_to_move}
        if not all(starmap(target.is_on_course, givers.items())):
            return False  # A token has moved to a node other than its target owner.
        # A node that still has tokens to give away keeps its target even if the moves stall.
        return self._me in givers.values() or unchanged_s < STALLED_S


def has_only_members(state: ClusterState) -> bool:
    """Return whether every token is owned by a current member."""
    return {entry.node for entry in state.members.present}.issuperset(state.placement.ring.nodes)
