"""Units of failure: how nodes count in a threshold that stands for independent failures.

The nodes of one machine share its disk, power supply, clock and network link, so they fail
together. Three machines with eight nodes each must therefore count like three nodes:

- A threshold such as "two copies" or "three sponsors" counts machines.
- In a majority, each machine has one vote, which its nodes share equally. Any two majorities then
  have a node in common, and not only a machine. With equal machines, the result is the same as
  counting nodes.

`FailureUnits` applies these rules to the members of a region, and `ReplicaMachines` to the quorums
of a partition. With too few machines to survive the loss of one, both count nodes, and
`ClusterView.placement_warnings` warns about it. docs/design/machines.md lists the counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from math import lcm

import msgspec

VOTING_MACHINES_MIN = 3
"""Minimum number of machines that vote as machines. A majority of two machines would need both."""


class FailureUnits[Node: Hashable]:
    """The members of one region, grouped into the units that fail together.

    ``machines`` maps each member's id or name to its machine. A member with an empty machine name
    is alone on its machine. All methods ignore nodes that are not members.

    >>> units = FailureUnits({"a1": "a", "a2": "a", "a3": "a", "b1": "b", "c1": "c"}, replicas=3)
    >>> units.count(["a1", "a2"]), units.is_majority(["b1", "c1"])
    (1, True)
    """

    def __init__(
        self, machines: Mapping[Node, str], replicas: int, *, staged: Collection[Node] = ()
    ) -> None:
        """``staged`` are the members that still wait to join."""
        alone: dict[Node, Hashable] = {node: (node,) for node in machines}
        by_machine = {node: machine or alone[node] for node, machine in machines.items()}
        machine_count = len(set(by_machine.values()))
        has_enough = machine_count >= min(max(2, replicas), VOTING_MACHINES_MIN)
        self._units = by_machine if has_enough else alone
        self.total = len(set(self._units.values()))
        """Number of units in the region."""
        voters = self._units if machine_count >= VOTING_MACHINES_MIN else alone
        # A spare machine that is switched off must not cost the machines with data their majority.
        admitted = {node: unit for node, unit in by_machine.items() if node not in staged}
        if len(set(admitted.values())) >= VOTING_MACHINES_MIN:
            voters = admitted
        self._votes = dict(zip(voters, vote_shares(list(voters.values())), strict=True))
        self._all_votes = sum(self._votes.values())

    def unit_of(self, node: Node) -> Hashable:
        """Return a value that is equal exactly for the nodes of one unit."""
        return self._units.get(node, (node,))

    def together_with(self, node: Node) -> list[Node]:
        """Return the members of the unit of ``node``, including ``node`` itself."""
        own = self.unit_of(node)
        return [each for each, unit in self._units.items() if unit == own]

    def apart_from(self, node: Node, nodes: Iterable[Node]) -> list[Node]:
        """Return the ``nodes`` that do not fail together with ``node``."""
        own = self.unit_of(node)
        return [each for each in nodes if self._units.get(each, own) != own]

    def grouped(self, nodes: Iterable[Node]) -> list[list[Node]]:
        """Return ``nodes`` as one list for each unit, in their given order."""
        groups: dict[Hashable, list[Node]] = {}
        for node in nodes:
            if node in self._units:
                groups.setdefault(self._units[node], []).append(node)
        return list(groups.values())

    def count(self, nodes: Iterable[Node]) -> int:
        """Return the number of failures that it takes to lose all of ``nodes``."""
        return len(self.grouped(nodes))

    def is_single_failure(self, nodes: Iterable[Node]) -> bool:
        """Return whether one failure, which the region has to survive, can take all ``nodes``."""
        return self.total >= VOTING_MACHINES_MIN and self.count(nodes) <= 1

    def is_majority(self, nodes: Iterable[Node]) -> bool:
        """Return whether ``nodes`` have more than half of the region's votes."""
        return 2 * self._votes_of(nodes) > self._all_votes

    def is_at_least_half(self, nodes: Iterable[Node]) -> bool:
        """Return whether ``nodes`` have so many votes that the other members are no majority."""
        return 2 * self._votes_of(nodes) >= self._all_votes

    def _votes_of(self, nodes: Iterable[Node]) -> int:
        return sum(self._votes.get(node, 0) for node in set(nodes))


