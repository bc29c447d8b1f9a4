"""Strong buckets: each write asks for what a majority can decide, and a refusal shows what is."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import DELETE
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.config import STRONG_VALUE_BYTES_MAX
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
)
from dynamo_py.wire.client import values as wire

KEY = b"strong/seats\x0012A"


@pytest.fixture
def store(memory) -> Store:
    return Store(memory)


@pytest.fixture
def seats(store) -> Bucket:
    return store.bucket("strong/seats", codec="json")


def puts(memory) -> list[wire.Put]:
    return [message for message in memory.asked if isinstance(message, wire.Put)]


def test_a_name_that_only_looks_strong_is_warned_of(store):
    with pytest.warns(UserWarning, match="write strong/sorted/"):
        store.bucket("sorted/strong/seats")


async def test_a_put_replaces_only_what_it_has_seen(seats):
    seen = await seats.get("12A")
    await seats.put("12A", "alice", context=seen)
    with pytest.raises(ConditionFailed, match="has been written since") as caught:
        await seats.put("12A", "bob", context=seen)
    found = caught.value.found
    assert (found.key, found.one()) == ("12A", "alice")
    await seats.put("12A", "bob", context=found)
    assert (await seats.get("12A")).one() == "bob"


@pytest.mark.parametrize("options", [{}, {"if_absent": True}])
async def test_a_put_without_a_context_finds_the_key_empty(seats, options):
    await seats.put("12A", "alice", **options)
    with pytest.raises(ConditionFailed, match="already has a value") as caught:
        await seats.put("12A", "bob", **options)
    assert caught.value.found.one() == "alice"
    await seats.delete("12A")
    await seats.put("12A", "bob", **options)
    assert (await seats.get("12A")).one() == "bob"


async def test_a_put_if_absent_replaces_nothing_that_its_context_covers(seats):
    done = await seats.put("12A", "alice")
    with pytest.raises(ConditionFailed):
        await seats.put("12A", "bob", context=done, if_absent=True)


async def test_overwrite_and_delete_take_whatever_is_there_without_a_get(seats, memory):
    await seats.put("12A", "alice")
    await seats.overwrite("12A", "bob")
    await seats.delete("12A")
    await seats.overwrite_many({"12A": "carol", "12B": "dave"})
    assert {key: found.one() for key, found in (await seats.get_many(["12A", "12B"])).items()} == {
        "12A": "carol",
        "12B": "dave",
    }
    await seats.delete_many(["12A", "12B"])
    first, *others = puts(memory)
    assert [type(each) for each in memory.asked].count(wire.Get) == 2
    assert (first.if_unchanged, first.replaces_all) == (True, False)
    assert {(each.if_unchanged, each.replaces_all) for each in others} == {(False, True)}


async def test_a_delete_with_a_context_refuses_what_came_since(seats):
    seen = await seats.put("12A", "alice")
    await seats.overwrite("12A", "bob")
    with pytest.raises(ConditionFailed):
        await seats.delete("12A", context=seen)


async def test_a_change_is_made_again_from_what_refused_it(seats, memory, autojump_clock):
    others = iter(range(100, 103))

    def write_in_between(message) -> None:
        number = next(others, None) if isinstance(message, wire.Put) else None
        if number is not None:
            memory.overwrite_strong(KEY, b"%d" % number)

    memory.before = write_in_between
    began = trio.current_time()
    await seats.update("12A", lambda left: (left or 0) - 1)
    assert (await seats.get("12A")).one() == 101
    asked = [type(each) for each in memory.asked]
    assert asked == [wire.Get, wire.Put, wire.Put, *2 * [wire.Get, wire.Put], wire.Get]
    assert trio.current_time() > began, "it backs off from the second conflict on"


async def test_many_clients_change_one_key_and_every_change_counts(memory, autojump_clock):
    async def change(amount: int) -> None:
        bucket = Store(memory).bucket("strong/seats", codec="json")
        for _ in range(20):
            await bucket.update("left", lambda left: (left or 0) + amount, timeout=1)

    async with trio.open_nursery() as nursery:
        for amount in (1, 10, 100):
            nursery.start_soon(change, amount)
    seats = Store(memory).bucket("strong/seats", codec="json")
    assert (await seats.get("left")).one() == 2220


async def test_a_change_gives_up_at_its_timeout_where_others_always_win(
    seats, memory, autojump_clock
):
    def always_win(message) -> None:
        if isinstance(message, wire.Put):
            memory.overwrite_strong(KEY, b"1")
            trio.lowlevel.current_clock().jump(0.1)

    memory.before = always_win
    with pytest.raises(DeadlineExceeded) as caught:
        await seats.update("12A", lambda _: 5, timeout=1)
    assert caught.value.outcome == "not_applied"


async def test_a_refusal_by_an_older_node_leaves_an_earlier_attempt_unknown(seats, memory):
    """That attempt may still arrive, and find the condition true."""
    seen = await seats.put("12A", "alice")

    def refuse_a_second_attempt(message) -> None:
        memory.overwrite_strong(KEY, b"1")
        try:
            memory._put_strong(message)
        except ConditionFailed as error:
            error.outcome = "unknown"  # As after a first one without an answer.
            raise

    memory.before = refuse_a_second_attempt
    with pytest.raises(ConditionFailed) as caught:
        await seats.put("12A", "bob", context=seen)
    assert caught.value.outcome == "unknown"


async def test_a_change_may_delete_the_key(seats):
    await seats.put("12A", "alice")
    await seats.update("12A", lambda _: DELETE)
    assert not await seats.get("12A")
    assert not (await seats.update("12A", lambda _: DELETE)).acked


async def test_a_refusal_that_the_codec_cannot_read_is_a_refusal(store, seats):
    await store.bucket("strong/seats").put("12A", b"\xff")
    with pytest.raises(ConditionFailed) as caught:
        await seats.put("12A", "bob")
    assert caught.value.found is None


async def test_an_ordinary_bucket_says_nothing_of_what_there_is(store, memory):
    def refuse(message) -> None:
        raise ConditionFailed("written since")

    memory.before = refuse
    with pytest.raises(ConditionFailed) as caught:
        await store.bucket("seats").put("12A", b"alice")
    assert caught.value.found is None


BAD_CALLS = {
    "w: a majority decides": lambda seats: seats.put("12A", 1, w=2),
    "dw: a majority decides": lambda seats: seats.put("12A", 1, dw="all"),
    "pw: a majority decides": lambda seats: seats.delete("12A", pw=1),
    "leave r out; get": lambda seats: seats.get("12A", r=2),
    "pr: a majority decides": lambda seats: seats.get("12A", pr=1),
    "no siblings to merge": lambda seats: seats.update("12A", abs, "union"),
    f"at most {STRONG_VALUE_BYTES_MAX} bytes": (
        lambda seats: seats.overwrite("12A", "a" * STRONG_VALUE_BYTES_MAX)
    ),
}


@pytest.mark.parametrize("message", BAD_CALLS)
async def test_what_a_strong_bucket_cannot_do_is_refused_at_once(seats, memory, message):
    with pytest.raises(InvalidRequest, match=message):
        await BAD_CALLS[message](seats)
    assert not memory.asked


async def test_a_single_copy_may_be_read(seats, memory):
    await seats.get("12A", r=1)
    await seats.get("12A", node="n1")
    assert [(get.quorum.answers, get.only) for get in memory.asked] == [(1, None), (0, "n1")]


async def test_resolvers_and_quorums_that_no_strong_bucket_has(store):
    with pytest.raises(InvalidRequest, match="leave the resolver out"):
        store.bucket("strong/seats", resolver="union")
    for properties in ({"w": 2}, {"r": 1}, {"resolver": "union"}):
        with pytest.raises(InvalidRequest, match="leave"):
            await store.admin.set_bucket("strong/seats", **properties)
