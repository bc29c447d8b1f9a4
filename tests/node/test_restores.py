"""A restore leaves the cluster as it reports, whatever has happened to the keys before."""

from __future__ import annotations

import random
from itertools import permutations

import pytest

from backups import back_up, restoration, restore, survey
from dynamo_py.backup import taking
from dynamo_py.backup.format import BackupRow, BucketSettings, SavedSettings, Scope, Value
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import rows_of
from dynamo_py.backup.restore import restoring
from dynamo_py.backup.restore.comparing import Comparison, KeyStatus
from dynamo_py.backup.restore.values import ValueChooser
from dynamo_py.causality import Context, encode_context, timestamp_at
from dynamo_py.causality.write_ids import original_timestamp_of, restored_write_id
from dynamo_py.wire.client.backups import RestoreMany, SavedKey, SavedValue
from dynamo_py.wire.keys import routing_key

BUCKETS = ("plain", "strong/seats")
YEAR_MS = 365 * 86_400_000


@pytest.fixture
async def store(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        yield store


async def contents(store, name: str) -> dict:
    bucket = store.bucket(name)
    return {found.key: found.values async for found in bucket.scan(values=True)}


def test_only_restored_write_ids_have_an_original_time():
    chance = random.Random(1)
    assert not any(original_timestamp_of(b"\1" + chance.randbytes(15)) for _ in range(10_000))
    assert original_timestamp_of(b"") == original_timestamp_of(bytes(16)) == 0
    assert original_timestamp_of(restored_write_id(12_345, 2**32 + 1)) == 12_345


@pytest.mark.slow
@pytest.mark.parametrize("name", BUCKETS)
async def test_the_newest_backup_wins_in_any_order_of_merges(store, tmp_path, name):
    bucket, places = store.bucket(name), [Folder(tmp_path / day) for day in ("sun", "mon", "tue")]
    for place, value in zip(places, (b"open", b"paid", b"open"), strict=True):
        await bucket.overwrite("order", value)
        await bucket.counter("sales").add(1)
        await back_up(place, store)
    for order in permutations(places):
        await store.admin.drop_bucket(name)
        for place in order:
            await restore(place, store)
        assert (await bucket.get("order")).values == (b"open",)
        assert await bucket.counter("sales").value() == 3
    await bucket.overwrite("order", b"shipped")
    assert await restore(places[-1], store) == 0


@pytest.mark.slow
async def test_a_backup_of_restored_values_has_their_original_times(store, tmp_path):
    first, second = Folder(tmp_path / "first"), Folder(tmp_path / "second")
    await store.bucket("plain").put("key", b"value")
    before = await back_up(first, store)
    await store.admin.drop_bucket("plain")
    await restore(first, store)
    after = await back_up(second, store)
    assert list(rows_of(second, after.records[0])) == list(rows_of(first, before.records[0]))


@pytest.mark.slow
@pytest.mark.parametrize("name", BUCKETS)
async def test_a_value_keeps_its_own_expiry_in_a_bucket_with_a_ttl(store, tmp_path, name):
    first, second = Folder(tmp_path / "first"), Folder(tmp_path / "second")
    await store.bucket(name).put("for good", b"value")
    await store.bucket(name).put("for a day", b"value", ttl=86_400)
    await store.admin.set_bucket(name, ttl=60)
    before = await back_up(first, store)
    await store.admin.drop_bucket(name)
    await restore(first, store)
    after = await back_up(second, store)
    assert [row for file in after.records for row in rows_of(second, file)] in [
        list(rows)
        for rows in permutations(row for file in before.records for row in rows_of(first, file))
    ]


@pytest.mark.parametrize("name", BUCKETS)
async def test_a_delayed_batch_does_not_undo_a_later_delete(store, name):
    saved = SavedKey(routing_key(name, "key"), 1000, bytes(range(16)), [SavedValue(b"v", 0, {})])
    for is_once, is_back in ((True, False), (False, True)):  # Release 0.3 reuses ids to resume.
        batch = RestoreMany([saved], 0, is_once=is_once)
        await store._requests.ask(batch, timeout_s=5)
        await store.bucket(name).delete("key")
        await store._requests.ask(batch, timeout_s=5)
        assert (await store.bucket(name).get("key")).exists == is_back


@pytest.mark.slow
async def test_replace_also_replaces_values_that_a_wrong_clock_has_dated_ahead(store, tmp_path):
    place, bucket = Folder(tmp_path / "backup"), store.bucket("plain")
    await bucket.put("key", b"good")
    await back_up(place, store)
    for key in (b"plain\0key", b"plain\0extra"):
        now_ms = (await store.low_level.get(key)).now_ms
        ahead = Context(timestamp=timestamp_at(now_ms + YEAR_MS))
        await store.low_level.put(key, b"bad", encode_context(ahead))
    assert await restore(place, store, replaces=True) == 1
    assert await contents(store, "plain") == {"key": (b"good",)}


@pytest.mark.slow
async def test_a_value_that_a_later_delete_hides_comes_back(store, tmp_path):
    place, bucket = Folder(tmp_path / "backup"), store.bucket("plain")
    seen = await bucket.put("key", b"first")
    await bucket.put("key", b"sibling")
    await back_up(place, store)
    await bucket.delete("key", context=seen)
    await store.admin.set_bucket("plain", resolver="last_write_wins")
    assert await survey(place, store) == {KeyStatus.MISSING: 1}
    assert await restore(place, store) == 1
    assert (await bucket.get("key")).one() == b"sibling"


async def test_the_comparison_finds_keys_that_were_acknowledged_but_not_written(
    store, tmp_path, monkeypatch
):
    async def lose_one(requests, batch, send=restoring.restore_keys, **named):
        return await send(requests, [each for each in batch if each.key != b"plain\0b"], **named)

    place = Folder(tmp_path / "backup")
    await store.bucket("plain").overwrite_many(dict.fromkeys("abc", b"value"))
    await back_up(place, store)
    await store.admin.drop_bucket("plain")
    monkeypatch.setattr(restoring, "restore_keys", lose_one)
    async with restoration(place, store) as run:
        await run.survey()
        await run.write()
        result = await run.verify()
        assert (run.restored, run.differences(result)) == (2, {KeyStatus.MISSING: 1})
        assert result.examples[KeyStatus.MISSING] == [b"plain\0b"]


@pytest.mark.slow
async def test_a_scan_and_single_reads_find_the_same_differences(make_cluster, tmp_path):
    cluster, place = make_cluster(partitions=2), Folder(tmp_path / "backup")
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        bucket = store.bucket("plain")
        keys = [f"key{number}" for number in range(900)]  # Several pages in each partition.
        await bucket.overwrite_many(dict.fromkeys(keys, b"old"))
        await back_up(place, store)
        await bucket.delete_many(keys[::3])
        await bucket.overwrite_many(dict.fromkeys(keys[1::3], b"new"))
        async with restoration(place, store) as run:
            by_key = Comparison(store._requests, run._expected, wait_s=5)
            await by_key.look_up()
            counts = dict.fromkeys((KeyStatus.MISSING, KeyStatus.NEWER, KeyStatus.SAME), 300)
            assert (await run.survey()).counts == by_key.counts == counts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_an_interrupted_restore_ends_right_whatever_happens_in_between(
    store, tmp_path, monkeypatch, seed
):
    monkeypatch.setattr(taking, "FILE_S", 0.0)  # A file for each page.
    chance, place, name = random.Random(seed), Folder(tmp_path / "backup"), BUCKETS[seed % 2]
    bucket, keys = store.bucket(name), [f"key{number}" for number in range(150)]
    await bucket.overwrite_many(dict.fromkeys(keys, b"good"), ttl=3600)
    await back_up(place, store)
    for _ in range(3):
        await store.admin.drop_bucket(name)
        step = chance.choice(["compared", "written", "verified"])

        def interrupt(now: str, count: int, step=step) -> None:
            if now == step:
                raise InterruptedError

        with pytest.raises(InterruptedError):
            await restore(place, store, replaces=True, on_progress=interrupt)
        await bucket.delete_many(chance.sample(keys, 10))
        await bucket.overwrite_many(dict.fromkeys([*chance.sample(keys, 10), "extra"], b"bad"))
        await restore(place, store, replaces=True)
        assert await contents(store, name) == dict.fromkeys(keys, (b"good",))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*BUCKETS, "no_siblings/carts"])
