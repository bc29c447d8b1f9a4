"""The plan of a change of members: tokens, copies and bytes that it would move.

The nodes that need a copy are found by comparing preference lists before and after, because a token
that changes its owner can make third nodes primaries, or end their being primaries.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from dynamo_py import ring
from dynamo_py.cluster.maps.members import REMOVED, MemberMap, zone_of
from dynamo_py.wire.client.members import Plan, PlanMove, PlanNode
from dynamo_py.wire.peer.membership import MemberEntry

UNKNOWN = -1


class ClusterLayout(msgspec.Struct, frozen=True):
    """Members and owners of tokens, before or after a change."""

    members: MemberMap
    owners: tuple[bytes, ...]
    replicas: int

    def ring(self) -> ring.Ring:
        """The ring of these owners."""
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
    """The plan of going from ``before`` to ``after``.

    ``sizes`` maps a partition to the bytes of one copy, where they are known. ``staged``,
    ``problem`` and ``silent`` are copied into the `Plan`.
    """
    now, then = before.ring(), after.ring()
    held, will_hold = _held(now, sizes), _held(then, sizes)
    copies = [
        partition for change in ring.changes(now, then) for partition in _gained_copies(change)
    ]
    moves = ring.plan(before.owners, after.owners, sizes)
    primaries = [found.primaries for found in ring.PreferenceLists(then).all()]
    return Plan(
        list(staged),
        [
            _node(entry, before, after, held, will_hold)
            for entry in sorted(before.members.entries, key=lambda entry: entry.name)
            if entry in before.members.present or entry.node in before.owners
        ],
        [
            PlanMove(
                move.token,
                _name(before.members, move.giver),
                _name(before.members, move.receiver),
                UNKNOWN if move.size_bytes is None else move.size_bytes,
            )
            for move in moves
        ],
        len(copies),
        sum(sizes.get(partition, 0) for partition in copies),
        sum(partition not in sizes for partition in copies),
        then.partitions,
        then.replicas_in_force,
        len({then.zone_of(node) for node in then.nodes}),
        sum(len({then.zone_of(node) for node in each}) == len(each) for each in primaries),
        problem,
        list(silent),
    )


def _gained_copies(change: ring.Change) -> list[int]:
    """The partition, once for each node that needs a copy of it."""
    return [change.partition] * len(change.gainers)


def _node(
    entry: MemberEntry,
    before: ClusterLayout,
    after: ClusterLayout,
    held: Mapping[bytes, int],
    will_hold: Mapping[bytes, int],
) -> PlanNode:
    then = after.members.get(entry.node)
    return PlanNode(
        entry.name,
        zone_of(entry),
        entry.weight,
        entry.state,
        REMOVED if then is None else then.state,
        before.owners.count(entry.node),
        after.owners.count(entry.node),
        held.get(entry.node, 0),
        will_hold.get(entry.node, 0),
    )


def _held(placed: ring.Ring, sizes: Mapping[int, int]) -> dict[bytes, int]:
    """The bytes that each node holds as a primary; `UNKNOWN` if any partition's size is."""
    held: dict[bytes, int] = {}
    for partition, found in enumerate(ring.PreferenceLists(placed).all()):
        for node in found.primaries:
            so_far, size = held.get(node, 0), sizes.get(partition, UNKNOWN)
            held[node] = UNKNOWN if UNKNOWN in (so_far, size) else so_far + size
    return held


def _name(members: MemberMap, node: bytes) -> str:
    entry = members.get(node)
    return node.hex() if entry is None else entry.name
