"""Indexes on real nodes: they have what the records have, whatever changed these."""

from __future__ import annotations

import json
import math
import random

import pytest
import trio

from dynamo_py.causality import EMPTY, Dot, Sibling, encode_record
from dynamo_py.client.scans.conditions import ANY, find_message
from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.requests.coordinator.multi_key import find as find_coordinator
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.storage.replica.index.index import ENTRY_RECORDS_BYTES_MAX
from dynamo_py.storage.replica.index.index_parts import COMPLETE
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.peer.replicas import ReplicaPut

BUCKET = "people"
CITIES = ["Berlin", "Lima", "Paris", "Rome"]


async def find(store, *asked, limit=7, **options) -> list[str]:
    """All keys that are found, page by page."""
    found, cursor = [], None
    while True:
        people = store.bucket(BUCKET, codec="raw")
        page = people.find(*asked, limit=limit, cursor=cursor, **options)
        found += [each.key async for each in page]
        cursor = page.cursor
        if cursor is None:
            return found


async def index(store, fields="city,age", codec="json") -> None:
    await store.admin.set_bucket(BUCKET, codec=codec, index=fields)


async def wait_indexed(cluster) -> None:
    """Wait until all nodes know of the index, and have built it."""
    await cluster.wait_for(
        lambda: all(
            n.view.buckets.indexed()
            and {BUCKET} <= {name for name, _ in n.copies.index.parts.parts}
            and n.copies.index.parts.unbuilt() is None
            and n.copies.index.parts.is_swept
            for n in cluster.nodes
        )
    )


async def change_randomly(bucket, people, steps, seed) -> None:
    """Put and delete, and note in ``people`` what there is."""
    choice = random.Random(seed)
    for _ in range(steps):
        name = f"p{choice.randrange(40)}"
        if choice.random() < 0.3:
            await bucket.delete(name, context=await bucket.get(name))
            people.pop(name, None)
        else:
            people[name] = {"city": choice.choice(CITIES), "age": choice.randrange(20, 60)}
            await bucket.overwrite(name, people[name])


async def check(store, people) -> None:
    """Compare what is found with ``people``."""
    for city in CITIES:
        there = sorted(name for name, each in people.items() if each["city"] == city)
        assert await find(store, "city", city, city) == there
    by_age = sorted(people, key=lambda name: (people[name]["age"], name))
    assert await find(store, "age") == by_age
    assert await find(store, "age", reverse=True, limit=3) == by_age[::-1]
    older = [name for name in by_age if 30 <= people[name]["age"] <= 39]
    assert await find(store, "age", 30, 39) == older


@pytest.mark.slow
async def test_what_is_found_is_what_the_records_have(cluster):
    await cluster.start_many(3)
    people: dict = {}
    async with cluster.store_at("n1") as store:
        bucket = store.bucket(BUCKET, codec="json")
        await change_randomly(bucket, people, 100, seed=1)  # Before there is an index.
        await index(store)
        await check(store, people)
        await change_randomly(bucket, people, 100, seed=2)
        await check(store, people)
        await wait_indexed(cluster)
        await check(store, people)
        await cluster.stop("n2")
        await change_randomly(bucket, people, 100, seed=3)
        await check(store, people)
        await cluster.start("n2")
        await cluster.wait_settled()
        await cluster.stop("n3")
        await check(store, people)


@pytest.mark.slow
async def test_the_first_find_has_an_index_built_without_further_permits(cluster):
    await cluster.start_many(3)
    permits = trio.Semaphore(0)
    for node in cluster.nodes:
        node.background.index_builder._permit = permits.acquire
    async with cluster.store_at("n1") as store:
        await store.bucket(BUCKET, codec="json").overwrite("ann", {"city": "Lima"})
        await index(store)
        await cluster.wait_for(
            lambda: all(n.copies.index.parts.unbuilt() is not None for n in cluster.nodes)
        )
        assert await find(store, "city") == ["ann"]
        for _ in cluster.nodes:
            permits.release()
        await wait_indexed(cluster)


