"""Whether a node answers, and whether its cluster would accept a quorum put.

`ask_status` asks a node as any client would. The other functions are pure: each returns why a node
or a cluster is not ready, as a sentence, or None.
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
    """The cluster's status according to one node; None if the node does not answer.

    ``access`` has the credential and the TLS settings for a secure cluster.
    """
    options = access or options_from({})
    with trio.move_on_after(ASK_S):
        try:
            async with connect(address, **options) as store:
                return await store.admin.status(timeout=ASK_S)
        except DynamoError:
            return None
    return None


def why_not_answering(status: Status | None, node_id: str | None) -> str | None:
    """Why the node of this id does not answer at its address.

    Another program may have its port. So the node that answered there must know a member of this
    id.
    """
    if status is None:
        return NO_ANSWER
    if node_id not in {node.id for node in status.nodes}:
        return "a node of another cluster answers at its port"
    return None


def why_not_serving(status: Status | None, node_id: str | None) -> str | None:
    """Why the node, which gave this status itself, does not serve requests for keys."""
    reason = why_not_answering(status, node_id)
    if status is None or reason is not None:
        return reason
    node = next(each for each in status.nodes if each.id == node_id)
    return "it has to hear from a majority of the nodes first" if node.starting else None


def why_not_let_in(status: Status | None, node_id: str | None, *, is_staged: bool) -> str | None:
    """Why the node, which gave this status itself, is not a member; staged: is not waiting yet."""
    reason = why_not_answering(status, node_id)
    if status is None or reason is not None:
        return reason
    node = next(each for each in status.nodes if each.id == node_id)
    wanted = ("joining", "member") if is_staged else ("member",)
    if node.membership not in wanted or node.state != "up":
        return f"it is {node.membership} and {node.state}"
    return None


def why_not_ready(status: Status | None, ids: Mapping[str, str | None]) -> str | None:
    """Why these nodes would not accept a quorum put, according to the status of one of them.

    ``ids`` maps names to ids; None stands for a node that has no id yet.
    """
    if status is None:
        return NO_ANSWER
    seen = {node.id: node for node in status.nodes}
    # With more nodes than partitions, some nodes never get a token.
    is_every_token_needed = 0 < status.partitions == sum(n.tokens > 0 for n in status.nodes)
    for name, node_id in ids.items():
        node = None if node_id is None else seen.get(node_id)
        if node is None:
            return f"it does not know {name} yet"
        if node.state != "up":
            return f"{name} is {node.membership} and {node.state}"
        if node.membership != "member":
            continue  # A node that joins or leaves does not count: others hold the keys.
        if node.weight and not node.tokens and not is_every_token_needed:
            return f"{name} owns no token yet"
        if node.incomplete:
            return f"{name} is still copying partitions"
    return None if status.converged else "the nodes do not agree yet"
