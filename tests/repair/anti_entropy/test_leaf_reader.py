"""The leaf reader lists the records that the asking node does not have, in bounded answers."""

from __future__ import annotations

from typing import Any

import pytest
import trio.testing

from builders import build_leaf_reader
from dynamo_py.background.repair.anti_entropy.leaf_reader import (
    PAGE_ROWS,
    PAGES_MAX,
    WAITING_MAX,
    LeafReader,
)
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import decode_context, decode_record
from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.storage.replica.trees.hash_tree import LEAVES, digest_of, leaf_of
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.anti_entropy import GetLeaves, Leaves
from single_steps import merge_one

P = 0
ALL = list(range(1024))
KEYS = [b"b\0%03d" % number for number in range(100)]


@pytest.fixture
def home(make_home, autojump_clock) -> Any:
    home = make_home([0, 1, 2, 3])
    for key in KEYS:
        merge_one(home.replica, P, key, home.record(1))
    return home


@pytest.fixture
def leaf_reader(home, nursery) -> LeafReader:
    found = build_leaf_reader(home.replica, Throttle())
    nursery.start_soon(found.run)
    return found


async def ask(leaf_reader: LeafReader, *, leaves=ALL, start=b"", end=None, known=()) -> Leaves:
    reply = AwaitedReply()
    leaf_reader.answer(GetLeaves(P, 0, list(leaves), start, end, list(known)), reply)
    answer = await reply.wait()
    assert isinstance(answer, Leaves)
    return answer


async def test_a_row_has_the_key_the_version_vector_and_the_digest(
    leaf_reader, home, autojump_clock
):
    found = await ask(leaf_reader, start=KEYS[0], end=KEYS[1])
    (row,) = found.rows
    assert (row.key, row.digest) == (KEYS[1], digest_of(KEYS[1], home.record(1)))
    assert decode_context(row.context).vector == decode_record(home.record(1)).vector
    assert found.reached is None


async def test_only_the_leaves_asked_for_are_listed(leaf_reader, autojump_clock):
    leaves = sorted({leaf_of(key) for key in KEYS[:3]})
    found = await ask(leaf_reader, leaves=leaves)
    assert {row.key for row in found.rows} == {k for k in KEYS if leaf_of(k) in leaves}


async def test_records_with_known_digests_are_left_out_and_unknown_digests_are_named(
    leaf_reader, home, autojump_clock
):
    known = [digest_of(KEYS[5], home.record(1)), 4711, digest_of(KEYS[6], home.record(1)), 4712]
    found = await ask(leaf_reader, known=known)
    assert {row.key for row in found.rows} == set(KEYS) - {KEYS[5], KEYS[6]}
    assert found.unknown == [1, 3]


@pytest.mark.slow
async def test_an_answer_is_bounded_in_its_rows_and_in_the_pages_read(
    leaf_reader, home, monkeypatch, autojump_clock
):
    monkeypatch.setattr("dynamo_py.background.repair.anti_entropy.leaf_reader.ROWS_MAX", 10)
    found = await ask(leaf_reader)
    assert ([row.key for row in found.rows], found.reached) == (KEYS[:10], KEYS[9])
    for number in range(PAGE_ROWS * PAGES_MAX):
        merge_one(home.replica, P, b"c\0%d" % number, home.record(1))
    found = await ask(leaf_reader, leaves=[LEAVES])  # There is no such leaf.
    assert found.rows == []
    assert found.reached is not None


async def test_an_urgent_request_waits_neither_for_other_requests_nor_for_the_throttle(
    home, nursery
):
    class Stopped(Throttle):
        async def permit(self) -> None:
            await trio.sleep_forever()

    found = build_leaf_reader(home.replica, Stopped())
    nursery.start_soon(found.run)
    replies: list[Message | DynamoError] = []
    found.answer(GetLeaves(P, 0, ALL, b"", None, []), replies.append)
    await trio.testing.wait_all_tasks_blocked()
    assert replies == []
    reply = AwaitedReply()
    found.answer(GetLeaves(P, 0, ALL, b"", None, [], urgent=True), reply)
    answer = await reply.wait()
    assert isinstance(answer, Leaves)
    assert [row.key for row in answer.rows] == KEYS
    assert replies == []


async def test_a_background_read_takes_a_permit_and_its_error_is_the_answer(home, nursery):
    throttle = Throttle()
    found = build_leaf_reader(home.replica, throttle)
    nursery.start_soon(found.run)
    replies: list[Message | DynamoError] = []
    refusal = Overloaded("no room")

    def refuse() -> Message:
        raise refusal

    found.answer_later(Done, replies.append)
    found.answer_later(refuse, replies.append)
    assert replies == []
    await trio.testing.wait_all_tasks_blocked()
    assert replies == [Done(), refusal]
    assert throttle.permits == 2


async def test_requests_are_refused_once_the_queue_is_full(leaf_reader, autojump_clock):
    replies: list[Message | DynamoError] = []
    for _ in range(WAITING_MAX):
        leaf_reader.answer(GetLeaves(P, 0, ALL, b"", None, []), replies.append)
    with pytest.raises(Overloaded):
        leaf_reader.answer(GetLeaves(P, 0, ALL, b"", None, []), replies.append)
    await trio.testing.wait_all_tasks_blocked()
    assert len(replies) == WAITING_MAX
