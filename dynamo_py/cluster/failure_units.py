"""Units of failure: how nodes count in a threshold that stands for independent failures.

The nodes of one machine share its disk, power supply, clock and network link, so they fail
together. Three machines with eight nodes each must therefore count like three nodes:

- A threshold such as "two copies" or "three sponsors" counts machines.
- In a majority, each machine has one vote, which its nodes share equally. Any two majorities then
  have a node in common, and not only a machine. With equal machines, the result is the same as
  counting nodes.

A region with fewer machines than replicas could never reach such thresholds, so it counts nodes,
and `ClusterView.placement_warnings` warns about it. docs/design/machines.md lists every count.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from math import lcm
from typing import Generic, TypeVar

VOTING_MACHINES_MIN = 3
"""Minimum number of machines that vote as machines. A majority of two machines would need both."""

Node = TypeVar("Node", bound=Hashable)


class FailureUnits(Generic[Node]):
    """The members of one region, grouped into the units that fail together.

    ``machines`` maps each member's id or name to its machine. A member with an empty machine name
    is alone on its machine. All methods ignore nodes that are not members.

    >>> units = FailureUnits({"a1": "a", "a2": "a", "a3": "a", "b1": "b", "c1": "c"}, replicas=3)
    >>> units.count(["a1", "a2"]), units.is_majority(["b1", "c1"])
    (1, True)
    """

    def __init__(self, machines: Mapping[Node, str], replicas: int) -> None:
        alone: dict[Node, Hashable] = {node: (node,) for node in machines}
        by_machine = {node: machine or alone[node] for node, machine in machines.items()}
        machine_count = len(set(by_machine.values()))
        self._units = by_machine if machine_count >= max(2, replicas) else alone
        self.total = len(set(self._units.values()))
        """Number of units in the region."""
        voters = self._units if machine_count >= VOTING_MACHINES_MIN else alone
        sizes = Counter(voters.values())
        whole_vote = lcm(*sizes.values())  # Makes every node's share an integer.
        self._votes = {node: whole_vote // sizes[voter] for node, voter in voters.items()}
        self._all_votes = whole_vote * len(sizes)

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

    def is_majority(self, nodes: Iterable[Node]) -> bool:
        """Return whether ``nodes`` have more than half of the region's votes."""
        return 2 * self._votes_of(nodes) > self._all_votes

    def is_at_least_half(self, nodes: Iterable[Node]) -> bool:
        """Return whether ``nodes`` have so many votes that the other members are no majority."""
        return 2 * self._votes_of(nodes) >= self._all_votes

    def _votes_of(self, nodes: Iterable[Node]) -> int:
        return sum(self._votes.get(node, 0) for node in set(nodes))
