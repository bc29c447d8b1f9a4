"""Scans: every key once, in order within a group, from wherever an earlier scan stopped."""

from __future__ import annotations

import base64
import re

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.scans import scanning
from dynamo_py.client.scans.scanning import Scanned
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.wire import messages as wire
from dynamo_py.wire.client.values import Scan
from ring import partition_of, position_of

keys = st.binary(min_size=1, max_size=4) | st.text("ab/", min_size=1, max_size=5).map(str.encode)
names = st.sampled_from(["carts", "sorted/carts", "strong/sorted/carts"])


async def collected(scan: Scanned, count: int | None = None) -> list[str | bytes]:
    """The next ``count`` keys, or all."""
    found: list[str | bytes] = []
    while count is None or len(found) < count:
        try:
            found.append(await anext(scan))
        except StopAsyncIteration:
            break
    return found


def as_user(key: bytes) -> str | bytes:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def released_cursor(*fields: object) -> str:
    """A cursor as releases 0.1 and 0.2 wrote them."""
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(fields)).decode()


# --- all keys -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_scan_continues_from_the_cursor_of_any_key(new_memory, monkeypatch):
    monkeypatch.setattr(scanning, "PAGE_KEYS", 3)

    @given(st.sets(keys, max_size=30), names, st.sampled_from([b"", b"a", b"ab"]), st.data())
    @settings(max_examples=60)
    def check(stored, name, prefix, data):
        memory = new_memory()
        for key in stored:
            memory.put(name.encode() + b"\0" + key, b"v")
            memory.put(b"cart\0" + key, b"another bucket")
        bucket = Store(memory).bucket(name)
        expected = {as_user(key) for key in stored if key.startswith(prefix)}
        first = data.draw(st.integers(0, len(expected)))

        async def main() -> None:
            scan = bucket.scan(prefix=prefix)
            before = await collected(scan, first)
            cursor = scan.cursor
            assert expected or cursor is not None, "nobody has looked yet"
            rest = await collected(scan)
            assert scan.cursor is None
            if before:
                assert (cursor is None) == (not rest)
            later = [] if cursor is None else await collected(bucket.scan(prefix, cursor=cursor))
            assert later == rest
            assert set(before) | set(rest) == expected
            assert len(before) + len(rest) == len(expected)

        trio.run(main)

    check()


@pytest.mark.slow
def test_pages_are_full_whatever_is_deleted(new_memory, monkeypatch):
    """A limit that counts deleted keys makes short pages; a cursor that names what was read, and
    not what was returned, skips keys; one that needs its key fails once that is gone."""
    monkeypatch.setattr(scanning, "PAGE_KEYS", 5)
    times = st.lists(st.integers(0, 99).map("{:02}".format), unique=True, max_size=40)

    @given(times, st.randoms(), st.integers(1, 7), st.booleans(), st.booleans(), st.data())
    @settings(max_examples=100)
    def check(stored, random, limit, reverse, has_range, data):
        memory = new_memory()
        orders = Store(memory).bucket("sorted/orders")
        routing = {f"ann/{time}": f"sorted/orders\0ann/{time}".encode() for time in stored}
        live = {key for key in routing if random.random() < 0.6}
        for key, place in routing.items():
            memory.put(place, key.encode() if key in live else None)
            memory.put(place.replace(b"ann/", b"bob/"), b"of another group")
        asked = {"prefix": "ann/", "reverse": reverse, "limit": limit, "values": True}
        if has_range:
            start, stop = sorted(data.draw(st.tuples(*[st.integers(0, 99)] * 2)))
            asked |= {"start": f"ann/{start:02}", "stop": f"ann/{stop:02}"}
            live = {key for key in live if asked["start"] <= key < asked["stop"]}

        async def main() -> None:
            cursor, left = None, sorted(live, reverse=reverse)
            while True:
                scan = orders.scan(**asked, cursor=cursor)
                page = [each async for each in scan]
                assert [each.one() for each in page] == [key.encode() for key in left[:limit]]
                assert [each.key for each in page] == left[:limit]
                left, cursor = left[limit:], scan.cursor
                assert (cursor is None) == (not left)
                if cursor is None:
                    break
                assert re.fullmatch(r"[A-Za-z0-9_-]+", cursor)
                del memory.records[routing[page[-1].key]]

        trio.run(main)

    check()


async def test_keys_that_are_utf8_are_returned_as_text(memory):
    for key in ("é".encode(), b"\xff", b"a\0b"):
        memory.put(b"carts\0" + key, b"v")
    found = await collected(Store(memory).bucket("carts").scan())
    assert set(found) == {"é", b"\xff", "a\0b"}


