"""The rules that hold for each client: the same cases for trio, for threads and for asyncio."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest

from dynamo_py import DELETE, resolve, sync
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
    Locked,
    NodeUnavailable,
    SiblingsFound,
    WrongState,
)
from ports import address_for_restarts

PLENTY_S = 60.0


async def nothing(store) -> None:
    """For those who only connect."""


def test_values_are_stored_read_and_deleted(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name)
        done = await bucket.put("alice", b"apples", ttl=1000, timeout=PLENTY_S)
        assert (done.siblings_count, done.primaries, bucket.name) == (1, 1, name)
        found = await bucket.get("alice", timeout=PLENTY_S)
        assert (found.one(), found.key) == (b"apples", "alice")
        await bucket.put("alice", b"pears", context=found, timeout=PLENTY_S)
        assert (await bucket.get(b"alice", timeout=PLENTY_S)).values == (b"pears",)
        await bucket.delete("alice", timeout=PLENTY_S)
        assert not (await bucket.get("alice", timeout=PLENTY_S)).exists

    run(main, address)


def test_siblings_are_kept_until_they_are_merged(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name, codec="json")
        await bucket.put("alice", ["a"], timeout=PLENTY_S)
        assert (await bucket.put("alice", ["b"], timeout=PLENTY_S)).siblings_count == 2
        with pytest.raises(SiblingsFound):
            await bucket.update("alice", lambda value: [*value, "c"], timeout=PLENTY_S)
        await bucket.update("alice", lambda value: [*value, "c"], resolve.union, timeout=PLENTY_S)
        assert (await bucket.get("alice", timeout=PLENTY_S)).one() == ["a", "b", "c"]
        await bucket.update("alice", lambda value: DELETE, timeout=PLENTY_S)
        assert (await bucket.get("alice", timeout=PLENTY_S)).one("gone") == "gone"

    run(main, address)


def test_a_word_of_redis_is_answered_with_the_call_that_does_the_same(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name)
        with pytest.raises(AttributeError, match="use overwrite"):
            bucket.set("alice", b"apples")
        with pytest.raises(AttributeError, match="use bucket"):
            store.get("alice")
        with pytest.raises(AttributeError, match="use one"):
            (await bucket.get("alice", timeout=PLENTY_S)).value.decode()
        assert "set" not in dir(bucket)
        with pytest.raises(TypeError, match="no count=: use limit="):
            bucket.scan(count=10)
        with pytest.raises(TypeError, match="no ex=: use ttl=60"):
            await bucket.put("alice", b"apples", ex=5)
        with pytest.raises(TypeError, match="no px=: use ttl=60"):
            await bucket.overwrite_many({"alice": b"apples"}, px=5000)
        with pytest.raises(TypeError, match="unexpected keyword argument 'colour'"):
            await bucket.overwrite("alice", b"apples", colour="red")

    run(main, address)


def test_keys_are_counted_and_their_ttl_is_changed(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name, codec="json")
        await bucket.overwrite_many({f"ann/{n:03}": n for n in range(250)} | {"bob/1": 1})
        await store.bucket(name, codec="raw").put("ann/000", b"a sibling that is not JSON")
        await bucket.delete("ann/001")
        assert (await bucket.count(), await bucket.count("ann/")) == (250, 249)
        assert (await bucket.count(start="ann/200", stop="b"), await bucket.count("x")) == (50, 0)
        assert await bucket.ttl("ann/000") is None
        assert await bucket.expire("ann/000", timedelta(days=1)) is True
        assert 80_000 < await bucket.ttl("ann/000") < 90_000
        assert await bucket.expire("ann/001", ttl=None) is False
        with pytest.raises(InvalidRequest, match="ttl: a number of seconds above 0"):
            await bucket.expire("bob/1", 0)

    run(main, address)


def test_a_time_to_live_may_be_a_timedelta(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name)
        await bucket.overwrite("alice", b"apples", ttl=timedelta(hours=1), timeout=PLENTY_S)
        left = (await bucket.get("alice", timeout=PLENTY_S)).siblings[0].ttl
        assert 3500 < left <= 3600

    run(main, address)


def test_a_change_may_call_the_store_and_its_exception_leaves_as_it_is(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name, codec="json")

        def change(value):
            raise LookupError("mine")

        with pytest.raises(LookupError, match="mine"):
            await bucket.update("alice", change, timeout=PLENTY_S)
        assert not (await bucket.get("alice", timeout=PLENTY_S)).exists

    run(main, address)


@pytest.mark.slow
def test_many_keys_are_got_and_scanned(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name)
        keys = {f"key {number}" for number in range(100)}
        for key in keys:
            await bucket.overwrite(key, key.encode(), timeout=PLENTY_S)
        found = await bucket.get_many([*keys, "missing", ""], timeout=PLENTY_S)
        assert {key for key in keys if found[key].one() == key.encode()} == keys
        assert not found["missing"].exists
        assert isinstance(found[""], InvalidRequest)
        assert {key async for key in bucket.scan(timeout=PLENTY_S)} == keys
        assert (
            await bucket.get_many(bucket.scan(timeout=PLENTY_S), timeout=PLENTY_S)
        ).keys() == keys
        scanned = bucket.scan(prefix="key 1", timeout=PLENTY_S)
        first = [key async for key in limited(scanned, 5)]
        rest = [
            key
            async for key in bucket.scan(prefix="key 1", cursor=scanned.cursor, timeout=PLENTY_S)
        ]
        assert sorted(first + rest) == sorted(key for key in keys if key.startswith("key 1"))
        assert scanned.cursor is not None

    run(main, address)


@pytest.mark.parametrize("kind", ["sorted", "strong/sorted"])
def test_a_group_is_read_page_by_page(run, address, name, kind):
    async def main(store) -> None:
        orders = store.bucket(f"{kind}/{name}", codec="json")
        for user in ("ann", "bob"):
            stored = {f"{user}/{number:02}": number for number in range(50)}
            await orders.overwrite_many(stored, timeout=PLENTY_S)
        await orders.delete_many([f"ann/{number}" for number in range(30, 48)])
        page = orders.scan("ann/", reverse=True, limit=5, values=True, timeout=PLENTY_S)
        assert [order.one() async for order in page] == [49, 48, 29, 28, 27]
        await orders.delete("ann/27")
        rest = orders.scan("ann/", reverse=True, cursor=page.cursor, timeout=PLENTY_S)
        assert [key async for key in rest] == [f"ann/{number:02}" for number in range(26, -1, -1)]
        assert rest.cursor is None
        week = orders.scan(start="ann/05", stop="ann/09", timeout=PLENTY_S)
        assert [key async for key in week] == ["ann/05", "ann/06", "ann/07", "ann/08"]
        await orders.delete_many(orders.scan("ann/", values=True, timeout=PLENTY_S))
        with pytest.warns(UserWarning, match="not sorted"):
            left = orders.scan(limit=100, timeout=PLENTY_S)
        assert [key async for key in left] == [f"bob/{number:02}" for number in range(50)]
        assert left.cursor is None

    run(main, address)


async def limited(keys, count: int):
    async for key in keys:
        yield key
        count -= 1
        if not count:
            return


def test_a_large_value_arrives_whole(run, address, name):
    async def main(store) -> None:
        value = bytes(range(256)) * 4 * 4096
        await store.bucket(name).overwrite("alice", value, timeout=60)
        assert (await store.bucket(name).get("alice", timeout=60)).one() == value

    run(main, address)


def test_the_cluster_is_shown_and_its_buckets_are_set(run, address, name):
    async def main(store) -> None:
        assert [node.state for node in (await store.admin.status()).nodes] == ["up"]
        assert (await store.admin.set_bucket(name, codec="json", timeout=60)).codec == "json"
        assert (await store.admin.bucket(name)).codec == "json"
        await store.bucket(name).overwrite("alice", {"a": 1}, timeout=PLENTY_S)
        with pytest.raises(InvalidRequest):
            await store.admin.set_bucket(name, codec="unheard of")

    run(main, address)


def test_buckets_without_a_codec_have_that_of_the_store(run, address, name):
    async def main(store) -> None:
        await store.bucket(name).overwrite("alice", {"a": 1}, timeout=PLENTY_S)
        assert (
            await store.bucket(name, codec="raw").get("alice", timeout=PLENTY_S)
        ).one() == b'{"a":1}'

    run(main, address, codec="json")


def test_errors_say_what_has_happened(run, address, name):
    async def main(store) -> None:
        bucket = store.bucket(name)
        await bucket.put("alice", b"v", timeout=PLENTY_S)
        with pytest.raises(WrongState) as exists:
            await bucket.put("alice", b"v", if_absent=True, timeout=PLENTY_S)
        assert exists.value.outcome == "not_applied"
        with pytest.raises(DeadlineExceeded) as late:
            await bucket.put("alice", b"v", timeout=0)
        assert late.value.outcome == "not_applied"
        with pytest.raises(InvalidRequest, match="a value is bytes"):
            await bucket.put("alice", "text", timeout=PLENTY_S)

    run(main, address)


def test_after_its_end_a_store_says_that_it_is_closed(run, address, name):
    kept = []

    async def main(store) -> None:
        kept.append(store)
        await store.bucket(name).put("alice", b"v", timeout=PLENTY_S)

    run(main, address)

    async def use_it_later(store) -> None:
        for call in (
            lambda: kept[0].bucket(name).get("alice"),
            lambda: kept[0].bucket(name).put("alice", b"w"),
            lambda: kept[0].bucket(name).get_many(["alice"]),
            lambda: kept[0].admin.status(),
        ):
            with pytest.raises(WrongState, match="this store was closed: connect again") as caught:
                await call()
            assert caught.value.outcome == "not_applied"

    run(use_it_later, address)


def test_no_node_that_answers_is_an_error_with_the_reason_for_each(run, address):
    async def main(store) -> None:
        pytest.fail("connected")

    with pytest.raises(NodeUnavailable) as caught:
        run(main, "127.0.0.1:1", "a..b:7700")
    assert caught.value.reasons == {
        "127.0.0.1:1": "connection refused",
        "a..b:7700": "'a..b' is not a host name",
    }
    run(nothing, "127.0.0.1:1", address)


def test_another_cluster_than_expected_is_refused(run, address):
    with pytest.raises(NodeUnavailable, match="belongs to cluster 'dynamo', not 'other'"):
        run(nothing, address, cluster="other")


@pytest.mark.parametrize(
    ("addresses", "options"),
    [((), {}), (("localhost",), {}), ((["a:1"],), {}), (("localhost:1",), {"tls": 7})],
)
def test_wrong_arguments_are_refused(run, addresses, options):
    with pytest.raises(InvalidRequest):
        run(nothing, *addresses, **options)


def test_a_node_whose_own_address_leads_nowhere_is_reached_at_the_one_that_was_given(run, tmp_path):
    async def main(store) -> None:
        await store.bucket("b").put("alice", b"v")
        assert (await store.bucket("b").get("alice")).one() == b"v"

    hidden = {"listen": "127.0.0.1:0", "advertise": "127.0.0.1:1"}
    with sync.open_node(data_dir=tmp_path / "n", partitions=4, **hidden) as node:
        run(main, node.addresses["client"])


def test_a_node_that_was_restarted_is_found_again(run, tmp_path):
    def start(listen: str) -> sync.EmbeddedNode:
        return sync.open_node(data_dir=tmp_path / "d", partitions=4, listen=listen)

    async def main(store) -> None:
        nonlocal node
        bucket = store.bucket("b")
        for value in (b"1", b"2"):
            await bucket.overwrite("alice", value, timeout=PLENTY_S)
            node.close()
            node = start(address)
            assert (await bucket.get("alice", timeout=PLENTY_S)).one() == value

    address = address_for_restarts()
    node = start(address)
    try:
        run(main, address)
    finally:
        node.close()


def test_a_strong_key_refuses_what_has_not_seen_it(run, address, name):
    async def main(store) -> None:
        seats = store.bucket(f"strong/{name}", codec="json")
        done = await seats.put("12A", "alice", timeout=PLENTY_S)
        with pytest.raises(ConditionFailed) as caught:
            await seats.put("12A", "bob", if_absent=True, timeout=PLENTY_S)
        assert caught.value.found.one() == "alice"
        await seats.put("12A", "carol", context=caught.value.found, timeout=PLENTY_S)
        with pytest.raises(ConditionFailed):
            await seats.delete("12A", context=done, timeout=PLENTY_S)
        await seats.update("12A", str.upper, timeout=PLENTY_S)
        assert (await seats.get("12A", timeout=PLENTY_S)).one() == "CAROL"
        await seats.delete("12A", timeout=PLENTY_S)
        await seats.put("12A", "dave", timeout=PLENTY_S)
        await seats.overwrite_many({"12A": 1, "12B": 2}, timeout=PLENTY_S)
        found = await seats.get_many(["12A", "12B"], timeout=PLENTY_S)
        assert [found[key].one() for key in found] == [1, 2]
        assert await seats.counter("orders").add(2, timeout=PLENTY_S) == 2
        assert await store.admin.drop_bucket(f"strong/{name}", timeout=PLENTY_S) == 3
        assert not await seats.get("12A", timeout=PLENTY_S)

    run(main, address)


def test_a_lock_has_one_holder_and_rising_tokens(run, address, name):
    async def main(store) -> None:
        async with store.lock(name) as lease:
            await lease.renew(timeout=PLENTY_S)
            assert lease.token > 0
            assert 0 < lease.left <= 30
            with pytest.raises(Locked) as refused:
                await store.lock(name, wait=0).__aenter__()
            assert refused.value.holder == f"{os.uname().nodename}:{os.getpid()}"
        async with store.lock(name, wait=0) as later:
            assert later.token > lease.token
            await later.release()

    run(main, address)


def test_a_lock_is_renewed_in_the_background(run, address, name, monkeypatch):
    monkeypatch.setattr("dynamo_py.client.locks.RENEW_AFTER_SHARE", 0)
    monkeypatch.setattr("dynamo_py.client.locks.RENEW_RETRY_SHARE", 0.0001)

    async def main(store) -> None:
        locks, writes = store.bucket("strong/locks"), set()
        async with store.lock(name, renew=True) as lease:
            while len(writes) < 3:
                writes.add((await locks.get(name, timeout=PLENTY_S)).siblings[0].dot)
        assert lease.left == 0
        assert not await locks.get(name, timeout=PLENTY_S)

    run(main, address)