@pytest.mark.slow
async def test_nodes_that_join_have_the_entries_of_their_partitions(cluster):
    await cluster.start_many(1)
    people: dict = {}
    async with cluster.store_at("n1") as store:
        await index(store)
        bucket = store.bucket(BUCKET, codec="json")
        await change_randomly(bucket, people, 100, seed=1)
        for name in ("n2", "n3", "n4"):
            await cluster.start(name)
            await check(store, people)
        await cluster.wait_settled()
        await check(store, people)


@pytest.mark.slow
async def test_an_index_is_rebuilt_where_a_release_without_it_has_written(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        bucket = store.bucket(BUCKET, codec="json")
        await bucket.overwrite("ann", {"city": "Lima"})
        await wait_indexed(cluster)
        node = cluster["n1"]
        node.copies.replica._derive = lambda *change: ()
        node.copies.store._batch_rows.clear()
        await bucket.overwrite("ann", {"city": "Rome"})
    await cluster.stop("n1")
    await cluster.start("n1")
    parts = cluster["n1"].copies.index.parts
    async with cluster.store_at("n1") as store:
        assert await find(store, "city", "Rome", "Rome") == ["ann"]
        await wait_indexed(cluster)
        assert all(part.built == COMPLETE for part in parts.parts.values())
        assert await find(store, "city", "Rome", "Rome") == ["ann"]
        assert await find(store, "city") == ["ann"]


async def test_an_index_that_was_built_outlasts_a_restart(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        await store.bucket(BUCKET, codec="json").overwrite("ann", {"city": "Lima"})
        await wait_indexed(cluster)
        await store.bucket("other").put("key", b"")  # This commits the index's progress too.
    await cluster.crash("n1")
    node = await cluster.start("n1")
    assert node.copies.index.parts.unbuilt() is None


async def test_entries_of_a_field_that_is_indexed_no_longer_are_removed(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        await store.bucket(BUCKET, codec="json").overwrite("ann", {"city": "Lima", "age": 40})
        await index(store, "age")
        await wait_indexed(cluster)
        assert await find(store, "age") == ["ann"]
        with pytest.raises(InvalidRequest, match="bucket ensure-index people city`"):
            await find(store, "city")


@pytest.mark.parametrize(
    "value", [b"no JSON", b"[1]", json.dumps({"town": "Lima"}).encode(), b'{"city": null}', b""]
)
async def test_values_without_the_field_are_stored_without_an_entry(cluster, value):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        await store.bucket(BUCKET, codec="raw").overwrite("odd", value)
        await store.bucket(BUCKET, codec="json").overwrite("ann", {"city": "Lima"})
        assert await find(store, "city") == ["ann"]


@pytest.mark.parametrize(
    "value",
    [
        b'{"city": "Lima", "score": NaN}',
        b'{"city": "Lima", "age": Infinity}',
        b'{"city": "Lima", "age": 1e999}',
        rb'{"city": "Lima", "age": "\ud800"}',
        '{"city": "Lima"}'.encode("utf-8-sig"),
        '{"city": "Lima"}'.encode("utf-16"),
    ],
)
async def test_whatever_a_get_can_read_is_found(cluster, value):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        await store.bucket(BUCKET, codec="raw").overwrite("ann", value)
        assert (await store.bucket(BUCKET).get("ann")).one()["city"] == "Lima"
        assert await find(store, "city", "Lima") == ["ann"]


@pytest.mark.parametrize("field", ['size in "', "a\\b", "a\tb", "a.b", "é"])
async def test_a_field_may_have_any_name(cluster, field):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store, field)
        await store.bucket(BUCKET).overwrite("ann", {field: 1})
        assert await find(store, field, 1) == ["ann"]


async def test_a_range_of_numbers_may_lack_an_end(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        for name, age in {"ann": -1, "bo": 10**30, "cy": "old"}.items():
            await store.bucket(BUCKET).overwrite(name, {"age": age})
        assert await find(store, "age", 0, None) == ["bo"]
        assert await find(store, "age", None, 0) == ["ann"]
        assert await find(store, "age", 0, math.inf) == ["bo"]
        assert await find(store, "age", -math.inf, 0) == ["ann"]
        with pytest.raises(InvalidRequest, match='such as "city,age"'):
            await index(store, ["city", "age"])


async def test_an_element_of_a_list_is_found_and_each_key_comes_once(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store, "tags", codec="cbor")
        bucket = store.bucket(BUCKET, codec="cbor")
        await bucket.overwrite("one", {"tags": ["b", "a", "c"]})
        await bucket.overwrite("two", {"tags": ["b"]})
        assert await find(store, "tags", "b", "b") == ["one", "two"]
        assert await find(store, "tags", limit=1) == ["one", "two"]
        assert await find(store, "tags", limit=1, reverse=True) == ["one", "two"]


async def test_expired_values_are_not_found(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        bucket = store.bucket(BUCKET, codec="json")
        await bucket.overwrite("ann", {"city": "Lima"}, ttl=0.3)
        with trio.fail_after(5):
            while (await bucket.get("ann")).exists:  # noqa: ASYNC110
                await trio.sleep(0.02)
        assert await find(store, "city") == []


@pytest.mark.parametrize("after", ["Lima", "Tokyo"])
async def test_a_value_that_changes_while_it_is_looked_for_is_found(cluster, after):
    padding = "x" * ENTRY_RECORDS_BYTES_MAX  # Such a record is not sent with its entry.
    node = await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store)
        bucket = store.bucket(BUCKET, codec="json")
        await bucket.overwrite("ann", {"city": "Rome", "padding": padding})
        coordinator = node.coordinators.main
        get = coordinator.get_all

        async def change_and_get(*asked, **options):
            await bucket.overwrite("ann", {"city": after, "padding": padding})
            return await get(*asked, **options)

        coordinator.get_all = change_and_get
        assert await find(store, "city") == ["ann"]
        assert await find(store, "city", reverse=True) == ["ann"]
        assert await find(store, "city", "Rome") == []


async def found_at(node, city: str) -> list[tuple[bytes, bytes]]:
    """Return the keys and records of the first page that ``node`` finds for a city."""
    asked = find_message(f"{BUCKET}\0".encode(), "city", city, ANY, reverse=False)
    page = await node.client_service.requests.ask(asked, timeout_s=20)
    return list(zip(page.keys, page.records, strict=True))


def record_gets(node) -> list[bytes]:
    """Return a list that collects the keys which the finds of ``node`` read with gets."""
    keys, get_all = [], node.coordinators.main.get_all

    async def recording(gets, **options):
        keys.extend(get.key for get in gets)
        return await get_all(gets, **options)

    node.coordinators.main.get_all = recording
    return keys


@pytest.mark.slow
async def test_records_that_come_with_entries_are_the_newest(cluster):
    await cluster.start_many(4)
    choice, newest = random.Random(1), {}
    async with cluster.store_at("n1") as store:
        await index(store)
        await wait_indexed(cluster)
    view = cluster["n1"].view
    for number in range(16):
        key, record = f"{BUCKET}\0p{number:02}".encode(), EMPTY
        partition = view.partition_of(key)
        primaries = [n for n in cluster.nodes if view.is_primary(partition, n.view.me)]
        for version in range(1, 4):  # Each write may miss one replica.
            city = choice.choice([*CITIES[:2], None])
            value = city and json.dumps({"city": city, "version": version}).encode()
            sibling = Sibling(Dot(1, 0, version), value, version, bytes([version]))
            record = record.update(record.context(), sibling)
            newest[key] = city, encode_record(record)
            for node in choice.sample(primaries, choice.choice((2, 3))):
                node.copies.replica.merge([ReplicaPut(partition, key, 0, newest[key][1])], None)
    for node in cluster.nodes:
        for city in CITIES[:2]:
            expected = [(key, record) for key, (its, record) in newest.items() if its == city]
            assert await found_at(node, city) == expected


@pytest.mark.slow
async def test_a_find_sees_the_deletes_that_only_its_coordinator_has(cluster):
    await cluster.start_many(4)
    async with cluster.store_at("n1") as store:
        await store.admin.set_bucket(BUCKET, codec="json", index="city", r=1)
        await wait_indexed(cluster)
    coordinator = cluster["n1"]
    stored = EMPTY.update(EMPTY.context(), Sibling(Dot(1, 0, 1), b'{"city":"Rome"}', 1, b"1"))
    deleted = stored.update(stored.context(), Sibling(Dot(1, 0, 2), None, 2, b"2"))
    view, expected = coordinator.view, []
    for number in range(16):
        key = f"{BUCKET}\0p{number:02}".encode()
        partition = view.partition_of(key)
        for node in (n for n in cluster.nodes if view.is_primary(partition, n.view.me)):
            record = encode_record(deleted if node is coordinator else stored)
            node.copies.replica.merge([ReplicaPut(partition, key, 0, record)], None)
        if not view.is_primary(partition, view.me):
            expected.append(key)
    assert [key for key, _ in await found_at(coordinator, "Rome")] == expected


@pytest.mark.parametrize(
    ("bucket", "size_bytes", "gets"),
    [(BUCKET, 10, 0), (BUCKET, ENTRY_RECORDS_BYTES_MAX // 3, 2), ("strong/people", 10, 4)],
)
async def test_only_large_and_strong_records_need_gets(cluster, bucket, size_bytes, gets):
    node = await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await store.admin.set_bucket(bucket, codec="json", index="city")
        for key in "abcd":
            value = {"city": "Rome", "padding": "x" * size_bytes}
            await store.bucket(bucket, codec="json").overwrite(key, value)
        read = record_gets(node)
        assert len([each async for each in store.bucket(bucket).find("city", "Rome")]) == 4
        assert len(read) == gets


@pytest.mark.slow
async def test_a_spare_node_is_asked_only_if_another_node_fails(cluster, monkeypatch):
    monkeypatch.setattr(find_coordinator, "SPARE_S", math.inf)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await index(store)
        await store.bucket(BUCKET, codec="json").put("ann", {"city": "Rome"}, w=3)
    await wait_indexed(cluster)
    asked, faults, ask = [], {}, Peers.ask

    def ask_or_fail(self, view, node, message, *, wait_s, on_reply):
        fault = None
        if isinstance(message, GetEntries):
            asked.append(view.name_of(node))
            fault = faults.get(asked[-1])
        if fault == "down":
            on_reply(NodeUnavailable("the node is down"))
        elif fault is None:
            ask(self, view, node, message, wait_s=wait_s, on_reply=on_reply)

    async def nodes_asked(hedge_s: float, **new_faults: str) -> list[str]:
        monkeypatch.setattr(find_coordinator, "HEDGE_S", hedge_s)
        asked.clear()
        faults.clear()
        faults.update(new_faults)
        assert len(await found_at(cluster["n1"], "Rome")) == 1
        return sorted(asked)

    monkeypatch.setattr(Peers, "ask", ask_or_fail)
    assert await nodes_asked(math.inf, n3="silent") == ["n1", "n2", "n3"]
    assert await nodes_asked(math.inf) == ["n1", "n2"]
    assert await nodes_asked(0.001, n2="silent") == ["n1", "n2", "n3"]
    assert await nodes_asked(math.inf) == ["n1", "n3"]
    assert await nodes_asked(math.inf, n3="down") == ["n1", "n2", "n3"]


async def test_a_field_that_is_named_while_another_is_indexed_has_all_its_entries(make_cluster):
    cluster = make_cluster(partitions=1)
    node = await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        people = {f"p{number:03}": {"city": "Lima", "age": number} for number in range(250)}
        await store.bucket(BUCKET, codec="json").overwrite_many(people)
        builder = node.background.index_builder
        permit, pages = builder._permit, []

        async def name_another_field():
            await permit()
            pages.append(None)
            if len(pages) == 2:
                await index(store, "city,age")

        builder._permit = name_another_field
        await index(store, "city")
        await wait_indexed(cluster)
        assert ("people", "age") in node.copies.index.parts.parts
        assert await find(store, "age", limit=100) == list(people)


async def test_a_find_names_no_part_of_a_bucket(cluster):
    """Who may read the keys ``home_…`` alone would learn what others have in ``home_city``."""
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await index(store, "city,home_city")
        with pytest.raises(InvalidRequest, match="whole bucket"):
            await store._requests.ask(Find(b"people\0home_", "city", b"", b""), timeout_s=5)
