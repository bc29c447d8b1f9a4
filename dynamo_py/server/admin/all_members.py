"""Sends the same request to all members, and combines their replies into one report.

The timeout is short, because administrators are most likely to ask when some members are down.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import cast

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.wire.messages import DECLARED, Message, Request
from dynamo_py.wire.peer.membership import GetNodeFacts, NodeFacts

ANSWER_S = 1.0
"""How long to wait for each member's reply."""


async def ask_members[M: Message](
    peers: PeerAsking, view: ClusterView, nodes: Iterable[bytes], message: Request[M]
) -> dict[bytes, M]:
    """Send ``message`` to ``nodes`` concurrently, and return their replies by node id.

    Nodes that fail or do not reply in time are omitted.
    """
    found: dict[bytes, M] = {}

    async def ask_one(node: bytes) -> None:
        with suppress(DynamoError):
            found[node] = await ask(peers, view, node, message, wait_s=ANSWER_S)

    await fan_out(ask_one, sorted(nodes))  # Sort, because a set's order differs between processes.
    return found


async def stats_of_all(peers: PeerAsking, view: ClusterView) -> dict[bytes, NodeFacts | None]:
    """Return each member's stats by node id, with None for a member that is down or silent."""
    found = await ask_members(peers, view, view.up, GetNodeFacts())
    return {node: found.get(node) for node in view.nodes}


async def report_of_all[M: Message](peers: PeerAsking, view: ClusterView, asked: Request[M]) -> M:
    """Send ``asked`` to all members that are up, and merge their replies into one report.

    The report's ``silent`` field names the members that did not reply.
    """
    kind = cast(type[M], DECLARED[type(asked)].answer)
    found = await ask_members(peers, view, view.up, asked)
    return joined(kind, list(found.values()), silent_among(view, found))


def silent_among(view: ClusterView, found: Collection[bytes]) -> list[str]:
    """Return the sorted names of the members whose ids are not in ``found``."""
    return sorted(seen.name for seen in view.nodes.values() if seen.node not in found)


def joined[M: Message](kind: type[M], reports: Sequence[M], silent: list[str]) -> M:
    """Merge several reports into one, by summing numbers and by concatenating and sorting lists.

    Every such report has the field ``silent``, for the members that did not reply.
    """
    values = []
    for name in kind.__struct_fields__:
        found = [getattr(report, name) for report in reports]
        is_number = bool(found) and isinstance(found[0], int)
        values.append(sum(found) if is_number else sorted(chain.from_iterable(found)))
    values[kind.__struct_fields__.index("silent")] = silent
    return kind(*values)
