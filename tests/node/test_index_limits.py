"""A value with too many index entries gets one marker instead, and is still found."""

from __future__ import annotations

import math
import random
from datetime import UTC, date, datetime

import pytest
import trio
from msgspec.structs import replace

from backups import back_up, restore
from dynamo_py.backup.places import Folder
from dynamo_py.causality import Dot, Sibling
from dynamo_py.client.scans.conditions import find_message
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.index import index, search
from dynamo_py.storage.replica.index.entries import entry_of, split_entry
from dynamo_py.storage.replica.index.fields import IndexedFields
from dynamo_py.storage.replica.index.index import ENTRIES, ENTRIES_MAX, marker_of
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.keys import bucket_prefix, routing_key
from dynamo_py.wire.terms import sorted_by_term, term_of

MANY = list(range(ENTRIES_MAX + 1))


def stored_entries(node) -> list[bytes]:
    return [row for row, _ in node.copies.store.scan(Space.META, ENTRIES, b"", 10_000).rows]


async def find(bucket, *asked, **options) -> list[str]:
    return [each.key async for each in bucket.find(*asked, **options)]


async def set_index(cluster, store, name: str, fields: str):
    """Index a bucket, wait until every node has built and swept its index, and return it."""
    await store.admin.set_bucket(name, codec="json", index=fields)
    wanted = {("", ""), *((name, field) for field in fields.split(","))}
    every = [node.copies.index.parts for node in cluster.nodes]
    await cluster.wait_for(
        lambda: all(
            set(parts.parts) == wanted and parts.unbuilt() is None and parts.is_swept
            for parts in every
        )
    )
    return store.bucket(name, codec="json")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["items", "strong/items"])
async def test_no_write_stores_more_entries_than_the_limits_allow(make_cluster, tmp_path, name):
    cluster = make_cluster(partitions=2)
    node = await cluster.start("n1")
    half = MANY[: ENTRIES_MAX // 2 + 1]
    oversized = {
        "list": {"a": MANY},
        "fields": {"a": half, "b": half},
        "repeated": {"a": [7] * len(MANY)},
        "terms": {"a": [7, *(f"{number:0300}" for number in range(ENTRIES_MAX - 1))]},
        "k" * 60_000: {"a": [3, 4, 5, 6, 7]},
    }
    markers = sorted(marker_of(routing_key(name, key)) for key in oversized)
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, name, "a,b")

        async def check_and_delete() -> None:
            assert stored_entries(node) == markers
            assert await find(items, "a", 7) == sorted(oversized)
            assert await find(items, "a", -1) == []
            for key, value in oversized.items():
                found = await items.get(key)
                assert found.one() == value
                await items.delete(key, context=found)
            assert stored_entries(node) == []

        for key, value in oversized.items():
            await items.put(key, value)
        await back_up(Folder(tmp_path / "backup"), store)
        await check_and_delete()
        await restore(Folder(tmp_path / "backup"), store)
        await check_and_delete()
        await items.overwrite_many(oversized)
        await check_and_delete()
        await items.overwrite("list", {"a": MANY[:ENTRIES_MAX]})
        assert len(stored_entries(node)) == ENTRIES_MAX


@pytest.mark.slow
async def test_siblings_count_together_and_repair_copies_an_oversized_key(make_cluster):
    cluster = make_cluster(partitions=2)
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "a")
        await items.put("k", {"a": MANY[:600]})
        await items.put("k", {"a": MANY[400:]})
        await cluster.start("n2")
        await cluster.wait_settled()
        marker = marker_of(routing_key("items", "k"))
        await cluster.wait_for(lambda: all(stored_entries(n) == [marker] for n in cluster.nodes))
        assert await find(items, "a", 0) == await find(items, "a", ENTRIES_MAX) == ["k"]
        await items.put("k", {"a": 5}, context=await items.get("k"), w=2)
        assert [len(stored_entries(node)) for node in cluster.nodes] == [1, 1]
        assert marker not in stored_entries(cluster["n1"])
        assert await find(items, "a", 5) == ["k"]


async def test_a_key_is_found_while_adding_and_removing_a_field_changes_its_size(make_cluster):
    cluster = make_cluster(partitions=2)
    node = await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "city")
        await items.put("k", {"city": "Lima", "tags": list(range(40_000))})
        (entry,) = stored_entries(node)
        await set_index(cluster, store, "items", "city,tags")
        assert stored_entries(node) == [marker_of(routing_key("items", "k"))]
        assert await find(items, "city", "Lima") == await find(items, "tags") == ["k"]
        await set_index(cluster, store, "items", "city")
        assert stored_entries(node) == [entry]


@pytest.mark.parametrize("tags", [[7], MANY])
async def test_a_field_that_is_removed_and_soon_indexed_again_misses_no_key(make_cluster, tags):
    """Until the next checkpoint, the store may report the deleted entries as possibly stored."""
    cluster = make_cluster(partitions=2)
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "city,tags")
        await items.put("k", {"city": "Lima", "tags": tags})
        await set_index(cluster, store, "items", "city")
        await set_index(cluster, store, "items", "city,tags")
        assert await find(items, "tags", 7) == ["k"]


