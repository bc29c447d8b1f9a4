"""Buckets: each call's message, and the calls that are made of several."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
import trio.testing

from dynamo_py import DELETE, resolve
from dynamo_py.causality import EMPTY, encode_context
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.scans import scanning
from dynamo_py.config import KEY_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DiskFull,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    ProtocolError,
    SiblingsFound,
    SomeFailed,
)
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import OverwriteMany
from dynamo_py.wire.messages import Done, Message

KEY = b"carts\0alice"


@pytest.fixture
def store(memory) -> Store:
    return Store(memory)


@pytest.fixture
def carts(store) -> Bucket:
    return store.bucket("carts")


def puts(memory) -> list[wire.Put]:
    return [message for message in memory.asked if isinstance(message, wire.Put)]


# --- single calls ------------------------------------------------------------------------------


async def test_a_value_that_was_put_can_be_read(carts):
    done = await carts.put("alice", b"apples")
    assert (done.acked, done.siblings_count, done.degraded) == (("n1", "n2"), 1, False)
    found = await carts.get("alice")
    assert found.one() == b"apples"
    assert (await carts.get(b"alice")).one() == b"apples"
    assert not (await carts.get("bob")).exists


async def test_a_put_without_a_context_is_a_sibling_and_with_one_a_successor(carts):
    await carts.put("alice", b"apples")
    assert (await carts.put("alice", b"pears")).siblings_count == 2
    found = await carts.get("alice")
    assert found.values == (b"apples", b"pears")
    done = await carts.put("alice", b"both", context=found)
    assert done.siblings_count == 1
    await carts.put("alice", b"more", context=done)
    assert (await carts.get("alice")).one() == b"more"


async def test_a_put_as_a_message(carts, memory):
    await carts.put("alice", b"v", if_absent=True, ttl=1.5, w=2, dw="all", pw="quorum")
    (put,) = puts(memory)
    assert put == wire.Put(
        KEY, b"v", b"", put.write_id, 0, wire.Quorum(2, wire.ALL, wire.MAJORITY), 1, True, 1500
    )
    await carts.put("alice", b"v", ttl=0.0001)
    assert puts(memory)[-1].ttl_ms == 1


async def test_a_get_as_a_message(carts, memory):
    await carts.get("alice", r="all", pr=1, node="n2")
    assert memory.asked == [wire.Get(KEY, wire.Quorum(wire.ALL, 0, 1), 1, "n2")]


async def test_every_put_has_a_write_id_of_its_own(carts, memory):
    for _ in range(3):
        await carts.put("alice", b"v")
    assert len({put.write_id for put in puts(memory)}) == 3


@pytest.mark.parametrize("quorum", [0, -1, 17, 2**70, True, 1.5, "most", "1", b"all"])
async def test_an_impossible_quorum_is_refused_by_the_client(carts, memory, quorum):
    for call in (
        carts.get("k", r=quorum),
        carts.get("k", pr=quorum),
        carts.put("k", b"", w=quorum),
        carts.put("k", b"", dw=quorum),
        carts.delete("k", context=b"", pw=quorum),
    ):
        with pytest.raises(InvalidRequest, match=r'or "(all|everywhere)"'):
            await call
    assert memory.asked == []


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), 1e300])
async def test_an_impossible_ttl_is_refused(carts, memory, ttl):
    with pytest.raises(InvalidRequest, match="ttl"):
        await carts.put("k", b"", ttl=ttl)
    assert memory.asked == []


@pytest.mark.parametrize("key", ["", b"", "k" * (KEY_BYTES_MAX + 1), "\ud800", 5, None])
async def test_an_impossible_key_is_refused(carts, memory, key):
    for call in (carts.get(key), carts.put(key, b""), carts.delete(key), carts.overwrite(key, b"")):
        with pytest.raises(InvalidRequest):
            await call
    assert memory.asked == []


async def test_a_value_above_the_bound_is_refused_and_the_largest_is_not(carts, memory):
    with pytest.raises(InvalidRequest, match=str(VALUE_BYTES_MAX)):
        await carts.put("k", bytes(VALUE_BYTES_MAX + 1))
    assert memory.asked == []
    await carts.put("k", bytes(VALUE_BYTES_MAX))


@pytest.mark.parametrize("name", ["", "a\0b", "b" * 257, "\ud800"])
def test_an_impossible_bucket_name_is_refused(store, name):
    with pytest.raises(InvalidRequest):
        store.bucket(name)


async def test_an_answer_of_another_kind_is_a_protocol_error(carts, memory, monkeypatch):
    async def answer(message: Message, *, timeout_s: float) -> Message:
        await trio.lowlevel.checkpoint()
        return Done()

    monkeypatch.setattr(memory, "ask", answer)
    for call in (carts.get("k"), carts.put("k", b""), carts.delete("k", context=b"")):
        with pytest.raises(ProtocolError, match="answered by a Done"):
            await call


async def test_each_bucket_has_its_own_codec(store):
    lists = store.bucket("lists", codec="json")
    await lists.put("alice", {"a": [1, 2]})
    assert (await lists.get("alice")).one() == {"a": [1, 2]}
    assert (await store.bucket("lists").get("alice")).one() == b'{"a":[1,2]}'
    with pytest.raises(InvalidRequest):
        store.bucket("lists", codec="pickle")


# --- delete and overwrite ----------------------------------------------------------------------


async def test_a_delete_without_a_context_deletes_what_it_reads(carts):
    await carts.put("alice", b"apples")
    await carts.put("alice", b"pears")
    done = await carts.delete("alice")
    assert done.acked == ("n1", "n2")
    found = await carts.get("alice")
    assert not found.exists
    assert len(found.context.data) > 1


async def test_a_delete_leaves_values_that_its_context_does_not_cover(carts):
    first = await carts.put("alice", b"apples")
    await carts.put("alice", b"pears")
    await carts.delete("alice", context=first)
    assert (await carts.get("alice")).values == (b"pears",)


async def test_a_delete_of_a_missing_key_writes_nothing(carts, memory):
    done = await carts.delete("alice")
    assert (done.acked, done.siblings_count) == ((), 0)
    assert puts(memory) == []


async def test_an_overwrite_replaces_all_siblings(carts):
    await carts.put("alice", b"apples")
    await carts.put("alice", b"pears")
    done = await carts.overwrite("alice", b"plums", ttl=60)
    assert done.siblings_count == 1
    assert (await carts.get("alice")).one() == b"plums"


async def test_of_overwrites_at_the_same_time_the_last_one_wins(carts, memory):
    def overwrite_first(message: Message) -> None:
        if isinstance(message, wire.Put):
            memory.before = lambda message: None
            memory.put(message.key, b"pears")

    memory.before = overwrite_first
    assert (await carts.overwrite("alice", b"apples")).siblings_count == 1
    assert (await carts.get("alice")).values == (b"apples",)


# --- update ------------------------------------------------------------------------------------


def adding(element: int):
    """A change that adds an element to a list."""
    return lambda value: [*(value or []), element]


@pytest.fixture
def lists(store) -> Bucket:
    return store.bucket("lists", codec="json")


def interfering(memory, values: list[bytes]) -> None:
    """Let another client put one of these, without a context, before each put of ours."""
    waiting = iter(values)

    def before(message: Message) -> None:
        if isinstance(message, wire.Put):
            value = next(waiting, None)
            if value is not None:
                memory.put(message.key, value)

    memory.before = before


async def test_an_update_starts_with_none_and_goes_on_with_the_value(lists):
    for element in (1, 2, 3):
        done = await lists.update("alice", adding(element))
        assert done.siblings_count == 1
    assert (await lists.get("alice")).one() == [1, 2, 3]


async def test_a_change_is_made_again_to_what_was_written_meanwhile(lists, memory):
    def increment_first(message: Message) -> None:
        if isinstance(message, wire.Put):
            memory.before = lambda message: None
            seen = encode_context(memory.records[message.key].context())
            memory.put(message.key, b"[7, 8]", seen)

    await lists.overwrite("alice", [7])
    memory.before = increment_first
    assert (await lists.update("alice", adding(1))).siblings_count == 1
    assert (await lists.get("alice")).one() == [7, 8, 1]


async def test_a_change_gives_up_when_others_are_always_faster(lists, memory, autojump_clock):
    def before(message: Message) -> None:
        if isinstance(message, wire.Put):
            seen = encode_context(memory.records.get(message.key, EMPTY).context())
            memory.put(message.key, b"[7]", seen)

    memory.before = before
    with pytest.raises(DeadlineExceeded, match="have written 'alice' each time since") as caught:
        await lists.update("alice", adding(1), timeout=5)
    assert caught.value.outcome == "not_applied"
    assert 4 < trio.current_time() <= 5
    assert (await lists.get("alice")).one() == [7]


async def test_a_change_that_a_lost_node_may_have_made_is_not_made_again(lists, memory):
    def refuse(message: Message) -> None:
        if isinstance(message, wire.Put):
            raise ConditionFailed("written since", outcome="unknown")

    memory.before = refuse
    with pytest.raises(NodeUnavailable, match="read it to see") as caught:
        await lists.update("alice", adding(1))
    assert caught.value.outcome == "unknown"
    assert len(puts(memory)) == 1


async def test_an_update_merges_values_that_older_nodes_have_put_beside_its_own(lists, memory):
    memory.knows_conditions = False
    interfering(memory, [b"[7]", b"[8]"])
    done = await lists.update("alice", adding(1), resolve.union)
    assert done.siblings_count == 1
    assert sorted((await lists.get("alice")).one()) == [1, 7, 8]


async def test_an_update_resolves_siblings_before_its_change(lists, memory):
    memory.put(b"lists\0alice", b"[1]")
    memory.put(b"lists\0alice", b"[2]")
    await lists.update("alice", adding(3), resolve.union)
    assert (await lists.get("alice")).one() == [1, 2, 3]


async def test_siblings_without_a_resolver_are_an_error(lists, memory):
    memory.knows_conditions = False
    interfering(memory, [b"[7]"])
    with pytest.raises(SiblingsFound) as after_the_put:
        await lists.update("alice", adding(1))
    with pytest.raises(SiblingsFound) as before_any_put:
        await lists.update("alice", adding(2))
    assert len(puts(memory)) == 1
    assert after_the_put.value.outcome == "unknown"
    assert before_any_put.value.outcome == "not_applied"


async def test_an_update_whose_merging_fails_may_have_happened(lists, memory):
    memory.knows_conditions = False
    interfering(memory, [b"[7]"])
    before_put = memory.before

    def fail_the_second_get(message: Message) -> None:
        if puts(memory) and isinstance(message, wire.Get):
            raise NodeUnavailable("gone", outcome="not_applied")
        before_put(message)

    memory.before = fail_the_second_get
    with pytest.raises(NodeUnavailable) as caught:
        await lists.update("alice", adding(1), resolve.union)
    assert caught.value.outcome == "unknown"


async def test_an_update_uses_its_whole_time_under_endless_contention(
    lists, memory, autojump_clock
):
    memory.knows_conditions = False
    interfering(memory, [b"[%d]" % element for element in range(100, 200)])
    with pytest.raises(SiblingsFound, match="other clients go on writing it") as caught:
        await lists.update("alice", adding(1), resolve.union, timeout=5)
    assert caught.value.count == 2
    assert caught.value.outcome == "unknown"
    assert 4 < trio.current_time() <= 5
    assert any(1 in value for value in (await lists.get("alice")).values)


async def test_a_forgotten_return_in_an_update_is_refused(lists, memory):
    with pytest.raises(InvalidRequest, match="have it return the new value"):
        await lists.update("alice", lambda value: None)
    assert not puts(memory)


async def test_an_update_keeps_the_time_that_a_value_has_left(lists, memory):
    await lists.put("alice", [1], ttl=60)
    await lists.update("alice", adding(2))
    await lists.update("alice", adding(3), ttl=90)
    assert [put.ttl_ms for put in puts(memory)] == [60_000, 60_000, 90_000]
    assert (await lists.get("alice")).siblings[0].ttl == 90
    await lists.overwrite("alice", [])
    assert (await lists.get("alice")).siblings[0].ttl is None


async def test_many_keys_are_written_and_those_that_fail_are_named(lists, memory):
    done = await lists.overwrite_many({"a": [1], b"b": [2]})
    assert [stored.siblings_count for stored in done.values()] == [1, 1]
    assert (await lists.get("b")).one() == [2]

    def refuse_b(message: Message) -> None:
        if isinstance(message, wire.Put) and message.key.endswith(b"b"):
            raise NodeUnavailable("gone", outcome="unknown")

    memory.before = refuse_b
    with pytest.raises(SomeFailed, match="b'b': gone") as caught:
        await lists.delete_many(["a", b"b"])
    assert (list(caught.value.errors), caught.value.outcome) == ([b"b"], "unknown")
    assert not (await lists.get("a")).exists
    with pytest.raises(InvalidRequest, match="several keys"):
        await lists.delete_many("a")


async def test_bulk_writes_replace_the_values_that_were_there(lists, memory):
    await lists.put("key 7", [0])
    await lists.put("key 7", [1])
    values = {f"key {number}": [number] for number in range(300)}
    done = await lists.overwrite_many(values, ttl=60)
    assert list(done) == list(values)
    assert {stored.siblings_count for stored in done.values()} == {1}
    assert {key: (await lists.get(key)).one() for key in values} == values
    bulk = [message for message in memory.asked if isinstance(message, OverwriteMany)]
    assert len(bulk) == 4, "300 by 128, for each of two coordinators"
    assert {message.ttl_ms for message in bulk} == {60_000}


async def test_a_value_that_cannot_be_written_keeps_no_other_from_it(lists, memory):
    def refuse_one(message: Message) -> None:
        if isinstance(message, wire.Put) and message.key.endswith(b"bad"):
            raise InvalidRequest("no")

    memory.before = refuse_one
    values = {"a": [1], "bad": [2], "c": object(), "d": ["x" * 100_000]}
    with pytest.raises(SomeFailed) as caught:
        await lists.overwrite_many(values)
    assert set(caught.value.errors) == {"bad", "c"}
    assert (await lists.get("a")).one() == [1]
    assert (await lists.get("d")).one() == values["d"]
    assert [put.key for put in puts(memory)] == [b"lists\0d"], "what was refused is not sent again"


async def test_a_value_that_another_node_may_take_is_sent_again_alone(lists, memory):
    def refuse_first(message: Message) -> None:
        if isinstance(message, wire.Put) and message.key.endswith(b"b"):
            memory.before = lambda message: None
            raise DiskFull("the disk is full")

    memory.before = refuse_first
    assert list(await lists.overwrite_many({"a": [1], "b": [2]})) == ["a", "b"]
    assert [put.key for put in puts(memory)] == [b"lists\0b"]


async def test_a_value_that_may_have_been_stored_stays_one_write(lists, memory):
    def lose_answer(message: Message) -> None:
        if isinstance(message, wire.Put) and message.key.endswith(b"b"):
            outcome = "not_applied" if message.attempt else "unknown"
            raise NodeUnavailable("no answer", outcome=outcome)

    memory.before = lose_answer
    with pytest.raises(SomeFailed) as caught:
        await lists.overwrite_many({"a": [1], "b": [2]})
    assert caught.value.errors["b"].outcome == "unknown"
    bulk = [message for message in memory.asked if isinstance(message, OverwriteMany)]
    write_ids = {value.key: value.write_id for message in bulk for value in message.values}
    assert [(put.write_id, put.attempt) for put in puts(memory)] == [(write_ids[b"lists\0b"], 1)]


async def test_nodes_that_know_no_bulk_writes_get_single_ones(lists, memory):
    def refuse_bulk(message: Message) -> None:
        if isinstance(message, OverwriteMany):
            raise ProtocolError("the other side is of release 0.1, which has no OverwriteMany")

    memory.before = refuse_bulk
    assert len(await lists.overwrite_many({"a": [1], "b": [2]})) == 2
    assert (await lists.get("b")).one() == [2]


async def test_an_update_may_delete(lists, memory):
    await lists.update("alice", adding(1))
    await lists.update("alice", lambda value: DELETE)
    assert not (await lists.get("alice")).exists
    assert memory.records[b"lists\0alice"].writes() == 1


async def test_an_update_that_deletes_nothing_writes_nothing(lists, memory):
    done = await lists.update("alice", lambda value: DELETE)
    assert (done.acked, done.siblings_count) == ((), 0)
    assert puts(memory) == []


async def test_an_update_deletes_only_values_that_its_change_saw(lists, memory):
    """It saw that there was nothing; what another client puts meanwhile stays."""

    def change(value):
        memory.put(b"lists\0alice", b"[7]")
        return DELETE

    await lists.update("alice", change)
    assert (await lists.get("alice")).one() == [7]


async def test_an_exception_in_the_change_writes_nothing(lists, memory):
    with pytest.raises(ZeroDivisionError):
        await lists.update("alice", lambda value: 1 // 0)
    assert puts(memory) == []


# --- what a bucket's properties say ------------------------------------------------------------


async def test_a_bucket_without_a_codec_has_that_of_its_properties(store, memory, carts):
    memory.properties["carts"] = BucketProperties(codec="json")
    await carts.put("alice", {"a": 1})
    assert (await carts.get("alice")).one() == {"a": 1}
    assert (await store.bucket("carts", codec="raw").get("alice")).one() == b'{"a":1}'
    memory.properties["carts"] = BucketProperties(codec="cbor")
    with pytest.raises(InvalidRequest, match="not CBOR"):
        await carts.get("alice")
    assert (await store.bucket("carts", codec="json").get("alice")).one() == {"a": 1}


async def test_an_unknown_codec_of_a_bucket_is_refused(memory, carts):
    memory.properties["carts"] = BucketProperties(codec="newer")
    with pytest.raises(InvalidRequest, match="'newer'"):
        await carts.put("alice", b"v")


async def test_an_update_resolves_as_its_bucket_says_unless_it_says_it_itself(lists, memory):
    memory.properties["lists"] = BucketProperties(resolver="union")
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    await lists.update("alice", adding(3))
    assert (await lists.get("alice")).one() == [1, 2, 3]
    await lists.put("alice", [4])
    await lists.update("alice", adding(5), resolve.last_write_wins)
    assert (await lists.get("alice")).one() == [4, 5]


async def test_siblings_of_a_bucket_with_a_resolver_are_still_shown(lists, memory):
    memory.properties["lists"] = BucketProperties(resolver="union")
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    assert (await lists.get("alice")).values == ([1], [2])


async def test_where_the_last_write_wins_a_get_has_one_value(lists, memory):
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    memory.properties["lists"] = BucketProperties(resolver="last_write_wins")
    found = await lists.get("alice")
    assert (found.one(), len(found.siblings)) == ([2], 2)
    done = await lists.put("alice", [3], context=found)
    assert done.siblings_count == 1


async def test_where_the_last_write_wins_an_update_never_fails_for_siblings(lists, memory):
    memory.knows_conditions = False
    memory.properties["lists"] = BucketProperties(resolver="last_write_wins")
    interfering(memory, [b"[%d]" % element for element in range(100, 200)])
    for element in (1, 2, 3):
        await lists.update("alice", adding(element))
    assert len(puts(memory)) == 3
    assert (await lists.get("alice")).one() == [1, 2, 3]


async def test_where_the_last_write_wins_an_update_may_still_merge(lists, memory):
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    memory.properties["lists"] = BucketProperties(resolver="last_write_wins")
    await lists.update("alice", adding(3), resolve.union)
    assert (await lists.get("alice")).one() == [1, 2, 3]


@pytest.mark.parametrize("resolver", ["union", resolve.union])
async def test_a_resolver_given_to_the_bucket_merges_what_is_read(store, resolver):
    lists = store.bucket("lists", codec="json", resolver=resolver)
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    found = await lists.get("alice")
    assert (found.one(), found.values, len(found.siblings)) == ([1, 2], ([1, 2],), 2)
    await lists.update("alice", adding(3))
    assert (await lists.get("alice")).siblings[0].value == [1, 2, 3]


async def test_an_unknown_resolver_is_refused(store):
    with pytest.raises(InvalidRequest, match="'newest'"):
        store.bucket("lists", resolver="newest")


async def test_a_forgotten_return_in_a_resolver_is_refused_and_loses_no_value(store):
    lists = store.bucket("lists", codec="json", resolver=lambda values: None)
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    for call in (lambda: lists.get("alice"), lambda: lists.update("alice", adding(3))):
        with pytest.raises(InvalidRequest, match="the resolver returned None"):
            await call()
    assert len((await store.bucket("lists", codec="json").get("alice")).values) == 2


async def test_a_bucket_named_by_bytes_has_the_properties_of_its_text(store, memory):
    memory.properties["lists"] = BucketProperties(codec="json")
    lists = store.bucket(b"lists")
    await lists.put("alice", [1])
    assert (lists.name, (await lists.get("alice")).one()) == ("lists", [1])


async def test_an_update_takes_the_name_of_a_resolver_as_the_error_advises(lists):
    await lists.put("alice", [1])
    await lists.put("alice", [2])
    with pytest.raises(SiblingsFound, match=r"bucket.update\('alice', change, 'union'\)"):
        (await lists.get("alice")).one()
    await lists.update("alice", adding(3), "union")
    assert (await lists.get("alice")).one() == [1, 2, 3]


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda bucket: bucket.update("alice", {"visits": 1}), "change: a function"),
        (lambda bucket: bucket.update("alice", list, "newest"), "no resolver 'newest'"),
        (lambda bucket: bucket.update("alice", list, 7), "a resolver is a function .* not 7"),
        (lambda bucket: bucket.get_many(None), "keys: a list .* not None"),
        (lambda bucket: anext(bucket.scan(cursor=7)), "the cursor of an earlier scan"),
        (lambda bucket: bucket.overwrite_many(["alice"]), "a dict of keys and their values"),
        (lambda bucket: bucket.delete_many("alice"), r"as in \['alice'\]"),
        (lambda bucket: bucket.overwrite("alice", 1, ttl="60"), "a number of seconds.* not '60'"),
        (lambda bucket: bucket.overwrite("alice", 1, timeout="5"), "timeout: .* not '5'"),
    ],
)
async def test_a_wrong_argument_is_refused_with_what_is_expected(lists, call, advice):
    with pytest.raises(InvalidRequest, match=advice):
        await call(lists)


async def test_a_bucket_that_is_used_as_a_dict_says_what_to_call(lists):
    with pytest.raises(TypeError, match=r"use overwrite\(key, value\)"):
        lists["alice"] = [1]
    with pytest.raises(TypeError, match=r"use get\(key\)\.exists"):
        assert "alice" in lists
    with pytest.raises(TypeError, match=r"use scan\(\)"):
        list(lists)


async def test_a_result_without_a_value_is_false(lists):
    await lists.put("alice", 0)
    assert await lists.get("alice")
    assert not await lists.get("bob")


async def test_what_the_codec_cannot_read_can_be_replaced_and_deleted(lists, memory):
    for call in (lambda: lists.overwrite("alice", [1]), lambda: lists.delete("alice")):
        memory.put(b"lists\0alice", b"no JSON")
        with pytest.raises(InvalidRequest, match="not JSON"):
            await lists.get("alice")
        await call()
        assert (await lists.get("alice")).one() in ([1], None)


# --- many keys ---------------------------------------------------------------------------------


async def test_many_keys_are_got_in_the_order_asked(carts):
    for number in range(200):
        await carts.put(f"key {number}", b"%d" % number)
    keys = [f"key {number}" for number in range(199, -1, -1)]
    many = await carts.get_many([*keys, "missing", b"key 5", "key 7"])
    assert list(many) == [*keys, "missing", b"key 5"]
    assert all(many[f"key {number}"].one() == b"%d" % number for number in range(200))
    assert many[b"key 5"].one() == b"5"
    assert not many["missing"].exists
    assert await carts.get_many([]) == {}


async def test_a_key_that_cannot_be_got_has_its_error(carts, memory):
    def before(message: Message) -> None:
        if isinstance(message, wire.Get) and message.key == b"carts\0bob":
            raise NodeUnavailable("gone")

    memory.before = before
    await carts.put("alice", b"apples")
    many = await carts.get_many(["alice", "bob", ""])
    assert many["alice"].one() == b"apples"
    assert isinstance(many["bob"], NodeUnavailable)
    assert isinstance(many[""], InvalidRequest)
    assert issubclass(type(many[""]), DynamoError)


async def test_get_many_raises_unexpected_errors_without_a_group(carts, memory):
    def before(message: Message) -> None:
        raise ZeroDivisionError

    memory.before = before
    with pytest.raises(ZeroDivisionError):
        await carts.get_many(["a", "b", "c"])


# --- time ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "call",
    [
        lambda bucket, keys: bucket.get_many(keys, timeout=1),
        lambda bucket, keys: bucket.delete_many(keys, timeout=1),
        lambda bucket, keys: bucket.overwrite_many(dict.fromkeys(keys, b"v"), timeout=1),
        lambda bucket, keys: bucket.get_many(bucket.scan(), timeout=1),
        lambda bucket, keys: bucket.delete_many(bucket.scan(timeout=3), timeout=1),
        lambda bucket, keys: anext(bucket.scan(timeout=1)),
    ],
)
async def test_a_call_for_many_keys_has_one_deadline(carts, memory, autojump_clock, call):
    async def wait_in_vain(message: wire.Message, *, timeout_s: float) -> wire.Message:
        await trio.sleep(timeout_s)
        raise DeadlineExceeded("nobody has answered")

    memory.ask = wait_in_vain
    began_s = trio.current_time()
    try:
        found = await call(carts, [f"key {number}" for number in range(300)])
    except DeadlineExceeded, SomeFailed:
        pass
    else:
        assert all(isinstance(each, DeadlineExceeded) for each in found.values())
    assert trio.current_time() - began_s == pytest.approx(1)


async def test_a_scan_may_wait_for_nodes_so_long_in_all(carts, memory, autojump_clock, monkeypatch):
    monkeypatch.setattr(scanning, "CONCURRENT_PARTITIONS_MAX", 1)
    for number in range(20):
        memory.put(b"carts\0%d" % number, b"v")
    ask = memory.ask

    async def answer_slowly(message: wire.Message, *, timeout_s: float) -> wire.Message:
        with trio.move_on_after(timeout_s):
            await trio.sleep(0.3)
            return await ask(message, timeout_s=timeout_s)
        raise DeadlineExceeded("nobody has answered")

    memory.ask = answer_slowly
    scan, began_s, worked_s = carts.scan(timeout=1), trio.current_time(), 0
    with suppress(DeadlineExceeded):
        async for _ in scan:
            await trio.sleep(100)
            worked_s += 100
    assert worked_s
    assert scan.cursor is not None
    assert trio.current_time() - began_s - worked_s == pytest.approx(1)
    assert len([key async for key in carts.scan()]) == 20
