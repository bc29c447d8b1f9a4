"""Handles members that have the same name. No I/O.

Each member admits new nodes based only on its own state. Two members can therefore admit two nodes
with the same name, either concurrently or on different sides of a network split. There are two
cases:

- Both entries are the same node. It lost its disk just after it joined, and then joined again
  through a member that had not heard of the first join. Its old id would never respond again, so
  the new id replaces it automatically.
- The entries are two different nodes. Both keep working, and operators refer to them by id.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

from dynamo_py.cluster.view import ClusterView


def successors(
    view: ClusterView, answering_at: Callable[[str], bytes | None]
) -> dict[bytes, bytes]:
    """Map each member that is down to the member of the same name that now has its address, if any.

    ``answering_at`` returns the id of the node that this node is connected to at an address. Gossip
    is not used for this, because it can lag. Two members could then make opposite decisions about
    which id replaces the other.
    """
    return {
        former.node: other.node
        for entries in view.members.duplicate_names()
        for former, other in permutations(entries, 2)
        if former.region == other.region
        and not view.is_up(former.node)
        and answering_at(view.address_of(former.node)) == other.node
    }


def duplicate_name_waits(view: ClusterView) -> list[str]:
    """Return a line for the cluster status about each name that several members share."""
    lines = []
    for entries in view.members.duplicate_names():
        nodes = (view.nodes[entry.node] for entry in entries)
        described = " and ".join(
            f"{node.node.hex()} ({node.state} at {node.peer_address or 'no known address'})"
            for node in nodes
        )
        lines.append(
            f"{entries[0].name} is the name of {described}: `dyn-cli cluster leave ID`, or"
            " `remove ID` for one that is lost"
        )
    return lines
