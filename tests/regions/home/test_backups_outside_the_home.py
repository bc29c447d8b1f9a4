"""Backups and restores of strong buckets in a region that is not the home."""

from __future__ import annotations

import pytest
import trio

from backups import add_increment, back_up, restore
from dynamo_py.background.regions.service import RegionService
from dynamo_py.backup import cuts
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.client.scans.whole_buckets import RecordPages
from simulated_regions import caught_up, contents, in_regions


async def run_inline(function, *arguments, **options):
    return function(*arguments)


@pytest.mark.slow
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_restore_of_all_buckets_compares_with_the_home(sim, eu, us, tmp_path, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    place, bucket = Folder(tmp_path / "backup"), eu.bucket("strong/b")
    await bucket.overwrite_many({"changed": b"v", "deleted": b"v"})
    await caught_up(sim)
    await back_up(place, us)
    monkeypatch.setattr(RegionService, "send", lambda self, puts: None)  # The copies lag behind.
    await bucket.overwrite_many({"changed": b"wrong", "extra": b"wrong"})
    await bucket.delete("deleted")
    await trio.sleep(0.1)
    await restore(place, us, replaces=True)
    assert await contents(bucket) == {"changed": [b"v"], "deleted": [b"v"]}


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_an_increment_without_a_cut_does_not_need_the_home(
    sim, eu, us, tmp_path, monkeypatch
):
    async def no_cut(*arguments):
        return cuts.Cut(b"", 0, "no cut")

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    place, scope = Folder(tmp_path / "backup"), Scope(("strong/b",))
    await back_up(place, us, scope)
    await eu.bucket("strong/b").put("k", b"v", w="everywhere")
    sim.crash(1)
    monkeypatch.setattr(cuts, "_take", no_cut)
    manifest = await add_increment(place, us, scope)
    assert not manifest.degraded
    assert [file.keys for file in manifest.records] == [{"strong/b": 1}]


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_restore_deletes_strong_keys_that_only_the_home_has(
    sim, eu, us, tmp_path, monkeypatch
):
    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    place = Folder(tmp_path / "backup")
    await us.bucket("b").put("k", b"v")
    await back_up(place, us)
    monkeypatch.setattr(RegionService, "send", lambda self, puts: None)
    await eu.bucket("strong/b").put("extra", b"v")
    await restore(place, us, replaces=True)
    assert await contents(eu.bucket("strong/b")) == {}


@in_regions({"eu": 1}, replicas=1)
async def test_a_single_region_needs_no_second_scan(sim, eu, tmp_path, monkeypatch):
    def read(self, partition, prefix, start, further, read=RecordPages.read):
        assert prefix == b""
        return read(self, partition, prefix, start, further)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    place, bucket = Folder(tmp_path / "backup"), eu.bucket("strong/b")
    await bucket.put("k", b"v")
    await back_up(place, eu)
    await bucket.overwrite_many({"k": b"wrong", "extra": b"wrong"})
    monkeypatch.setattr(RecordPages, "read", read)
    await restore(place, eu, replaces=True)
    assert await contents(bucket) == {"k": [b"v"]}