async def test_an_empty_bucket_has_no_keys(memory):
    scan = Store(memory).bucket("carts").scan()
    assert await collected(scan) == []
    assert scan.cursor is None


async def test_a_scan_continues_after_an_error(memory, monkeypatch):
    monkeypatch.setattr(scanning, "PAGE_KEYS", 2)
    for number in range(20):
        memory.put(b"carts\0%d" % number, b"v")
    fails = iter([False, False, True] * 100)

    def before(message: wire.Message) -> None:
        if next(fails):
            raise NodeUnavailable("gone")

    memory.before = before
    scan = Store(memory).bucket("carts").scan()
    found: list[str | bytes] = []
    errors = 0
    while True:
        try:
            found.append(await anext(scan))
        except StopAsyncIteration:
            break
        except NodeUnavailable:
            errors += 1
    assert errors
    assert sorted(found, key=str) == sorted((str(number) for number in range(20)), key=str)


async def test_many_keys_are_read_and_deleted_by_a_scan_of_values(memory):
    orders = Store(memory).bucket("sorted/orders", codec="json")
    for number in range(5):
        await orders.put(f"ann/{number}", number)
    await orders.put("bob/1", 1)
    found = await orders.get_many(orders.scan("ann/", values=True))
    assert {key: each.one() for key, each in found.items()} == {f"ann/{n}": n for n in range(5)}
    assert len(await orders.delete_many(orders.scan("ann/", values=True, limit=4))) == 4
    assert await collected(orders.scan()) in (["ann/4", "bob/1"], ["bob/1", "ann/4"])


async def test_values_are_as_a_get_returns_them(memory):
    carts = Store(memory).bucket("carts", codec="json", resolver="union")
    await carts.put("alice", ["apples"])
    await carts.put("alice", ["pears"])
    await carts.counter("visits").add(1)
    got = await carts.get("alice")
    scanned = await anext(carts.scan("alice", values=True))
    assert scanned.one() == got.one() == ["apples", "pears"]
    assert scanned.context == got.context
    assert scanned.siblings == got.siblings


# --- what nodes are asked -------------------------------------------------------------------------


def scans(memory) -> list[Scan]:
    return [message for message in memory.asked if isinstance(message, Scan)]


async def test_a_group_is_read_in_its_partition_alone(memory):
    for number in range(100):
        memory.put(b"sorted/orders\0ann/%02d" % number, b"v")
    orders = Store(memory).bucket("sorted/orders")
    assert await collected(orders.scan("ann/", limit=20)) == [f"ann/{n:02}" for n in range(20)]
    (asked,) = scans(memory)
    assert asked.partition == partition_of(position_of(b"sorted/orders\0ann/"), 8)
    assert asked.limit == 21
    found = await collected(orders.scan(start="ann/20", stop="ann/23"))
    assert found == ["ann/20", "ann/21", "ann/22"]
    assert len(scans(memory)) == 2


async def test_several_partitions_are_read_at_once(memory):
    for number in range(100):
        memory.put(b"carts\0%d" % number, b"v")
    in_flight, most, ask = 0, 0, memory.ask

    async def watch(message: wire.Message, *, timeout_s: float) -> wire.Message:
        nonlocal in_flight, most
        in_flight += 1
        most = max(most, in_flight)
        await trio.testing.wait_all_tasks_blocked()
        in_flight -= 1
        return await ask(message, timeout_s=timeout_s)

    memory.ask = watch
    assert len(await collected(Store(memory).bucket("carts").scan())) == 100
    assert 4 <= most <= scanning.CONCURRENT_PARTITIONS_MAX


async def test_what_is_read_ahead_is_bounded(new_memory, monkeypatch):
    """Large values are read one partition after the other, and nothing while nobody asks."""
    monkeypatch.setattr(scanning, "AHEAD_BYTES_MAX", 1000)
    monkeypatch.setattr(scanning, "AHEAD_KEYS_MAX", 5)
    for size_bytes, values in ((2000, True), (1, False)):
        memory = new_memory()
        for number in range(100):
            memory.put(b"carts\0%d" % number, bytes(size_bytes))
        scan = Store(memory).bucket("carts").scan(values=values)
        await anext(scan)
        await anext(scan)
        assert len(scans(memory)) <= (1 if values else 2)
        assert max(len(scan._ahead), 1) < 1 + scanning.CONCURRENT_PARTITIONS_MAX
        assert len(await collected(scan)) == 98


