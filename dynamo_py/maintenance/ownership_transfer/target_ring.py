"""Computes who should own each token: `ring.claim` over the present owners and the members.

All nodes compute the same target from the same ring and members. It is kept while tokens move,
because a claim that starts in the middle of a change can have another result, and tokens would
move twice. It is computed again when

- the members have changed,
- a token has moved to a node that is not its target owner,
- the target is reached, or
- nothing has moved for a while and this node has nothing to give away. Then the other nodes may
  work towards another target: one that has restarted computes its own from the ring as it is.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dynamo_py import ring
from dynamo_py.cluster.changes.staging import claimants, owners_for_claim
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.runtime.environment import Offload

STALLED_S = 60.0
"""Time without a move after which a target that was not reached is computed again."""
ORPHANED_S = 5.0
"""The same while a token belongs to a removed member: each node may expect another to take it."""


class _Target(NamedTuple):
    members: int
    """The digest of the members that it was computed for."""
    start: tuple[bytes, ...]
    """The owners when it was computed."""
    owners: tuple[bytes, ...]
    claimants: frozenset[bytes]
    """The members that wanted tokens."""


class TargetRing:
    """The target owner of each token, as this node computes it."""

    def __init__(
        self, membership: Membership, offload: Offload, *, monotonic: Callable[[], float]
    ) -> None:
        self._state = membership.state
        self._me = membership.view.me
        self._offload = offload
        self._monotonic = monotonic
        self._target: _Target | None = None
        self._present: tuple[bytes, ...] = ()
        """The present owners at the last call."""
        self._present_since_s = 0.0

    @property
    def is_spare(self) -> bool:
        """Whether this node should own tokens by its weight, but its share rounds down to none.

        That happens if the cluster has more nodes than partitions, or very unequal weights.
        """
        me, target = self._me, self._target
        return (
            target is not None
            and me in target.claimants
            and me not in target.owners
            and me not in self._state.placement.ring.owners
        )

    async def owners(self) -> tuple[bytes, ...] | None:
        """The target owner of each token; None if the cluster has changed during the computation.

        The present owners, if no member may own a token.
        """
        state = self._state
        present, members = state.table.owners, state.members
        if present != self._present:
            self._present, self._present_since_s = present, self._monotonic()
        if self._target is None or not self._is_valid(self._target, present, members.digest):
            wanting = frozenset(node for node, one in claimants(members).items() if one.weight)
            target = _Target(members.digest, present, await self._claim(present, members), wanting)
            self._present_since_s = self._monotonic()
            # Moves towards the same target are fine: other nodes may have computed it sooner.
            if not self._is_valid(target, state.table.owners, state.members.digest):
                return None
            self._target = target
        return self._target.owners

    async def _claim(self, present: tuple[bytes, ...], members: MemberMap) -> tuple[bytes, ...]:
        among = claimants(members)
        if not any(one.weight for one in among.values()):
            return present
        start = owners_for_claim(present, members)
        claim = partial(ring.claim, start, among, self._state.replicas)
        # In a thread: it can take some tenths of a second if few arrangements are possible.
        return tuple(await self._offload(claim))

    def _is_valid(self, target: _Target, present: tuple[bytes, ...], members: int) -> bool:
        """Whether the cluster is still moving from ``target.start`` to ``target.owners``."""
        if target.members != members or (present == target.owners != target.start):
            return False
        moves = list(zip(present, target.start, target.owners, strict=True))
        if not all(owner in (before, after) for owner, before, after in moves):
            return False
        unchanged_s = self._monotonic() - self._present_since_s
        if unchanged_s >= ORPHANED_S and not has_only_members(self._state):
            return False
        has_to_give = any(owner == self._me != after for owner, _, after in moves)
        is_reached = present == target.owners
        return has_to_give or is_reached or unchanged_s < STALLED_S


def has_only_members(state: ClusterState) -> bool:
    """Whether the owner of every token is a member."""
    return {entry.node for entry in state.members.present}.issuperset(state.table.owners)
