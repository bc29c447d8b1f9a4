"""Change feeds, cuts and backups work within each region."""

from __future__ import annotations

import pytest
import trio

from backups import add_increment, back_up, restore, survey
from dyn_cli.files.exporting import Exporter
from dynamo_py import NEVER, CursorExpired, NodeUnavailable
from dynamo_py.background.regions.catch_up import CatchUp
from dynamo_py.backup import taking
from dynamo_py.backup.cuts import held_cut
from dynamo_py.backup.format import BackupError, BucketSettings, RegionLag, SavedSettings, Scope
from dynamo_py.backup.regions import WAIT_S_MAX, wait_for_regions
from dynamo_py.backup.restore.comparing import KeyStatus
from dynamo_py.backup.restore.settings import Selection, apply_settings
from dynamo_py.server.http.changes import feed_response
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_REGIONS
from feeds import cursor_now, read_all
from simulated_regions import caught_up, contents, eventually, in_regions, run_at_level

SMALL = {"eu": 1, "us": 1}


@pytest.mark.slow
@in_regions()
async def test_a_feed_shows_remote_writes_when_they_arrive(sim, eu, us):
    sim.cut("us")
    await eu.bucket("b").put("far", b"v")
    await us.bucket("b").put("near", b"v", w=3)
    with trio.fail_after(0.2):
        changes, cursor = await read_all(us.bucket("b"))
    assert changes == [("near", b"v")]
    sim.heal()
    await caught_up(sim)
    changes, _ = await read_all(us.bucket("b"), cursor)
    assert ("far", b"v") in changes


@in_regions(SMALL, replicas=1)
async def test_a_feed_shows_that_a_remote_delete_has_reduced_a_counter(sim, eu, us):
    counter, seen = us.bucket("b").counter("k"), []

    async def follow():
        async for change in us.bucket("b").changes():
            seen.extend(change.values)

    await counter.add(1000)
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").delete("k")
    await counter.add(20)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow)
        await eventually(lambda: seen == [1020])
        sim.heal()
        await eventually(lambda: seen == [1020, 20])
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@in_regions(SMALL, replicas=1)
async def test_a_cursor_is_valid_only_in_its_own_region(sim, eu, us):
    cursor = await cursor_now(us.bucket("b"))
    with pytest.raises(CursorExpired, match="region us, and this node is in region eu"):
        await read_all(eu.bucket("b"), cursor)
    with pytest.raises(CursorExpired, match="region eu, and this node is in region us"):
        await read_all(us.bucket("b"), await cursor_now(eu.bucket("b")))
    with pytest.raises(CursorExpired, match="belongs to region us"):
        await feed_response(sim.nodes[1], HttpRequest("GET", (), {"cursor": cursor}), b"b\0")
    await eu.admin.remove_region("us", force=True)
    sim.add(region="us")
    await trio.sleep(5)
    await eu.admin.add_region("us")
    await caught_up(sim)
    async with sim.client("again", region="us") as again:
        with pytest.raises(CursorExpired, match="an earlier region us"):
            await read_all(again.bucket("b"), cursor)


@pytest.mark.slow
@in_regions({"eu": 3, "us": 1})
async def test_an_isolated_minority_backs_up_and_restores(sim, eu, us, place):
    await eu.bucket("strong/s").put("k", b"v")
    await caught_up(sim)
    sim.cut("us")
    await eventually(lambda: len(sim.nodes[4].view.up) == 1, 15)
    bucket = us.bucket("b")
    await bucket.put("one", b"1")
    with trio.fail_after(5):
        full = await back_up(place, us)
        assert "could not reach the home" in full.cut_problem
        assert full.keys == {"b": 1, "strong/s": 1}
        await bucket.put("two", b"2")
        added = await add_increment(place, us)
        assert added.cut_problem == full.cut_problem
        assert not added.increment.copied
        assert (await read_all(us.bucket("strong/s")))[0] == [("k", b"v")]
        await bucket.delete("two")
        await restore(place, us, Scope(buckets=("b",)), replaces=True)  # Strong keys need the home.
    sim.heal()
    await caught_up(sim)
    assert await contents(eu.bucket("b")) == {"one": [b"1"], "two": [b"2"]}


