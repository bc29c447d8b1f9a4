"""A restore sets the properties of the buckets that it restores, as far as the cluster allows."""

from __future__ import annotations

import pytest

from dynamo_py.backup.format import BackupFile, BucketSettings, Manifest, SavedSettings, Scope
from dynamo_py.backup.restore import settings
from dynamo_py.backup.restore.settings import (
    Selection,
    SettingsReport,
    apply_settings,
    saved_settings,
)
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.buckets import SetBucket

MANIFEST = Manifest(1, "0", "other", "00" * 16, "now", "now", Scope(), BackupFile("", 0, ""), [])
NOTHING = SettingsReport([], [], [], [])


@pytest.fixture
async def store(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        yield store


async def restore(store, saved, buckets=None, *, replaces=False, is_dry_run=False):
    """Restore the properties in ``saved``; everything, unless there are ``buckets``."""
    if isinstance(saved, dict):
        saved = SavedSettings([BucketSettings(*each) for each in saved.items()])
    selection = Selection(buckets or {}, buckets is None, replaces)
    requests = store.low_level.requests
    return await apply_settings(requests, saved, MANIFEST, selection, is_dry_run=is_dry_run)


async def stored(store):
    saved, _ = await saved_settings(store.low_level.requests, Scope())
    return {each.bucket: each.properties for each in saved.buckets}


@pytest.mark.parametrize(
    ("bad", "named"),
    [
        ({"compression": "lz4"}, "compression"),
        ({"r": "two"}, "'two'"),
        ({"r": 2**70}, "r="),
        ({"w": True}, "True"),
        ({"dw": [1]}, "[1]"),
        ({"resolver": "newest"}, "resolver=newest"),
        ({"codec": "avro"}, "codec=avro"),
        ({"http": "[1"}, "http"),
        ({"http": '{"index":"city"}'}, "index=city"),
        ({"http": '{"a":"' + "x" * 2000 + '"}'}, "http="),
    ],
)
async def test_an_invalid_property_is_named_and_stops_no_other(store, bad, named):
    saved = {"a": {"ttl_ms": 5000, **bad}, "b\0": {"ttl_ms": 1}, "c": {"codec": "json"}}
    predicted = await restore(store, saved, is_dry_run=True)
    assert await stored(store) == {}
    report = await restore(store, saved)
    assert await stored(store) == {"a": {"ttl_ms": 5000}, "c": {"codec": "json"}}
    assert len(report.failures) == 2
    assert named in report.failures[0]
    assert report == predicted._replace(differences=[])


async def test_only_the_quorums_that_need_more_replicas_are_left_out(store):
    report = await restore(store, {"a": {"r": 1, "w": 3}})
    assert await stored(store) == {"a": {"r": 1}}
    assert report.notes == ["bucket a: w=3 is not restored: this cluster keeps fewer replicas (1)"]
    assert not report.failures + report.differences


async def test_a_property_that_only_the_node_rejects_stops_no_other(store, monkeypatch):
    async def ask_for(requests, message, *, timeout_s, real=settings.ask_for):
        if isinstance(message, SetBucket) and message.indexed:
            raise WrongState("upgrade n2")
        return await real(requests, message, timeout_s=timeout_s)

    monkeypatch.setattr(settings, "ask_for", ask_for)
    report = await restore(store, {"a": {"codec": "json", "http": '{"index":"city","x":1}'}})
    assert await stored(store) == {"a": {"codec": "json", "http": '{"x":1}'}}
    assert report.failures == ["bucket a: index=city is not restored: upgrade n2"]
    assert report.differences == ["bucket a has index=none, but the backup has index=city"]


async def test_a_merge_keeps_properties_and_a_replace_of_everything_resets_all(store):
    await store.admin.set_bucket("no_siblings/", resolver=None)
    await store.admin.set_bucket("kept", ttl=60)
    saved = await stored(store)
    assert saved == {"kept": {"ttl_ms": 60_000}, "no_siblings/": {}}
    await store.admin.set_bucket("no_siblings/", resolver="last_write_wins")
    await store.admin.set_bucket("kept", ttl=5, codec="json", index="city")
    await store.admin.set_bucket("new/", ttl=5)
    report = await restore(store, saved)
    assert (await store.admin.bucket("kept")).ttl == 5
    assert "bucket kept keeps its properties" in report.notes[0]
    assert len(report.differences) == 2
    report = await restore(store, saved, replaces=True)
    assert await stored(store) == saved
    assert len(report.changes) == 2
    assert await restore(store, saved, replaces=True) == NOTHING


async def test_a_partial_replace_touches_only_its_buckets(store):
    for name in ("shop/", "shop/carts", "people"):
        await store.admin.set_bucket(name, ttl=5, codec="cbor")
    saved = {"shop/": {"codec": "json"}, "people": {"ttl_ms": 1000}}
    before = await stored(store)
    report = await restore(store, saved, {"shop/carts": "shop/carts"}, replaces=True)
    assert await stored(store) == before | {"shop/carts": {"codec": "json"}}
    assert "inherits ttl=5 from its type" in report.notes[0]
    assert not report.differences


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_missing_type_is_restored_only_if_no_other_bucket_has_it(store, is_shared):
    await store.bucket("shop/orders" if is_shared else "shop/carts").put("1", b"x")
    saved, buckets = {"shop/": {"ttl_ms": 5000}}, {"shop/carts": "shop/carts"}
    await restore(store, saved, buckets)
    assert await stored(store) == {"shop/carts" if is_shared else "shop/": {"ttl_ms": 5000}}
    assert await restore(store, saved, buckets, replaces=True) == NOTHING


@pytest.mark.parametrize(
    ("old", "new", "resolver"),
    [
        ("no_siblings/orders", "copy", "last_write_wins"),
        ("no_siblings/orders", "sorted/copy", "last_write_wins"),
        ("no_siblings/orders", "strong/copy", None),
        ("strong/orders", "copy", None),
    ],
)
async def test_a_renamed_bucket_keeps_what_it_inherited(store, old, new, resolver):
    saved = {
        "no_siblings/": {"codec": "json", "resolver": "last_write_wins"},
        "strong/": {"codec": "json"},
        old: {"http": '{"index":"state"}'},
    }
    report = await restore(store, saved, {old: new})
    assert list(await stored(store)) == [new]
    now = await store.admin.bucket(new)
    assert (now.codec, now.index, now.resolver) == ("json", "state", resolver)
    assert not report.failures + report.differences
    assert bool(report.notes) == new.startswith("strong/")


@pytest.mark.slow
async def test_an_index_gets_its_codec_from_a_type_that_another_node_has_just_set(cluster):
    await cluster.start_many(3)
    saved = {}
    for number in range(6):
        saved[f"t{number}/"] = {"codec": "json"}
        saved[f"t{number}/a"] = {"http": '{"index":"city"}'}
    async with cluster.store_at("n1") as store:
        report = await restore(store, saved)
    assert len(report.changes) == len(saved)
    assert not report.failures + report.differences