async def test_replace_keeps_a_write_that_follows_the_survey(store, tmp_path, name):
    place, bucket = Folder(tmp_path / "backup"), store.bucket(name)
    await bucket.put("key", b"saved")
    await back_up(place, store)
    await bucket.delete("key")
    await bucket.put("extra", b"before")
    async with restoration(place, store, replaces=True) as run:
        await run.survey()
        await bucket.overwrite_many({"key": b"meanwhile", "extra": b"meanwhile"})
        await run.survey_again()
        await run.write()
        assert run.differences(await run.verify()) == {KeyStatus.NEWER: 1, KeyStatus.EXTRA: 1}
        assert run.deleted == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", BUCKETS)
async def test_a_write_after_a_restore_is_newer_although_the_old_clock_was_ahead(
    store, tmp_path, name
):
    place, key = Folder(tmp_path / "backup"), routing_key(name, "key")
    ahead = Context(timestamp=timestamp_at((await store.low_level.get(key)).now_ms + YEAR_MS))
    await store.low_level.put(routing_key("old", "key"), b"saved", encode_context(ahead))
    await back_up(place, store)
    await restore(place, store, Scope(("old",)), rename_to=name)
    await store.bucket(name).overwrite("key", b"later")
    assert await restore(place, store, Scope(("old",)), rename_to=name) == 0


def test_a_stamp_in_a_backup_that_no_expire_has_set_is_neither_restored_nor_compared():
    row = BackupRow("plain", "k", [Value("v", 1, fields={":expiry": "stamp", "ct": "text/plain"})])
    _, (value,) = ValueChooser(SavedSettings(), now_ms=100).choose(row, b"")
    assert value.fields == {"ct": b"text/plain"}


def test_expired_siblings_count_as_readers_of_the_old_cluster_would_count_them():
    old, expired = Value("old", 1), Value("expired", 9, expires_ms=50)
    settings = SavedSettings([BucketSettings("lww/", {"resolver": "last_write_wins"})])
    chooser = ValueChooser(settings, now_ms=100)
    assert chooser.choose(BackupRow("plain", "k", [old, expired]), b"") == (1, [(b"old", 0, {})])
    for bucket in ("lww/carts", "no_siblings/carts"):
        _, values = chooser.choose(BackupRow(bucket, "k", [old, expired]), b"")
        assert [value.expires_ms for value in values] == [50]