@in_regions(SMALL, replicas=1)
async def test_an_increment_through_another_region_copies_all_keys(sim, eu, us, place):
    sim.cut("us")
    await us.bucket("b").put("early", b"v")
    await trio.sleep(5)
    await back_up(place, eu)
    added = await add_increment(place, us)
    assert added.keys == {"b": 1}
    assert "another region" in added.increment.copy_reason


@pytest.mark.parametrize("has_logs", [True, False])
@in_regions(SMALL, replicas=1)
async def test_a_backup_is_resumed_only_in_its_region(sim, eu, us, place, monkeypatch, has_logs):
    async def no_positions(*arguments, **options):
        return {}

    await eu.bucket("b").put("k", b"v")
    with pytest.raises(ZeroDivisionError):
        await back_up(place, eu, on_progress=lambda progress: 1 / 0)
    if not has_logs:
        monkeypatch.setattr(taking, "current_positions", no_positions)
    with pytest.raises(BackupError, match="started in another region"):
        await back_up(place, us)
    assert (await back_up(place, eu)).keys == {"b": 1}


@pytest.mark.slow
@in_regions({"eu": 1}, replicas=1)
async def test_a_region_that_is_being_filled_does_not_report_an_empty_store(sim, eu):
    sim.add(region="us")
    await trio.sleep(2)
    await eu.admin.add_region("us")
    await eventually(lambda: 2 in sim.nodes)
    sim.cut("us")
    async with sim.client("early", region="us") as us:
        for call in (us.admin.bucket_sizes, lambda: us.admin.explain("b", "k")):
            with pytest.raises(NodeUnavailable, match="still copying"):
                await call()
        async with held_cut(us.low_level.requests, [b""], wait_s=0) as cut:
            assert "still copying" in cut.problem


with_both_releases = pytest.mark.parametrize("level", [LEVEL, LEVEL_WITH_REGIONS])


@pytest.mark.slow
@with_both_releases
@pytest.mark.parametrize("cut_s", [0, 30])
@in_regions(SMALL, replicas=1)
async def test_a_backup_records_that_its_region_is_cut_off(sim, eu, us, place, cut_s, level):
    await run_at_level(sim, level)
    assert (await back_up(place, us)).lag == RegionLag("us", {})
    sim.cut("us")
    await eu.bucket("b").put("k", b"v")
    await trio.sleep(cut_s)
    lag = (await add_increment(place, us)).lag
    assert list(lag.behind) == ["eu"]
    assert cut_s / 2 <= lag.behind["eu"] <= cut_s + WAIT_S_MAX
    sim.heal()
    await eventually(lambda: len(sim.nodes[2].view.up) == 2)
    added = await add_increment(place, us)
    assert (added.lag.behind, added.keys) == ({}, {"b": 1})


@pytest.mark.slow
@with_both_releases
@in_regions(SMALL, replicas=1)
async def test_a_restart_does_not_hide_the_lag(sim, eu, us, place, monkeypatch, level):
    async def stalled(self):
        await trio.sleep_forever()

    await run_at_level(sim, level)
    monkeypatch.setattr(CatchUp, "run", stalled)
    sim.crash(2)
    await eu.bucket("b").put("k", b"v")
    sim.crash(1)
    for number in (1, 2):
        sim.host(number).start()
    await eventually(lambda: [len(node.view.up) for node in sim.nodes.values()] == [2, 2])
    manifest = await back_up(place, us)
    assert (manifest.keys, list(manifest.lag.behind)) == ({}, ["eu"])


