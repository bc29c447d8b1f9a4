"""Finds the equal partitions among thousands, without sending a Merkle tree root for each.

The partitions are compared in *blocks*, with one hash per block. Only the blocks that differ need
`GetRoots`, so an idle pair of nodes spends one request on 1,024 partitions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from dynamo_py.cluster.view import Placement
from dynamo_py.errors import InvalidRequest
from dynamo_py.storage.replica.trees.hash_tree import digest_of, packed
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.peer.anti_entropy import (
    BLOCK_PARTITIONS,
    SUMMED_PARTITIONS_MAX,
    GetRootSums,
    RootSums,
)

BUILD_PAUSES_S = (0.02, 0.05, 0.1)
"""Pauses before asking again about unbuilt trees. They start over whenever a block is finished."""


async def equal_partitions(
    partitions: Sequence[int],
    placement: Placement,
    trees: Trees,
    ask: Callable[[GetRootSums], Awaitable[RootSums]],
) -> list[int]:
    """Return the partitions in the blocks that are equal on the peer, which has ``placement``.

    A block has no hash while one of its Merkle trees is being built. Such blocks are asked for
    again, until a few attempts in a row have made no progress.
    """
    equal: list[int] = []
    for batch in _split(partitions, SUMMED_PARTITIONS_MAX):
        waiting = batch
        attempts = 0
        while waiting:
            theirs = await ask(GetRootSums(_as_runs(waiting), _placement_sum(placement, waiting)))
            unbuilt: list[int] = []
            # The reply has no hashes at all if the peer has a different placement.
            for block, their_sum in zip(_split(waiting), theirs.sums, strict=False):
                own_sum = trees.sum_of(block)
                if own_sum is None or their_sum is None:
                    unbuilt += block
                elif own_sum == their_sum:
                    equal += block
            has_progressed = len(unbuilt) < len(waiting)
            # After progress, the pauses start again with the shortest.
            attempts = 1 if has_progressed else attempts + 1
            if not unbuilt or attempts > len(BUILD_PAUSES_S):
                break
            waiting = unbuilt
            await trio.sleep(BUILD_PAUSES_S[attempts - 1])
    return equal


def answer_root_sums(asked: GetRootSums, placement: Placement, trees: Trees) -> RootSums:
    """Return the peer's side of `equal_partitions`. Raises `InvalidRequest`."""
    if sum(count for _, count in asked.runs) > SUMMED_PARTITIONS_MAX:
        raise InvalidRequest(f"at most {SUMMED_PARTITIONS_MAX} partitions can be summed at once")
    partitions = [each for first, count in asked.runs for each in range(first, first + count)]
    if (last := max(partitions, default=0)) >= placement.partitions:
        raise InvalidRequest(f"there is no partition {last}")
    if asked.placement_sum != _placement_sum(placement, partitions):
        # An empty reply tells the sender that the placements differ.
        return RootSums([])
    return RootSums([trees.sum_of(block) for block in _split(partitions)])


def _split(partitions: Sequence[int], size: int = BLOCK_PARTITIONS) -> list[list[int]]:
    return [list(partitions[first : first + size]) for first in range(0, len(partitions), size)]


def _placement_sum(placement: Placement, partitions: Sequence[int]) -> int:
    return digest_of(b"", packed(map(placement.digest, partitions)))


def _as_runs(partitions: Sequence[int]) -> list[tuple[int, int]]:
    """Return the first partition and the length of each run of consecutive partitions."""
    # A run starts at each index whose partition does not directly follow the previous one.
    starts = [at for at, each in enumerate(partitions) if at == 0 or each != partitions[at - 1] + 1]
    ends = [*starts[1:], len(partitions)]
    return [(partitions[start], end - start) for start, end in zip(starts, ends, strict=True)]