async def test_a_node_that_sends_no_records_is_named(memory):
    memory.put(b"carts\0alice", b"v")
    ask = memory.ask

    async def without_records(message: wire.Message, *, timeout_s: float) -> wire.Message:
        page = await ask(message, timeout_s=timeout_s)
        return msgspec.structs.replace(page, records=[])

    memory.ask = without_records
    with pytest.raises(WrongState, match="upgrade it"):
        await collected(Store(memory).bucket("carts").scan(values=True))


# --- cursors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "cursor",
    [
        "not base64!",
        "é",
        5,
        released_cursor(b"\xff"),
        released_cursor(-1, b""),
        released_cursor(0, "text"),
        released_cursor(0, b"", 1, 1),
    ],
)
def test_a_wrong_cursor_is_refused(memory, cursor):
    with pytest.raises(InvalidRequest, match="not a cursor"):
        Store(memory).bucket("carts").scan(cursor=cursor)


async def test_cursors_of_earlier_releases_go_on_working(memory):
    for number in range(20):
        memory.put(b"carts\0%d" % number, b"v")
    carts = Store(memory).bucket("carts")
    every = await collected(carts.scan())
    for at, key in enumerate(every):
        routing = b"carts\0" + key.encode()
        cursor = released_cursor(partition_of(position_of(routing), 8), routing)
        assert await collected(carts.scan(cursor=cursor)) == every[at + 1 :]
    assert await collected(carts.scan(cursor=released_cursor(0, b""))) == every
    assert await collected(carts.scan(cursor=released_cursor(10**6, b""))) == []
    with pytest.raises(InvalidRequest, match="another scan"):
        carts.scan(cursor=released_cursor(0, b"users\0alice"))


async def test_a_cursor_of_another_scan_is_refused(memory):
    for name in ("sorted/orders", "sorted/others", "orders"):
        for number in range(5):
            memory.put(f"{name}\0ann/{number}".encode(), b"v")
    store = Store(memory)
    orders = store.bucket("sorted/orders")
    scan = orders.scan("ann/", limit=2)
    await collected(scan)
    others = [
        (store.bucket("sorted/others"), {"prefix": "ann/"}),
        (store.bucket("orders"), {"prefix": "ann/"}),
        (orders, {"prefix": "bob/"}),
        (orders, {"prefix": "ann/", "reverse": True}),
        (orders, {"prefix": "ann/", "start": "ann/1"}),
    ]
    for bucket, asked in others:
        with pytest.raises(InvalidRequest, match="another scan"):
            bucket.scan(**asked, cursor=scan.cursor)
    rest = orders.scan("ann/", values=True, cursor=scan.cursor)
    assert [each.key async for each in rest] == ["ann/2", "ann/3", "ann/4"]


async def test_no_cursor_leaves_the_prefix(memory):
    """A browser may send anything: here a cursor whose key was changed."""
    for key in ("ann/1", "ann/2", "bob/1", "aaa/1"):
        memory.put(f"sorted/orders\0{key}".encode(), b"v")
    orders = Store(memory).bucket("sorted/orders")
    scan = orders.scan("ann/", limit=1)
    await collected(scan)
    digest, partitions, _ = msgspec.msgpack.decode(base64.urlsafe_b64decode(scan.cursor + "=="))
    for key in (b"", b"aaa/0", b"bob/0", b"\xff"):
        packed = msgspec.msgpack.encode((digest, partitions, key))
        forged = base64.urlsafe_b64encode(packed).decode().rstrip("=")
        assert set(await collected(orders.scan("ann/", cursor=forged))) <= {"ann/1", "ann/2"}


@pytest.mark.parametrize("partitions", [2, 8, 32])
async def test_a_cursor_holds_where_the_data_was_restored(new_memory, partitions):
    """Nothing is missing in a cluster that is divided otherwise; in a group nothing comes twice."""

    def filled(count: int) -> Store:
        memory = new_memory()
        memory.partitions = count
        for number in range(50):
            memory.put(b"carts\0%02d" % number, b"v")
            memory.put(b"sorted/carts\0ann/%02d" % number, b"v")
        return Store(memory)

    store, restored = filled(8), filled(partitions)
    for name, prefix in (("carts", ""), ("sorted/carts", "ann/")):
        scan = store.bucket(name).scan(prefix, limit=20)
        before = await collected(scan)
        after = await collected(restored.bucket(name).scan(prefix, cursor=scan.cursor))
        assert len({*before, *after}) == 50
        if partitions == 8 or prefix:
            assert len(before + after) == 50