@pytest.mark.slow
@in_regions()
async def test_steady_writes_and_a_failed_node_are_no_lag(sim, eu, us):
    async def write():
        while True:
            await eu.bucket("b").overwrite("k", b"v")

    sim.crash(3)
    await eventually(lambda: all(len(node.view.up) == 5 for node in sim.nodes.values()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await trio.sleep(0.1)
        assert await wait_for_regions(us.low_level.requests, wait_s=60) == RegionLag("us", {})
        nursery.cancel_scope.cancel()
    sim.crash(2)  # The last node may lack writes that these two have acknowledged.
    assert list((await wait_for_regions(us.low_level.requests, wait_s=60)).behind) == ["eu"]


@pytest.mark.slow
@in_regions(SMALL, replicas=1)
async def test_a_resumed_backup_keeps_the_lag_of_its_first_files(sim, eu, us, place):
    await us.bucket("b").put("k", b"v")
    sim.cut("us")
    with pytest.raises(ZeroDivisionError):
        await back_up(place, us, on_progress=lambda progress: 1 / 0)
    sim.heal()
    await caught_up(sim)
    assert list((await back_up(place, us)).lag.behind) == ["eu"]


@in_regions(SMALL, replicas=1)
async def test_an_export_knows_that_its_region_is_cut_off(sim, eu, us, tmp_path):
    await us.bucket("b").put("k", b"v")
    sim.cut("us")
    exporter = Exporter(tmp_path / "b.jsonl", "jsonl", "b", b"", wait_s=20, on_progress=id)
    assert list((await exporter.run(us)).lag.behind) == ["eu"]


@pytest.mark.slow
@with_both_releases
@pytest.mark.parametrize("is_dry_run", [False, True])
@in_regions({"eu": 2, "us": 2}, replicas=2)
async def test_a_quorum_that_is_too_large_for_another_region_is_only_noted(
    sim, eu, us, place, is_dry_run, level
):
    await run_at_level(sim, level)
    manifest = await back_up(place, eu)
    await eu.admin.set_replicas(1, "us", force=True)
    await trio.sleep(1)
    saved = SavedSettings([BucketSettings("b", {"r": 1, "w": 2})])
    report = await apply_settings(
        eu.low_level.requests, saved, manifest, Selection({}, True, True), is_dry_run=is_dry_run
    )
    assert report.notes == ["bucket b: w=2 is not restored: region us keeps fewer replicas (1)"]
    assert report.changes == ["bucket b: set r=1 (before: r=none)"]
    assert not report.failures
    assert is_dry_run or not report.differences


@pytest.mark.parametrize("wait_s", [0, 30])
@in_regions(SMALL, replicas=1)
async def test_a_backup_keeps_a_change_that_a_renewal_has_extended(sim, eu, us, place, wait_s):
    near, far = eu.bucket("b"), us.bucket("b")
    await near.set_of("set").add("old", ttl=20)
    await near.counter("counter").add(1, ttl=20)
    await caught_up(sim)
    sim.cut("us")
    await near.set_of("set").add("near", ttl=1000)
    await near.counter("counter").add(10, ttl=NEVER)
    await far.set_of("set").add("far")
    await far.counter("counter").add(100)
    sim.heal()
    await caught_up(sim)
    await trio.sleep(wait_s)
    await back_up(place, eu)
    assert (await survey(place, eu))[KeyStatus.SAME] == 2
    await near.delete_many(["set", "counter"])
    await restore(place, eu)
    await trio.sleep(30 - wait_s)
    assert await near.set_of("set").value() == {"old", "near", "far"}
    assert await near.counter("counter").value() == 111


@in_regions(SMALL, replicas=1)
async def test_restored_entries_do_not_revive_an_expired_change(sim, eu, us, place):
    near = eu.bucket("b").set_of("set")
    await near.add("saved", ttl=1000)
    await back_up(place, eu)
    await near.add("brief", ttl=10)
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").set_of("set").add("far")
    await trio.sleep(15)
    await restore(place, eu)
    await near.add("new")
    sim.heal()
    await caught_up(sim)
    assert await near.value() == {"saved", "new"}
