"""Asks all members the same, and makes one report of their answers.

Each gets only a short time to answer, because administrators ask most when some members are down.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import TypeVar, cast

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.wire.messages import DECLARED, Message, Request
from dynamo_py.wire.peer.membership import GetNodeFacts, NodeFacts

ANSWER_S = 1.0
"""How long each member may take to answer."""

M = TypeVar("M", bound=Message)


async def ask_members(
    peers: PeerAsking, view: ClusterView, nodes: Iterable[bytes], message: Request[M]
) -> dict[bytes, M]:
    """The answers of ``nodes``, by node id, without those that give none."""
    found: dict[bytes, M] = {}

    async def ask_one(node: bytes) -> None:
        with suppress(DynamoError):
            found[node] = await ask(peers, view, node, message, wait_s=ANSWER_S)

    async with trio.open_nursery() as nursery:
        for node in sorted(nodes):  # A set has another order in each process.
            nursery.start_soon(ask_one, node)
    return found


async def stats_of_all(peers: PeerAsking, view: ClusterView) -> dict[bytes, NodeFacts | None]:
    """The stats of each member; None for one that is down or did not answer."""
    found = await ask_members(peers, view, view.up, GetNodeFacts())
    return {node: found.get(node) for node in view.nodes}


async def report_of_all(peers: PeerAsking, view: ClusterView, asked: Request[M]) -> M:
    """What all members answer to ``asked``, as one; ``silent`` names those that do not."""
    kind = cast(type[M], DECLARED[type(asked)].answer)
    found = await ask_members(peers, view, view.up, asked)
    return joined(kind, list(found.values()), silent_among(view, found))


def silent_among(view: ClusterView, found: Collection[bytes]) -> list[str]:
    """The names of the members of which nothing was ``found``."""
    return sorted(seen.name for seen in view.nodes.values() if seen.node not in found)


def joined(kind: type[M], reports: Sequence[M], silent: list[str]) -> M:
    """One report of several: their lists joined and sorted, their numbers added up."""
    values = []
    for name in kind.__struct_fields__:
        found = [getattr(report, name) for report in reports]
        is_number = bool(found) and isinstance(found[0], int)
        values.append(sum(found) if is_number else sorted(chain.from_iterable(found)))
    return kind(*values[:-1], silent)
