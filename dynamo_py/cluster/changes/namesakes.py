"""Members that have one name. Pure.

Each member lets nodes in by what it knows itself, so two members may let in two nodes of one name:
at the same moment, or on two sides of a network split. There are two cases.

- It is one node, which has lost its disk just after it had joined, and has joined again where its
  first joining was not known. Nobody would ever answer for its former id, so that is replaced.
- They are two nodes. Both work, and an operator names either by its id.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

from dynamo_py.cluster.view import ClusterView


def successors(
    view: ClusterView, answering_at: Callable[[str], bytes | None]
) -> dict[bytes, bytes]:
    """For each member that is down, the namesake that has its address now, if there is one.

    ``answering_at`` returns the node to which there is a link at an address. Gossip would not do:
    it may lag so that two members each replace the one that the other keeps.
    """
    return {
        former.node: other.node
        for entries in view.members.namesakes()
        for former, other in permutations(entries, 2)
        if not view.is_up(former.node) and answering_at(view.address_of(former.node)) == other.node
    }


def namesake_waits(view: ClusterView) -> list[str]:
    """A line of the cluster's status for each name that several members have."""
    lines = []
    for entries in view.members.namesakes():
        nodes = (view.nodes[entry.node] for entry in entries)
        each = " and ".join(
            f"{seen.node.hex()} ({seen.state} at {seen.peer_address or 'no known address'})"
            for seen in nodes
        )
        lines.append(
            f"{entries[0].name} is the name of {each}: `dyn-cli cluster leave ID`, or `remove ID`"
            " for one that is lost"
        )
    return lines
