"""Backups of whole clusters: what is in them, and what a restoration makes of what is there."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path
from shutil import copytree

import pytest

from backups import back_up, restore, survey
from dynamo_py.backup import taking
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import faults_in, read_manifest, rows_of
from dynamo_py.backup.restore import restoring
from dynamo_py.backup.restore.comparing import KeyStatus
from dynamo_py.causality import timestamp_at
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.backups import (
    EXPIRED,
    RestoreMany,
    SavedKey,
    SavedValue,
)

pytestmark = pytest.mark.slow

RELEASED = Path(__file__).parents[1] / "released"
CENTURY_S = 100 * 365 * 24 * 3600
KEYS = [f"key{number}" for number in range(60)]


EVERY_KIND = {
    **{key: [key.encode()] for key in KEYS},
    "siblings": [b"one", b"two", b"\xff"],
    "lasting": [b"x"],
    "counter": 5,
    "set": {"a", "b"},
    "map": {"visits": 2},
    "large": (bytes(1024 * 1024),),
}
"""What `put_every_kind` puts, as `contents` returns it."""


async def put_every_kind(store) -> None:
    plain, sized = store.bucket("plain"), store.bucket("sized")
    for key in KEYS:
        await plain.put(key, key.encode())
    for value in (b"one", b"two", b"\xff"):
        await plain.put("siblings", value)
    await plain.put("gone", b"x")
    await plain.delete("gone")
    await plain.put("lasting", b"x", ttl=CENTURY_S)
    await plain.counter("counter").add(5)
    await plain.set_of("set").add("a", "b")
    async with plain.map("map").change() as changes:
        changes.counter("visits").add(2)
    await sized.put("large", bytes(1024 * 1024))
    await store.admin.set_bucket("sized", ttl=1000, codec="json")


async def contents(store) -> dict[str, object]:
    """What readers see, in both buckets."""
    plain = store.bucket("plain")
    values = {
        key: sorted((await plain.get(key)).values)
        for key in [k async for k in plain.scan()]
        if key not in ("counter", "set", "map")
    }
    large = await store.bucket("sized", codec="raw").get("large")
    return values | {
        "counter": await plain.counter("counter").value(),
        "set": await plain.set_of("set").value(),
        "map": await plain.map("map").value(),
        "large": large.values,
    }


async def test_a_backup_of_each_release_restores(cluster, tmp_path):
    """`test_a_backup_restores_into_another_cluster` has made it, in release 0.3."""
    place = Folder(Path(copytree(RELEASED / "backup-1", tmp_path / "backup")))
    manifest = read_manifest(place)
    assert not any(faults_in(place, manifest))
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await restore(place, store)
        assert await contents(store) == EVERY_KIND


async def test_a_backup_restores_into_another_cluster(make_cluster, tmp_path):
    cluster, other = make_cluster(), make_cluster(partitions=16, cluster="other")
    place = Folder(tmp_path / "backup")
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await put_every_kind(store)
        assert await contents(store) == EVERY_KIND
        manifest = await back_up(place, store)
    assert manifest.keys == {"plain": len(KEYS) + 5, "sized": 1}
    await other.start("m1", data_dir=str(tmp_path / "other"))
    async with other.store_at("m1") as store:
        assert await restore(place, store) == len(KEYS) + 6
        assert await contents(store) == EVERY_KIND
        assert (await store.admin.buckets())["sized"].ttl == 1000


@pytest.mark.parametrize("forget_after_s", [3600, 0.05], ids=["at once", "collected"])
async def test_what_is_there_decides_what_a_restoration_does(
    forget_after_s, make_cluster, tmp_path
):
    """The same whether the tombstones of deleted keys are still there or not."""
    cluster = make_cluster(forget_after_s=forget_after_s, exchange_interval_s=0.2)
    place = Folder(tmp_path / "backup")
    await cluster.start_many(2)
    async with cluster.store_at("n1") as store:
        bucket = store.bucket("plain")
        for key in ("same", "later", "deleted"):
            await bucket.put(key, b"old")
        await back_up(place, store)

        def holds_tombstone() -> bool:
            key = b"plain\0deleted"
            return any(n.replica.get(n.view.partition_of(key), key) for n in cluster.nodes)

        async def change() -> None:
            await bucket.overwrite("later", b"new")
            await bucket.delete("deleted")
            await bucket.overwrite("other", b"new")
            if forget_after_s < 1:
                await cluster.wait_for(lambda: not holds_tombstone())
            assert holds_tombstone() == (forget_after_s > 1)

        async def found() -> dict[str, bytes]:
            return {key: (await bucket.get(key)).one() for key in [k async for k in bucket.scan()]}

        await change()
        statuses = (KeyStatus.SAME, KeyStatus.NEWER, KeyStatus.MISSING, KeyStatus.EXTRA)
        assert await survey(place, store) == dict.fromkeys(statuses, 1)
        await restore(place, store)
        assert await found() == {
            "same": b"old",
            "later": b"new",
            "deleted": b"old",
            "other": b"new",
        }
        for _ in range(2):  # A second time too.
            await change()
            await restore(place, store, replaces=True)
            assert await found() == {"same": b"old", "later": b"old", "deleted": b"old"}
        assert await restore(place, store, Scope(("plain",)), rename_to="copy") == 3
        assert [key async for key in store.bucket("copy").scan()]


@pytest.mark.parametrize("scope", [Scope(), Scope(("carts/shop",))], ids=["all", "one"])
async def test_a_bucket_comes_back_with_its_type(make_cluster, tmp_path, scope):
    cluster, other = make_cluster(), make_cluster(cluster="other")
    place, shop = Folder(tmp_path / "backup"), Scope(("carts/shop",))
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await store.admin.set_bucket("carts/", codec="json")
        await store.bucket("carts/shop").put("ann", ["apples"])
        await back_up(place, store, scope)
    await other.start("m1", data_dir=str(tmp_path / "other"))
    async with other.store_at("m1") as store:
        await restore(place, store, shop, replaces=True)
        assert (await store.admin.buckets())["carts/"].codec == "json"
        await store.admin.set_bucket("carts/", codec="cbor")
        await restore(place, store, shop, replaces=True)
        assert (await store.admin.buckets())["carts/"].codec == "cbor", "others may have this type"


@pytest.mark.parametrize("name", ["plain", "strong/seats"])
async def test_what_was_restored_stays_where_the_first_nodes_clock_is_ahead(
    cluster, tmp_path, monkeypatch, name
):
    async def ahead(requests, now=restoring.hybrid_time) -> int:
        return await now(requests) + timestamp_at(5000)

    monkeypatch.setattr(restoring, "hybrid_time", ahead)
    place = Folder(tmp_path / "backup")
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        bucket = store.bucket(name)
        await bucket.overwrite_many({"changed": b"old", "deleted": b"old"})
        await bucket.counter("counter").add(5)
        await back_up(place, store)
        await bucket.counter("counter").add(2)
        await bucket.overwrite("changed", b"new")
        await bucket.delete("deleted")
        await restore(place, store, replaces=True)
        assert [(await bucket.get(key)).one() for key in ("changed", "deleted")] == [b"old"] * 2
        assert await bucket.counter("counter").add(1) == 6


async def test_strong_buckets_are_restored_key_by_key(cluster, tmp_path):
    place = Folder(tmp_path / "backup")
    await cluster.start_many(2)
    async with cluster.store_at("n1") as store:
        seats = store.bucket("strong/seats")
        await seats.put("12A", b"alice")
        await seats.put("12B", b"bob")
        await seats.counter("left").add(7)
        await back_up(place, store)
        await seats.delete("12A")
        await seats.overwrite("12B", b"carol")
        await seats.delete("left")
        assert await restore(place, store) == 2
        assert (await seats.get("12A")).one() == b"alice"
        assert (await seats.get("12B")).one() == b"carol"
        assert await seats.counter("left").add(1) == 8


async def test_an_interrupted_backup_resumes(make_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(taking, "FILE_S", 0.0)  # A file for each page.
    cluster, place = make_cluster(), Folder(tmp_path / "backup")
    await cluster.start("n1")

    def interrupt(taken) -> None:
        if taken.keys >= 20:
            raise KeyboardInterrupt

    async with cluster.store_at("n1") as store:
        bucket = store.bucket("plain")
        for key in KEYS:
            await bucket.put(key, key.encode())
        with pytest.RaisesGroup(KeyboardInterrupt, allow_unwrapped=True, flatten_subgroups=True):
            await back_up(place, store, on_progress=interrupt)
        with pytest.raises(WrongState, match="unfinished"):
            read_manifest(place)
        with pytest.raises(WrongState, match="other buckets"):
            await back_up(place, store, Scope(("plain",)))
        manifest = await back_up(place, store)
        rows = Counter(row.key for file in manifest.records for row in rows_of(place, file))
        assert rows == dict.fromkeys(KEYS, 1)
        with pytest.raises(WrongState, match="finished"):
            await back_up(place, store)


async def test_a_backup_that_was_interrupted_after_its_manifest_is_completed(
    cluster, tmp_path, monkeypatch
):
    place, removed = Folder(tmp_path / "backup"), []

    def remove_one(name: str) -> None:
        if removed:
            raise ZeroDivisionError
        removed.append(Folder.remove(place, name))

    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await store.bucket("plain").put("key", b"value")
        with monkeypatch.context() as patch:
            patch.setattr(place, "remove", remove_one)
            with pytest.raises(ZeroDivisionError):
                await back_up(place, store)
        manifest = await back_up(place, store)
        assert manifest.keys == {"plain": 1}
        assert not any(faults_in(place, manifest))
        with pytest.raises(WrongState, match="finished backup"):
            await back_up(place, store)


async def test_a_client_that_knew_fewer_nodes_restores_into_all(make_cluster, tmp_path):
    cluster, place = make_cluster(), Folder(tmp_path / "backup")
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await store.bucket("plain").overwrite_many({key: key.encode() for key in KEYS})
        await back_up(place, store)
        await store.admin.drop_bucket("plain")
        for name in ("n2", "n3", "n4", "n5"):
            await cluster.start(name)
        await cluster.wait_settled()
        assert await restore(place, store) == len(KEYS)


async def test_older_values_are_replaced(make_cluster, tmp_path):
    """As where the cluster itself is an older one, or was restored from an older backup."""
    cluster, place = make_cluster(), Folder(tmp_path / "backup")
    older = make_cluster(cluster="older")
    await cluster.start("n1")
    await older.start("m1", data_dir=str(tmp_path / "older"))
    async with cluster.store_at("n1") as store, older.store_at("m1") as other:
        await other.bucket("plain").put("key", b"old")
        # Two clusters do not order the writes of one millisecond.
        old_ms = time.time_ns() // 10**6
        await cluster.wait_for(lambda: time.time_ns() // 10**6 > old_ms)
        await store.bucket("plain").put("key", b"new")
        await back_up(place, store)
        assert await survey(place, other) == {KeyStatus.OLDER: 1}
        assert await restore(place, other) == 1
        assert (await other.bucket("plain").get("key")).one() == b"new"


async def test_what_has_expired_since_stays_away(make_cluster, tmp_path):
    cluster, place = make_cluster(), Folder(tmp_path / "backup")
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        await store.bucket("plain").put("key", b"value", ttl=3600)
        await back_up(place, store)
        await store.admin.drop_bucket("plain")
        saved = SavedKey(b"plain\0key", 1, bytes(16), [SavedValue(b"value", 1, {})])
        reply = await store._requests.ask(RestoreMany([saved], 0), timeout_s=5)
        assert reply.outcomes == [EXPIRED]
        assert not (await store.bucket("plain").get("key")).values
