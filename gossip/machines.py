"""Groups members into machines, whose members are not independent witnesses of a failure.

If a machine is overloaded or its link is bad, all its members miss the same acks. In plain
Lifeguard, they would confirm each other's suspicions, and quickly declare healthy members down.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from .members import Member

FEW_MAX = 24
"""Maximum number of machines at which a suspect's probers are looked up, which visits every member.
With more, the probers are on enough different machines anyway."""


class Machines:
    """The machine of each member. A member without an entry is alone on its machine."""

    def __init__(self, by_node: Mapping[bytes, str]) -> None:
        self._by_node = dict(by_node)
        self.are_few = 0 < len(set(by_node.values())) <= FEW_MAX
        """Whether the members that probe a suspect may be on too few machines to confirm it."""

    def of(self, node: bytes) -> str | bytes:
        """Return a value that is equal exactly for the members of one machine."""
        return self._by_node.get(node, node)

    def apart_from(self, nodes: Iterable[bytes], members: list[Member]) -> list[Member]:
        """Return the ``members`` that share no machine with any of ``nodes``."""
        excluded = set(map(self.of, nodes))
        return [each for each in members if self.of(each.node) not in excluded]
