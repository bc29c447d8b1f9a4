"""Finds the partitions that no other region can refill, because its primaries are too old too."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.peer.membership import AskProgress, Progress

ASK_S = 2.0
"""Timeout for a primary's reply."""
WAIT_S = 5.0
"""Maximum wait for primaries that are silent or undecided, so that an isolated region can start."""
RETRY_S = 0.2
ASKED_MAX = 32
"""Maximum number of primaries that are asked concurrently."""


class RemoteLosses(NamedTuple):
    """The partitions for which only primaries that were too old have answered."""

    partitions: list[int]
    is_certain: bool
    """Whether all their remote primaries have answered."""


async def lost_in_other_regions(
    peers: PeerAsking, view: Callable[[], ClusterView], partitions: Collection[int]
) -> RemoteLosses:
    """Ask the primaries of ``partitions`` in all other regions whether they were too old.

    A partition does not count as lost if none of them answers. If they start later and are too old,
    they get this node's answer, and keep the partition themselves.
    """
    replies: dict[bytes, Progress] = {}
    remote = view().remote.values()
    primaries = {
        at: {node for each in remote for node in each.preference_list(at).primaries}
        for at in partitions
    }

    async def ask_primary(node: bytes) -> None:
        with suppress(DynamoError):
            reply = await ask(peers, view(), node, AskProgress(view().me), wait_s=ASK_S)
            if reply.was_too_old or not reply.is_starting:
                replies[node] = reply

    def may_be_lost(partition: int) -> bool:
        known = (replies[node] for node in primaries[partition] if node in replies)
        return all(each.was_too_old and partition not in each.in_sync for each in known)

    def awaited() -> list[bytes]:
        nodes = {node for at in filter(may_be_lost, primaries) for node in primaries[at]}
        return sorted(nodes - replies.keys())

    with trio.move_on_after(WAIT_S):
        while nodes := awaited():
            await for_each(nodes, ask_primary, at_once=ASKED_MAX)
            await trio.sleep(RETRY_S)
    lost = [at for at in filter(may_be_lost, primaries) if primaries[at] & replies.keys()]
    return RemoteLosses(lost, all(primaries[at] <= replies.keys() for at in lost))
