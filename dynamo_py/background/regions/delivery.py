"""Asks the nodes of one region whether their data has reached another region."""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.peer.regions import GetDelivered

REPLY_S = 2.0
"""Timeout for each node's reply."""


async def why_undelivered(
    peers: PeerAsking,
    view: ClusterView,
    source: str,
    target: str,
    *,
    until_s: float,
    needs_all: bool = False,
    on_left: Callable[[int], object] = lambda partitions: None,
) -> str:
    """Return "" if ``target`` has the records that ``source`` had at ``until_s``, or else why not.

    The nodes compare the remaining partitions in the background, so call this repeatedly with the
    same ``until_s``, which is a time on trio's clock. A partition is delivered if all its live
    primaries in ``source`` say so, and they are a majority. With ``needs_all``, none may be down.
    ``on_left`` receives the number of undelivered partitions.
    """
    placement, nodes = view.placement_in(source), view.nodes_in(source)
    asked = GetDelivered(target, int((trio.current_time() - until_s) * 1000))
    delivered: dict[bytes, Collection[int]] = {}
    damaged: list[str] = []

    async def ask_node(node: bytes) -> None:
        try:
            reply = await ask(peers, view, node, asked, wait_s=REPLY_S)
        except DynamoError as error:
            if isinstance(error, Damaged):
                damaged.append(f"{view.name_of(node)}: {error.message}")
        else:
            # A reply counts only if the node has the same placement as this node.
            is_current = reply.placement == placement.whole_digest
            delivered[node] = set(reply.partitions) if is_current else ()

    await for_each([node for node in nodes if node in view.up], ask_node, at_once=len(nodes))
    undelivered = 0
    for partition, preference_list in enumerate(placement.preference_lists):
        primaries = preference_list.primaries
        needed = [node for node in primaries if needs_all or node in view.up]
        is_delivered = all(partition in delivered.get(node, ()) for node in needed)
        if not is_delivered or len(needed) < majority(len(primaries)):
            undelivered += 1
    on_left(undelivered)
    if not undelivered:
        return ""
    # Damage explains the most. `min` picks the same node regardless of the order of the replies.
    if damaged:
        return min(damaged)
    silent = ", ".join(sorted(seen.name for node, seen in nodes.items() if node not in delivered))
    note = f" (no answer from {silent})" if silent else ""
    return (
        f"{undelivered} of {placement.partitions} partitions of {view.regions[source].name} are not"
        f" confirmed in {view.regions[target].name} yet{note}"
    )
