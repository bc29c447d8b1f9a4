"""Finds the partitions that need an exchange, by comparing Merkle tree roots with one peer."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.repair.anti_entropy.root_sums import equal_partitions
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.levels import LEVEL_WITH_MANY_PARTITIONS
from dynamo_py.wire.peer.anti_entropy import GetRoots, GetRootSums, PartitionPlacement, RootSums

ROOTS_MAX = 64
"""Maximum number of partitions in one `GetRoots`, which takes the peer at most a millisecond."""
ROOTS_PAUSES_S = (0.02, 0.05, 0.1)
"""Pauses between repeated requests for the roots of Merkle trees that are not built yet."""


class RootComparison(msgspec.Struct):
    """Partitions, grouped by the result of comparing two nodes' Merkle tree roots."""

    equal: list[int] = msgspec.field(default_factory=list)
    differing: list[int] = msgspec.field(default_factory=list)
    bootstrapping: list[int] = msgspec.field(default_factory=list)
    """Partitions whose roots differ and whose replica on the peer is still bootstrapping."""


async def compare_roots(
    context: BackgroundContext, trees: Trees, peer: bytes, partitions: Sequence[int]
) -> RootComparison:
    """Compare the Merkle tree roots of ``partitions`` on this node and on ``peer``.

    If either tree of a partition is not built yet, the request is retried a few times. If a root is
    still unknown after that, the partition counts as differing. Raises `NodeUnavailable` if the
    peer does not answer or the ring is changing.
    """
    found = RootComparison(equal=await _in_equal_blocks(context, trees, peer, partitions))
    equal = set(found.equal)
    unknown = [partition for partition in partitions if partition not in equal]
    for pause_s in (0.0, *ROOTS_PAUSES_S):
        await trio.sleep(pause_s)
        batches = [unknown[at : at + ROOTS_MAX] for at in range(0, len(unknown), ROOTS_MAX)]
        unknown = []
        for batch in batches:
            unknown += await _ask_roots(context, trees, peer, batch, found)
        if not unknown:
            break
    found.differing += unknown
    return found


async def _in_equal_blocks(
    context: BackgroundContext, trees: Trees, peer: bytes, partitions: Sequence[int]
) -> list[int]:
    """Return the partitions that are found equal without comparing each of their roots.

    This compares one hash per block of partitions. It is skipped if one request can carry all
    roots, or if the peer's release may not support it.
    """
    view = context.view()
    seen = view.nodes.get(peer)
    has_root_sums = seen is not None and seen.is_known_to_support(LEVEL_WITH_MANY_PARTITIONS)
    if len(partitions) <= ROOTS_MAX or not has_root_sums:
        return []

    async def ask_sums(asked: GetRootSums) -> RootSums:
        await context.throttle.permit()
        return await ask(context.peers, context.view(), peer, asked)

    return await equal_partitions(partitions, view.placement_of(peer), trees, ask_sums)


async def _ask_roots(
    context: BackgroundContext,
    trees: Trees,
    peer: bytes,
    partitions: Sequence[int],
    found: RootComparison,
) -> list[int]:
    """Add each partition to ``found``. Return the partitions for which a root is unknown."""
    view = context.view()
    await context.throttle.permit()
    digest = view.placement_of(peer).digest
    asked = GetRoots([PartitionPlacement(p, digest(p)) for p in partitions])
    roots = await ask(context.peers, view, peer, asked)
    trees.build_empty(partitions)
    unknown = []
    for index, (partition, theirs) in enumerate(zip(partitions, roots.roots, strict=False)):
        tree = trees.tree(partition)
        if tree is not None and theirs == tree.root():
            found.equal.append(partition)
        elif index in roots.bootstrapping:
            found.bootstrapping.append(partition)
        elif tree is None or theirs is None:
            unknown.append(partition)
        else:
            found.differing.append(partition)
    return unknown
