"""Checks whether a node responds, and whether its cluster would accept a quorum write.

`ask_status` queries a node like any other client. The other functions are pure. Each returns the
reason why a node or cluster is not ready, or None if it is ready.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from dynamo_py.client.arguments import ConnectOptions, options_from
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.cluster import Status

ASK_S = 2.0
NO_ANSWER = "it does not answer yet"


async def ask_status(address: str, access: ConnectOptions | None = None) -> Status | None:
    """Return the cluster's status as seen by one node, or None if the node does not respond.

    ``access`` holds the credential and TLS settings for a secure cluster.
    """
    options = access or options_from({})
    with trio.move_on_after(ASK_S):
        try:
            # region="" accepts a node of any region, even if DYN_REGION is set.
            async with connect(address, region="", **options) as store:
                return await store.admin.status(timeout=ASK_S)
        except DynamoError:
            return None
    return None


def why_not_answering(status: Status | None, node_id: str | None) -> str | None:
    """Return the reason why the node is not responding at its address, or None if it is.

    A node of another cluster may be using the port, so the status must list ``node_id``.
    """
    if status is None:
        return NO_ANSWER
    if node_id not in {node.id for node in status.nodes}:
        return "a node of another cluster answers at its port"
    return None


def why_not_serving(status: Status | None, node_id: str | None) -> str | None:
    """Return why the node that reported ``status`` is not serving key requests yet, or None."""
    reason = why_not_answering(status, node_id)
    if status is None or reason is not None:
        return reason
    node = next(each for each in status.nodes if each.id == node_id)
    return "it has to hear from a majority of the nodes first" if node.starting else None


def why_not_joined(status: Status | None, node_id: str | None, *, is_staged: bool) -> str | None:
    """Return why the node that reported ``status`` has not joined yet, or None if it has.

    With ``is_staged``, it is enough that the node is waiting to join.
    """
    reason = why_not_answering(status, node_id)
    if status is None or reason is not None:
        return reason
    node = next(each for each in status.nodes if each.id == node_id)
    wanted = ("joining", "member") if is_staged else ("member",)
    if node.membership not in wanted or node.state != "up":
        return f"it is {node.membership} and {node.state}"
    return None


def why_not_ready(status: Status | None, ids: Mapping[str, str | None]) -> str | None:
    """Return why the nodes would not accept a quorum write yet, or None if they would.

    ``status`` comes from one of the nodes. ``ids`` maps each node's name to its id, or to None if
    the node has no id yet.
    """
    if status is None:
        return NO_ANSWER
    nodes_by_id = {node.id: node for node in status.nodes}
    # A member normally has to own a token (a part of the ring) to be ready. But there is one token
    # per partition, so with more nodes than partitions, some nodes never get one.
    owners = sum(node.tokens > 0 for node in status.nodes)
    is_every_token_needed = status.partitions > 0 and owners == status.partitions
    for name, node_id in ids.items():
        node = None if node_id is None else nodes_by_id.get(node_id)
        if node is None:
            return f"it does not know {name} yet"
        if node.state != "up":
            return f"{name} is {node.membership} and {node.state}"
        if node.membership != "member":
            continue  # Ignore joining and leaving nodes, because other nodes hold the keys.
        # A node with the weight 0 is meant to own nothing.
        if node.weight and not node.tokens and not is_every_token_needed:
            return f"{name} owns no token yet"
        if node.incomplete:
            return f"{name} is still copying partitions"
    return None if status.converged else "the nodes do not agree yet"