async def test_a_write_adds_the_marker_that_the_builder_has_not_added_yet(make_cluster):
    cluster = make_cluster(partitions=2)
    node = await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "city")
        await items.put("k", {"city": "Lima", "tags": MANY})
        node.background.index_builder._permit_to_build = trio.sleep_forever
        await store.admin.set_bucket("items", index="city,tags")
        await items.overwrite("k", {"city": "Rome", "tags": MANY})
        assert await find(items, "city", "Rome") == ["k"]


@pytest.mark.parametrize(("keys_max", "bytes_max"), [(256, 2**20), (256, 300), (2, 2**20)])
async def test_pages_are_the_same_however_oversized_values_are_searched(
    make_cluster, monkeypatch, keys_max, bytes_max
):
    """The three cases: searched by the replica, by partition, and by a scan of the bucket."""
    monkeypatch.setattr(index, "ENTRIES_MAX", 3)
    monkeypatch.setattr(index, "OVERSIZED_KEYS_MAX", keys_max)
    monkeypatch.setattr(index, "OVERSIZED_BYTES_MAX", bytes_max)
    choice = random.Random(1)
    values = {f"k{n:02}": choice.choices(range(20), k=choice.choice((1, 3, 12))) for n in range(16)}
    cluster = make_cluster(partitions=4)
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "a")
        await items.overwrite_many({key: {"a": value} for key, value in values.items()})
        for reverse in (False, True):
            pairs = {(n, key) for key, value in values.items() for n in value if 3 <= n <= 16}
            every = [key for _, key in sorted(pairs, reverse=reverse)]
            asked = find_message(bucket_prefix("items"), "a", 3, 16, reverse=reverse)
            assert await read_pages(store, asked, each_term=True) == every
            assert await read_pages(store, asked, each_term=False) == list(dict.fromkeys(every))


async def read_pages(store, asked: Find, *, each_term: bool) -> list[str]:
    keys, start = [], b""
    while start is not None:
        message = replace(asked, start=start, limit=2, each_term=each_term)
        page = await store._requests.ask(message, timeout_s=10)
        keys += [split_entry(position)[1].decode() for position in page.positions]
        start = page.next_start
    return keys


async def test_index_headers_count_towards_the_limits(make_cluster):
    cluster = make_cluster(partitions=2)
    node = await cluster.start("n1")
    headers = {
        "terms": {"i:f0_bin": b", ".join(b"%d" % number for number in MANY)},
        "names": {f"i:f{number}_bin": b"7" for number in MANY},
    }
    async with cluster.store_at("n1") as store:
        for key, fields in headers.items():
            put = Put(routing_key("riak", key), b"", b"", bytes(16), 0, Quorum(), 0, fields=fields)
            await store._requests.ask(put, timeout_s=10)
        assert len(stored_entries(node)) == 2
        asked = Find(bucket_prefix("riak"), "i:f0_bin", term_of(b"7"), term_of(b"7"))
        assert await read_pages(store, asked, each_term=True) == ["names", "terms"]


@pytest.mark.parametrize("seed", range(4))
def test_a_search_in_steps_finds_the_same_entries_as_a_search_of_every_term(monkeypatch, seed):
    monkeypatch.setattr(search, "STEP_ELEMENTS", 5)
    choice = random.Random(seed)
    pool = [*range(-3, 4), 2**70, -0.0, 1.0, 1.5, -1.5, math.inf, math.nan, True, False, None, {}]
    pool += ["", "a", "a\0", "é", "\uffff", "😀", "x" * 300 + "1", "x" * 300 + "2", b"", b"\0", [1]]
    pool += [date(2020, 1, 1), datetime(2020, 1, 1, 1, tzinfo=UTC), date(1960, 1, 1)]
    for _ in range(200):
        values = choice.choices(pool, k=choice.randrange(30))
        fields = IndexedFields("", ("a",), lambda _, values=values: {"a": values})
        low, high = sorted(term_of(each) or b"" for each in choice.choices(pool, k=2))
        start = choice.choice([b"", entry_of(low, b"k"), entry_of(high, b"j")])
        reverse, each_term = choice.random() < 0.5, choice.random() < 0.5
        asked = Find(b"b\0", "a", low, high, start, reverse=reverse, each_term=each_term)
        finder = search.EntrySearch(fields, asked)
        terms = [term for term in map(term_of, values) if term and low <= term <= (high or term)]
        every = sorted({entry_of(term, b"k") for term in terms}, reverse=reverse)
        wanted = [each for each in (every if each_term else every[:1]) if each in finder.left]
        *pauses, found = finder.steps(b"k", [Sibling(Dot(1, 1, 1), b"v", 0, b"id")], limit=3)
        assert (found, len(pauses)) == (wanted[:3], len(values) // 5)


async def test_other_tasks_run_while_a_long_list_is_searched(make_cluster, monkeypatch):
    events = []

    def note_step(values):
        events.append("step")
        trio.lowlevel.current_trio_token().run_sync_soon(events.append, "other")
        return sorted_by_term(values)

    monkeypatch.setattr(index, "OVERSIZED_BYTES_MAX", 1000)
    monkeypatch.setattr(search, "sorted_by_term", note_step)
    cluster = make_cluster(partitions=2)
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        items = await set_index(cluster, store, "items", "a")
        await items.put("k", {"a": list(range(10 * search.STEP_ELEMENTS))})
        assert await find(items, "a", 30_000) == ["k"]
    assert "step" in events
    assert "step " * 5 not in " ".join(events)
