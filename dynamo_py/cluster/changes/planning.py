"""Computes which tokens, replicas and bytes a membership change would move.

To find the nodes that need a new replica, the plan compares the preference lists before and after
the change. Comparing token owners is not enough, because when a token moves between two nodes,
other nodes can also become primaries or stop being primaries.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from dynamo_py import ring
from dynamo_py.cluster.changes.staging import claimants, owners_for_claim
from dynamo_py.cluster.maps.members import REMOVED, MemberMap, zone_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.client.members import Plan, PlanMove, PlanNode
from dynamo_py.wire.levels import LEVEL_WITH_LARGE_CLUSTERS, LEVEL_WITH_MACHINE_CLAIM
from dynamo_py.wire.peer.membership import MemberEntry

UNKNOWN = -1


class ClaimRules(msgspec.Struct, frozen=True):
    """The variant of `ring.claim` that the releases of all members can compute."""

    prefers_own_zone: bool
    balances_machines: bool

    @classmethod
    def of(cls, view: ClusterView) -> ClaimRules:
        """Return the rules for the members in ``view``."""
        # The earlier claim for machines would rearrange a ring that the later one has made. A join
        # or a restart leaves some levels unknown for a while, and must not bring it back.
        return cls(
            prefers_own_zone=not view.members_known_to_lack(LEVEL_WITH_LARGE_CLUSTERS),
            balances_machines=not view.members_last_seen_below(LEVEL_WITH_MACHINE_CLAIM),
        )

    def target(
        self, owners: tuple[bytes, ...], members: MemberMap, replicas: int
    ) -> tuple[bytes, ...]:
        """Return the target owners, or the present ``owners`` if no member may own tokens.

        Call this in a thread, because it can take tenths of a second.
        """
        among = claimants(members)
        if not any(claimant.weight for claimant in among.values()):
            return owners
        present = owners_for_claim(owners, members)
        if self.balances_machines and members.machines:
            # The labels of the departing owners tell the claim where the replicas are now.
            for entry in filter(None, map(members.get, sorted(set(present) - among.keys()))):
                among[entry.node] = ring.Claimant(0, zone_of(entry), members.machines[entry.node])
        return ring.claim(
            present,
            among,
            replicas,
            prefers_own_zone=self.prefers_own_zone,
            balances_machines=self.balances_machines,
            machines_expected=members.machines_expected(owners),
        )


class ClusterLayout(msgspec.Struct, frozen=True):
    """The members and the token owners, either before or after a membership change."""

    members: MemberMap
    owners: tuple[bytes, ...]
    replicas: int

    def ring(self) -> ring.Ring:
        """Return the ring for this layout."""
        return self.members.ring(self.owners, self.replicas)


def plan_of(
    before: ClusterLayout,
    after: ClusterLayout,
    sizes: Mapping[int, int],
    *,
    staged: Sequence[str],
    problem: str,
    silent: Sequence[str],
) -> Plan:
    """Return the plan for changing the cluster from ``before`` to ``after``.

    ``sizes`` maps each partition whose size is known to the size of one replica in bytes.
    ``staged``, ``problem`` and ``silent`` are copied into the `Plan` unchanged.
    """
    ring_before, ring_after = before.ring(), after.ring()
    held, will_hold = _bytes_by_node(ring_before, sizes), _bytes_by_node(ring_after, sizes)
    copies = [
        partition
        for change in ring.changes(ring_before, ring_after)
        for partition in _gained_replicas(change)
    ]
    moves = ring.plan(before.owners, after.owners, sizes)
    nodes = [
        _plan_node(entry, after.members.get(entry.node), ring_before, ring_after, held, will_hold)
        for entry in sorted(before.members.entries, key=lambda entry: entry.name)
        # A removed member is listed only while it still owns tokens.
        if entry.state != REMOVED or ring_before.tokens_of(entry.node)
    ]
    return Plan(
        staged=list(staged),
        nodes=nodes,
        moves=[_plan_move(move, before.members) for move in moves],
        copies=len(copies),
        bytes=sum(sizes.get(partition, 0) for partition in copies),
        unsized=sum(partition not in sizes for partition in copies),
        partitions=ring_after.partitions,
        replicas=ring_after.replicas_in_force,
        zones=len({ring_after.zone_of(node) for node in ring_after.nodes}),
        spread=_spread_partitions(ring_after),
        problem=problem,
        silent=list(silent),
    )


def combined(plans: Sequence[Plan]) -> Plan:
    """Combine the plans of several regions. Report the worst spread over zones among them."""
    return msgspec.structs.replace(
        min(plans, key=lambda plan: plan.spread),
        nodes=[node for plan in plans for node in plan.nodes],
        moves=[move for plan in plans for move in plan.moves],
        copies=sum(plan.copies for plan in plans),
        bytes=sum(plan.bytes for plan in plans),
        unsized=sum(plan.unsized for plan in plans),
        silent=[name for plan in plans for name in plan.silent],
    )


def _gained_replicas(change: ring.Change) -> list[int]:
    """Return a list that repeats the partition once for each node that gains a replica of it."""
    return [change.partition] * len(change.gainers)


def _spread_partitions(placed: ring.Ring) -> int:
    """Return the number of partitions whose primaries are all in different zones."""
    count = 0
    for preference_list in ring.PreferenceLists(placed).all():
        zones = {placed.zone_of(node) for node in preference_list.primaries}
        if len(zones) == len(preference_list.primaries):
            count += 1
    return count


def _plan_move(move: ring.Transfer, members: MemberMap) -> PlanMove:
    return PlanMove(
        move.token,
        members.name_of(move.giver),
        members.name_of(move.receiver),
        UNKNOWN if move.size_bytes is None else move.size_bytes,
    )


def _plan_node(
    entry: MemberEntry,
    entry_after: MemberEntry | None,
    before: ring.Ring,
    after: ring.Ring,
    held: Mapping[bytes, int],
    will_hold: Mapping[bytes, int],
) -> PlanNode:
    """Return one member's row of the plan.

    ``entry`` and ``entry_after`` describe the member before and after the change. ``held`` and
    ``will_hold`` are the bytes that each node holds before and after it.
    """
    return PlanNode(
        entry.name,
        zone_of(entry),
        entry.weight,
        entry.state,
        REMOVED if entry_after is None else entry_after.state,
        len(before.tokens_of(entry.node)),
        len(after.tokens_of(entry.node)),
        held.get(entry.node, 0),
        will_hold.get(entry.node, 0),
    )


def _bytes_by_node(placed: ring.Ring, sizes: Mapping[int, int]) -> dict[bytes, int]:
    """Return the number of bytes that each node holds as a primary.

    A node's total is `UNKNOWN` if the size of any of its partitions is unknown.
    """
    held: dict[bytes, int] = {}
    for partition, found in enumerate(ring.PreferenceLists(placed).all()):
        for node in found.primaries:
            so_far, size = held.get(node, 0), sizes.get(partition, UNKNOWN)
            held[node] = UNKNOWN if UNKNOWN in (so_far, size) else so_far + size
    return held