# --- wrong input ----------------------------------------------------------------------------------

REFUSED = {
    "store.bucket('sorted/carts').scan('ann/', reverse=True)": ("carts", {"reverse": True}),
    "scan('bob/', reverse=True)": ("sorted/orders", {"prefix": "bob", "reverse": True}),
    "scan(start='ann/1', stop='ann/2')": ("sorted/orders", {"start": "ann/5", "stop": "bob/5"}),
    "scan(start='5/1', stop='5/2')": ("sorted/orders", {"start": "5", "stop": "7"}),
    "scan('ann/', start='ann/5')": ("sorted/orders", {"prefix": "ann/", "start": "5"}),
    "scan('ann/', stop='ann/5')": ("orders", {"prefix": "ann/", "stop": "5"}),
    "scan(start='a', stop='b')": ("orders", {"start": "b", "stop": "a"}),
    "limit: a whole number from 1 on": ("orders", {"limit": 0}),
    "limit: a whole number from 1 on, not '20'": ("orders", {"limit": "20"}),
    "a key is str or bytes": ("orders", {"start": 5}),
}


@pytest.mark.parametrize("advice", REFUSED)
def test_wrong_input_is_answered_with_the_call_that_works(memory, advice):
    name, asked = REFUSED[advice]
    store = Store(memory)
    with pytest.raises(InvalidRequest) as refused:
        store.bucket(name).scan(**asked)
    assert advice in refused.value.message
    assert "\n" not in refused.value.message
    if "scan(" in advice:
        call = advice if advice.startswith("store.") else f"bucket.{advice}"
        found = eval(call, {"store": store, "bucket": store.bucket(name)})
        assert isinstance(found, Scanned)


@pytest.mark.parametrize("prefix", ["\ud800", 5, None])
def test_a_wrong_prefix_is_refused(memory, prefix):
    with pytest.raises(InvalidRequest):
        Store(memory).bucket("carts").scan(prefix=prefix)


async def test_a_bound_names_the_group(memory):
    for key in ("ann/1", "ann/2", "ann/3", "anna/2", "bob/2"):
        memory.put(f"sorted/orders\0{key}".encode(), b"v")
    orders: Bucket = Store(memory).bucket("sorted/orders")
    assert await collected(orders.scan(start="ann/2")) == ["ann/2", "ann/3"]
    assert await collected(orders.scan(stop="ann/2")) == ["ann/1"]
    assert await collected(orders.scan(stop="ann/3", reverse=True)) == ["ann/2", "ann/1"]
    assert {message.prefix for message in scans(memory)} == {b"sorted/orders\0ann/"}


async def test_a_page_with_values_is_deleted_by_its_keys(memory):
    carts = Store(memory).bucket("carts")
    await carts.overwrite_many({"ann": b"apples", "bob": b"pears"})
    page = await collected(carts.scan("a", values=True))
    assert list(await carts.delete_many(page)) == ["ann"]
    assert await collected(carts.scan()) == ["bob"]


@pytest.mark.parametrize(("scans", "wait_s_max"), [(1, 0.2), (24, 2.0)])
async def test_scans_prefetch_less_while_their_pages_queue(
    new_memory, autojump_clock, scans, wait_s_max
):
    memory, node, waits_s = new_memory(), trio.Lock(), []
    memory.partitions, answer = 32, memory.ask

    async def ask(message, *, timeout_s):
        started_s = trio.current_time()
        async with node:
            await trio.sleep(0.01)
        waits_s.append(trio.current_time() - started_s)
        return await answer(message, timeout_s=timeout_s)

    memory.ask = ask
    await memory.in_parallel(Store(memory).bucket("b").count, scans)
    assert 0.15 < max(waits_s) < wait_s_max, "16 pages take 0.16 s"


@pytest.mark.parametrize(("slow_every", "page_s"), [(1, 0.6), (4, 0.3)])
async def test_a_lone_scan_keeps_prefetching_from_distant_replicas(
    new_memory, autojump_clock, slow_every, page_s
):
    memory = new_memory()
    memory.partitions, answer = 64, memory.ask

    async def ask(message, *, timeout_s):
        await trio.sleep(0 if (message.partition + 1) % slow_every else page_s)
        return await answer(message, timeout_s=timeout_s)

    memory.ask = ask
    with trio.fail_after(6.5 * page_s):
        await Store(memory).bucket("b").count()
