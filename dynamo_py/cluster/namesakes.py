"""Members that have one name. Pure.

Each member lets nodes in by what it knows itself, so two members may let in two nodes of one name:
at the same moment, or on two sides of a network split. There are two cases.

- It is one node, which has lost its disk just after it had joined, and has joined again where its
  first joining was not known. Nobody would ever answer for its former id, so that is replaced.
- They are two nodes. Both work, and an operator names either by its id.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.cluster.members import REMOVED
from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.peer.membership import MemberEntry


def replacements(
    view: ClusterView, answering_at: Callable[[str], bytes | None]
) -> list[MemberEntry]:
    """The entries that replace each member that is down by a namesake that has its address now.

    ``answering_at`` returns the node to which there is a link at an address. Gossip would not do:
    it may lag so that two members each replace the one that the other keeps.
    """
    found = []
    for entries in view.members.namesakes():
        for entry in entries:
            there = answering_at(view.address_of(entry.node))
            others = {other.node for other in entries} - {entry.node}
            if there is not None and there in others and not view.is_up(entry.node):
                version = entry.version + 1
                found.append(
                    entry._replace(version=version, state=REMOVED, staged="", successor=there)
                )
    return found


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
