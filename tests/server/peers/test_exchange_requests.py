"""Answers to nodes that compare copies are bounded, and need the same placement."""

from __future__ import annotations

import pytest
import trio.testing

from dynamo_py.errors import InvalidRequest
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.server.peers.exchange_requests import RECORDS_MAX
from dynamo_py.storage.replica.trees.hash_tree import EMPTY_HASH
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRecords,
    GetRoots,
    GetTree,
    PartitionPlacement,
    Records,
    Roots,
    TreeHashes,
)
from dynamo_py.wire.peer.replicas import GetPage, OtherPlacement
from replica_pair import PARTITION, ReplicaPair

OTHER_PLACEMENT = 4711


@pytest.fixture
async def pair(nursery, autojump_clock) -> ReplicaPair:
    pair = ReplicaPair()
    await nursery.start(pair.run)
    return pair


@pytest.fixture
def side(pair):
    return pair.sides[0]


@pytest.fixture
def placement_digest(side) -> int:
    return side.view.placement.digest(PARTITION)


async def ask(side, message):
    reply = AwaitedReply()
    side.requests.answer(message, reply)
    return await reply.wait()


async def test_a_root_is_answered_for_a_built_tree_and_the_current_placement(
    side, placement_digest, autojump_clock
):
    asked = GetRoots(
        [
            PartitionPlacement(PARTITION, placement_digest),
            PartitionPlacement(PARTITION, OTHER_PLACEMENT),
        ]
    )
    side.write(b"b\0k", b"v", b"w" * 16)
    assert await ask(side, asked) == Roots([None, None], [])
    tree = await side.tree_builder.wait_built(PARTITION)
    assert await ask(side, asked) == Roots([tree.root(), None], [])


async def test_the_root_of_an_empty_partition_is_known_at_once(side, placement_digest):
    asked = GetRoots([PartitionPlacement(PARTITION, placement_digest)])
    assert await ask(side, asked) == Roots([EMPTY_HASH], [])


async def test_hashes_below_several_nodes_come_in_the_order_asked(
    side, placement_digest, autojump_clock
):
    assert await ask(side, GetTree(PARTITION, placement_digest, 0, [0])) == TreeHashes([])
    side.write(b"b\0k", b"v", b"w" * 16)
    tree = await side.tree_builder.wait_built(PARTITION)
    assert await ask(side, GetTree(PARTITION, placement_digest, 0, [0])) == TreeHashes(
        tree.children(0, 0)
    )
    found = await ask(side, GetTree(PARTITION, placement_digest, 1, [7, 3]))
    assert found.hashes == tree.children(1, 7) + tree.children(1, 3)


@pytest.mark.parametrize(("level", "indices"), [(2, [0]), (0, [1]), (1, [32]), (1, [0] * 33)])
async def test_a_request_for_nodes_outside_the_tree_is_refused(
    side, placement_digest, level, indices, autojump_clock
):
    with pytest.raises(InvalidRequest):
        await ask(side, GetTree(PARTITION, placement_digest, level, indices))


async def test_a_request_for_an_unknown_partition_is_refused(side, autojump_clock):
    with pytest.raises(InvalidRequest):
        await ask(side, GetRoots([PartitionPlacement(99, 1)]))


async def test_a_page_for_a_new_copy_is_read_in_the_background(
    side, placement_digest, autojump_clock
):
    side.write(b"b\0k", b"v", b"w" * 16)
    replies = []
    side.requests.answer(
        GetPage(PARTITION, placement_digest, b"", b"", 10, False, True), replies.append
    )
    assert replies == []
    await trio.testing.wait_all_tasks_blocked()
    (page,) = replies
    assert [key for key, _ in page.rows] == [b"b\0k"]
    other = await ask(side, GetPage(PARTITION, OTHER_PLACEMENT, b"", b"", 10, False, True))
    assert isinstance(other, OtherPlacement)


async def test_an_answer_with_records_is_bounded_in_keys_and_bytes(
    side, placement_digest, autojump_clock
):
    keys = [b"b\0%03d" % number for number in range(RECORDS_MAX + 5)]
    for key in keys[1:]:
        side.write(key, b"v", key.rjust(16))
    found = await ask(side, GetRecords(PARTITION, placement_digest, keys))
    assert isinstance(found, Records)
    assert (found.answered, [key for key, _ in found.rows]) == (RECORDS_MAX, keys[1:RECORDS_MAX])
    for key in keys[:3]:
        side.write(key, bytes(200_000), key.rjust(15) + b"2")
    found = await ask(side, GetRecords(PARTITION, placement_digest, keys))
    assert found.answered == 2


@pytest.mark.parametrize(
    "message",
    [
        GetTree(PARTITION, OTHER_PLACEMENT, 0, [0]),
        GetLeaves(PARTITION, OTHER_PLACEMENT, [1], b"", None, []),
        GetRecords(PARTITION, OTHER_PLACEMENT, [b"k"]),
    ],
)
async def test_a_request_with_another_placement_gets_the_table_entries(
    side, message, autojump_clock
):
    assert isinstance(await ask(side, message), OtherPlacement)
    await trio.testing.wait_all_tasks_blocked()