def vote_shares(units: Sequence[Hashable]) -> list[int]:
    """Return each node's share of its unit's vote, given the unit of each node.

    >>> vote_shares(["a", "a", "b"])
    [1, 1, 2]
    """
    sizes = Counter(units)
    whole_vote = lcm(*sizes.values())  # Makes every share an integer.
    return [whole_vote // sizes[unit] for unit in units]


class ReplicaMachines(msgspec.Struct, frozen=True):
    """Decides which fallbacks count towards the quorums of one partition.

    A machine that has a primary can stand in only for its own primaries, and any other machine for
    one primary. W copies are then on as many machines as W primaries, and they still are after any
    of the hints have been delivered. A machine on its own counts as one replica, even if N is so
    large that it has several primaries. Reads have a stricter rule, which is `count_for_read`.
    """

    primaries: tuple[bytes, ...]
    machines: Mapping[bytes, str]
    """The machine of each node. Empty if every node counts on its own."""
    sisters_stand_in: bool = False
    """Whether any node may stand in for any primary, because one machine has at least half of the
    primaries. Without that machine, the partition could otherwise reach no quorum."""
    has_sister_primaries: bool = False
    """Whether two copies can be on one machine, so that a write has to check `is_one_disk`."""
    two_machines: Mapping[bytes, str] | None = None
    """Replaces `machines` if the primaries share two machines. Either machine can then acknowledge
    a write alone, but the write first waits for the other machine, and is degraded without it."""

    @classmethod
    def of(cls, primaries: tuple[bytes, ...], machines: Mapping[bytes, str]) -> ReplicaMachines:
        """Return the rules for these primaries. ``machines`` is empty if no member names one."""
        sizes = Counter(machines.get(node, node) for node in primaries).values() if machines else ()
        if max(sizes, default=1) == 1:
            return cls(primaries, machines)
        if len(sizes) < VOTING_MACHINES_MIN:
            return cls(primaries, {}, two_machines=machines if len(sizes) == 2 else None)
        return cls(primaries, machines, 2 * max(sizes) >= len(primaries), has_sister_primaries=True)

    def is_one_machine(self, nodes: Iterable[bytes]) -> bool:
        """Return whether all of ``nodes`` are on the same machine."""
        return len(set(map(self._machine_of, nodes))) == 1

    def is_one_disk(self, nodes: Iterable[bytes]) -> bool:
        """Return whether ``nodes`` are sisters, which must not acknowledge a write alone."""
        return self.has_sister_primaries and self.is_one_machine(nodes)

    def count(self, nodes: Collection[bytes]) -> int:
        """Return the number of replicas for which ``nodes`` count together."""
        if self.is_one_machine(nodes):
            return 1
        if self.sisters_stand_in:
            return len(nodes)
        primaries_on = Counter(map(self._machine_of, self.primaries))
        nodes_on = Counter(map(self._machine_of, nodes))
        return sum(min(count, primaries_on[machine] or 1) for machine, count in nodes_on.items())

    def count_for_read(self, nodes: Collection[bytes], in_sync: Collection[bytes]) -> int:
        """Like `count`, for the answers to a read. ``in_sync`` are the primaries with all writes.

        A primary's sister has at most a few hints, so it cannot speak for its machine. It only
        completes a majority, and only if each write to a majority has reached one of ``in_sync``.
        With N = 4, for example, two primaries then serve reads without the other two.
        """
        count = self.count(self.without_sisters(nodes))
        majority = len(self.primaries) // 2 + 1
        others = [node for node in self.primaries if node not in in_sync]
        if len(others) >= majority and not self.is_one_disk(others):
            return count
        return max(count, min(self.count(nodes), majority))

    def without_sisters(self, nodes: Iterable[bytes]) -> list[bytes]:
        """Return ``nodes`` without the fallbacks that share a machine with a primary."""
        used = set(map(self._machine_of, self.primaries))
        return [n for n in nodes if n in self.primaries or self._machine_of(n) not in used]

    def may_stand_in(self, fallback: bytes, primary: bytes, chosen: Mapping[bytes, bytes]) -> bool:
        """Return whether ``fallback`` counts in the place of ``primary``.

        ``chosen`` maps the fallbacks that the request already uses to their primaries.
        """
        if self.sisters_stand_in:
            return True
        machine = self._machine_of(fallback)
        if machine in map(self._machine_of, self.primaries):
            return machine == self._machine_of(primary)
        return all(chosen[node] == primary for node in chosen if self._machine_of(node) == machine)

    def next_stand_in(
        self, fallbacks: Iterable[bytes], primary: bytes, chosen: Mapping[bytes, bytes]
    ) -> bytes | None:
        """Return the first of ``fallbacks`` that is not yet ``chosen``, and `may_stand_in`."""
        for node in fallbacks:
            if node not in chosen and self.may_stand_in(node, primary, chosen):
                return node
        return None

    def _machine_of(self, node: bytes) -> str | bytes:
        return self.machines.get(node, node)
