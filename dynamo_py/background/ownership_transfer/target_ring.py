"""Computes the *target*: the node that should own each token once all transfers have finished.

The target is the result of `ring.claim` for the current owners and members, so all nodes with the
same ring and members compute the same target. A node keeps its target while tokens are moving. A
claim that starts halfway through a change can give a different result, and some tokens would then
move twice. The target is recomputed only in these cases:

- The region's members or its number of replicas have changed. If members name their machines, a
  staged change does not count, and neither does the end of a leave.
- The last member has been upgraded to a release with a different claim.
- A token has moved to a node other than its target owner, unless a `Schedule` relays it.
- A token's target owner has given it back. That node has another target, and the two nodes would
  otherwise pass the token back and forth for ever. Each notices this on the ring in which it has
  the token, so both claim from whichever of the two rings sorts first.
- The nodes that should move next are idle (`awaited_givers`). Nodes that restart or learn of a
  change at different moments claim from different rings, and may each wait for the other.
- No token has moved or been copied for `STALLED_S`, and this node has no tokens to give away. This
  covers a giver that is blocked or cannot be asked.
- No token has moved for `ORPHANED_S`, and some token still belongs to a removed member.

A *claim* assigns all tokens to the members according to their weights. In the code, ``present`` is
the current owner of each token.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import compress, starmap
from operator import ne
from typing import NamedTuple

import trio

from dynamo_py.background.ownership_transfer.joint_moves import Schedule, schedule_for
from dynamo_py.cluster.changes.planning import ClaimRules
from dynamo_py.cluster.changes.staging import claimants
from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView
from dynamo_py.runtime.environment import Offload

STALLED_S = 60.0
"""If no token moves for this long and the target has not been reached, the target is recomputed."""
ASK_GIVER_S = 5.0
"""While no token moves, a waiting node asks at this interval whether the next givers are idle."""
ORPHANED_S = 5.0
"""Replaces `STALLED_S` while a token belongs to a removed member. It is shorter because each node
may be expecting a different node to take that token over."""
RELAY_S = 600.0
"""How long the owners wait for step 2 of a `Schedule`. For other steps, they wait `STALLED_S`."""
GATHER_S = 2.0
"""If members name their machines, transfers start this long after the latest join or leave. The
nodes of a machine start together but join one by one, and each join changes the target."""
EXPECT_S = 30.0
"""Replaces `GATHER_S` after a join, while a machine has fewer members than ``processes``."""


class _Target(NamedTuple):
    members: MemberMap
    """The latest members for which this target was valid."""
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

    def givers(self, present: tuple[bytes, ...]) -> dict[int, bytes] | None:
        """Return the owner of each token that still has to move, or None if one is off course."""
        # `compress` avoids a Python loop over all tokens, of which there can be thousands.
        tokens_to_move = compress(range(len(present)), map(ne, present, self.owners))
        givers = {token: present[token] for token in tokens_to_move}
        return givers if all(starmap(self.is_on_course, givers.items())) else None

    def is_undone(self, before: tuple[bytes, ...], present: tuple[bytes, ...]) -> bool:
        """Return whether a token has gone back from its target owner to its first owner."""
        moved = compress(range(len(present)), map(ne, before, present))
        return any((before[at], present[at]) == (self.owners[at], self.start[at]) for at in moved)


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
        self._discarded: _Target | None = None
        """A target that only remains for `latest` and `is_spare`, until there is a new one."""
        self._current_owners: tuple[bytes, ...] = ()
        """The actual token owners at the last call of `owners`."""
        self._on_course: tuple[bytes, ...] = ()
        """The last token owners that `is_off_course` has accepted."""
        self._unchanged_since_s = 0.0
        self._checked_s = 0.0
        """When the target was last checked against the ring."""
        self._asked_s = -math.inf
        self._copying_s = -math.inf
        """When a giver last reported that it is copying, so that the moves have not stalled."""
        self._gathers_until_s = -math.inf
        self._expects_until_s = -math.inf
        self._claimants: frozenset[bytes] = frozenset()

    @property
    def is_provisional(self) -> bool:
        """Whether transfers should wait, because more nodes may be about to join or leave."""
        return self._provisional_s() > 0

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

    def is_off_course(self) -> bool:
        """Return whether another node has made a move that does not belong to this node's target.

        That move makes all nodes claim again. They get the same result only if they claim from the
        same ring, so this node must not change the ring before it has a new target.
        """
        present = self._state.table.owners
        if present is not self._on_course:
            if self._target is not None and self._target.givers(present) is None:
                return True
            self._on_course = present
        return False

    def scheduled_moves(self) -> dict[int, bytes] | None:
        """Return the moves that this node should make now, or None if no `Schedule` applies.

        A schedule only saves work, so it is ignored if it stalls or if one of its nodes is down.
        """
        step = self._scheduled_step()
        if step is None:
            return None
        giver, moves = step
        return moves if giver == self._me else {}

    def _scheduled_step(self) -> tuple[bytes, dict[int, bytes]] | None:
        """Return the owner that should move now and its moves, or None if no `Schedule` applies."""
        schedule = None if self._target is None else self._target.schedule
        ring, up = self._state.placement.ring, self._membership.view.up
        if schedule is None or not up.issuperset((*ring.nodes, *schedule.target)):
            return None
        giver, moves = schedule.next_moves(ring)
        wait_s = RELAY_S if moves == schedule.relayed else STALLED_S
        if self._monotonic() - max(self._unchanged_since_s, self._copying_s) >= wait_s:
            return None
        return giver, moves

    def ask_in_s(self) -> float:
        """Return the time from the last call of `owners` until `awaited_givers` is due."""
        target = self._target
        if target is None or self._state.table.owners == target.owners:
            return math.inf
        if self._state.table.owners == target.start and target.schedule is None:
            return math.inf  # Another claim would have the same result.
        since_s = max(self._unchanged_since_s, self._asked_s)
        return max(0.0, since_s + ASK_GIVER_S - self._checked_s)

    def awaited_givers(self) -> list[bytes]:
        """Return the live nodes that should be moving tokens now, at most once per `ASK_GIVER_S`.

        If they are all idle, call `discard`. While no token moves, every idle node does so, and all
        then claim from the same ring. They therefore agree, and their next giver is not idle.
        """
        if self._target is None or self.ask_in_s() > 0:
            return []
        self._asked_s = self._checked_s
        if step := self._scheduled_step():
            return [step[0]]
        pairs = zip(self._state.table.owners, self._target.owners, strict=True)
        givers = {giver for giver, receiver in pairs if giver != receiver}
        return sorted(givers & self._membership.view.up)

    def keep_waiting(self) -> None:
        """Postpone the end of the target and its schedule, because a giver is still copying."""
        self._copying_s = self._monotonic()

    def discard(self) -> None:
        """Make the next call of `owners` claim from the current ring."""
        self._discarded = self._target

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
        start = present
        if present != self._current_owners:
            if self._target is not None and self._target.is_undone(self._current_owners, present):
                self._target = None
                start = min(present, self._current_owners)
            self._current_owners = present
            self._unchanged_since_s = self._monotonic()
        if self._target is not None and present == self._target.owners:
            # The target has been reached. Keep it with this ring as its start, because another
            # claim would change nothing.
            self._target = self._target._replace(start=present, owners=present, schedule=None)
        if self._target is None or not self._is_valid(self._target, present):
            wanting = frozenset(
                node for node, claimant in claimants(members).items() if claimant.weight
            )
            if not await self._gather(wanting, members):
                return None
            # Claim for the target N, so that tokens move once and not after every step towards it.
            replicas = members.regions[state.region].target.replicas
            claim = partial(rules.target, start, members, replicas)
            owners = await self._offload(claim) if wanting else present
            # An earlier release would take a relayed token as a reason for a new target.
            schedule = schedule_for(view.ring, owners) if rules.balances_machines else None
            target = _Target(members, start, owners, wanting, schedule)
            self._unchanged_since_s = self._monotonic()
            # Tokens may already have moved towards this target, if other nodes computed it sooner.
            # The target is still valid then.
            is_same_rule = rules == self._rules
            if not is_same_rule or not self._is_valid(target, state.table.owners):
                # No change would wake the caller if only the earlier ring was unsuitable.
                return None if start is present else await self.owners()
            self._target = target
        else:
            self._target = self._target._replace(members=members)
        return self._target.owners

    async def _gather(self, wanting: frozenset[bytes], members: MemberMap) -> bool:
        """Wait for further joins and leaves, and return whether ``members`` is still current.

        Otherwise every node would compute a claim for each node of a new machine.
        """
        state, earlier = self._state, self._claimants
        self._claimants = wanting
        if wanting != earlier and members.machines:
            self._gathers_until_s = self._monotonic() + GATHER_S
        if earlier and wanting != earlier:
            self._expects_until_s = self._monotonic() + (EXPECT_S if wanting > earlier else 0)
        # Neither this node's start nor a takeover should be delayed.
        while earlier and self.is_provisional and has_only_members(state):
            with trio.move_on_after(max(0, self._provisional_s())) as waiting:
                await self._membership.changed.wait()
            if state.members.in_region(state.region).digest != members.digest:
                return False
            if waiting.cancelled_caught:
                break
        return True

    def _provisional_s(self) -> float:
        """Return the time for which further joins and leaves are still awaited, if positive."""
        now_s, until_s = self._monotonic(), self._gathers_until_s
        if now_s < self._expects_until_s and _has_incomplete_machine(self._membership.view):
            until_s = max(until_s, self._expects_until_s)
        return until_s - now_s

    def _is_same_claim(self, earlier: MemberMap) -> bool:
        """Return whether a target for the ``earlier`` members suits the current members."""
        region = self._state.region
        members = self._state.members.in_region(region)
        if members.digest == earlier.digest:
            return True
        # All nodes should claim at the same moments, and earlier releases do so after any change.
        may_keep = bool(members.machines and self._rules and self._rules.balances_machines)
        return may_keep and _claim_inputs(members, region) == _claim_inputs(earlier, region)

    def _is_valid(self, target: _Target, present: tuple[bytes, ...]) -> bool:
        """Return whether the cluster is still moving from ``target.start`` to its owners."""
        if not self._is_same_claim(target.members):
            return False
        self._checked_s = self._monotonic()
        unchanged_s = self._checked_s - self._unchanged_since_s
        if unchanged_s >= ORPHANED_S and not has_only_members(self._state):
            return False
        if present in (target.start, target.owners):
            return True  # Another claim would have the same result.
        givers = target.givers(present)
        if givers is None or target is self._discarded:
            return False
        # A node that still has tokens to give away keeps its target even if the moves stall.
        stalled_s = min(unchanged_s, self._checked_s - self._copying_s)
        return self._me in givers.values() or stalled_s < STALLED_S


def _claim_inputs(members: MemberMap, region: str) -> object:
    """Return the facts about ``members`` on which a claim depends."""
    successors = {entry.node: entry.successor for entry in members.entries if entry.successor}
    entry = members.regions[region]
    return claimants(members), successors, entry.target.replicas, entry.machines_expected


def _has_incomplete_machine(view: ClusterView) -> bool:
    """Return whether a member has been started with nodes that are not members yet."""
    sizes = Counter(seen.machine or seen.name for seen in view.local_nodes.values())
    staying = (seen for seen in view.local_nodes.values() if seen.membership == MEMBER)
    return any(sizes[seen.machine or seen.name] < seen.processes for seen in staying)


def has_only_members(state: ClusterState) -> bool:
    """Return whether every token is owned by a current member."""
    return {entry.node for entry in state.members.present}.issuperset(state.placement.ring.nodes)
