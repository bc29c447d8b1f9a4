"""A whole region loses its disks, or is restored from old snapshots."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from simulated_regions import caught_up, contents, eventually, in_regions, records_in, states

pytestmark = pytest.mark.slow


async def collect_a_tombstone(sim, eu):
    """Copy the disks of ``us`` while a key exists. Then delete the key, and keep another."""
    for key in ("gone", "kept"):
        await eu.bucket("b").put(key, b"v")
    await eventually(lambda: records_in(sim, "us") == 6)
    await trio.sleep(1)
    for host in sim.hosts[3:]:
        host.copy_disk()
    await eu.bucket("b").delete("gone")
    await eventually(lambda: records_in(sim, "eu") == records_in(sim, "us") == 3)


@pytest.mark.parametrize("is_cut", [False, True])
@in_regions(forget_after_s=1)
async def test_a_region_on_old_snapshots_stops_without_spreading_deleted_values(
    sim, eu, us, is_cut
):
    await collect_a_tombstone(sim, eu)
    if is_cut:
        sim.cut("us")
    for host in sim.hosts[3:]:
        host.crash()
        host.roll_back(host.copies[-1])
        host.start()
    if is_cut:  # New commits and another restart must not hide the rollback.
        for number in range(30):
            await us.bucket("new").put(f"k{number}", b"v", timeout=30)
        for host in sim.hosts[3:]:
            host.crash()
            host.start()
        sim.heal()
    await eventually(lambda: any("is an old copy" in str(host.exit_error) for host in sim.hosts))
    await trio.sleep(12)
    assert await contents(eu.bucket("b")) == {"kept": [b"v"]}


@in_regions(forget_after_s=1, exchange_interval_s=3600)
async def test_a_region_that_lost_all_disks_is_not_in_sync_until_it_has_refilled(sim, eu, us):
    await collect_a_tombstone(sim, eu)
    for host in sim.hosts[3:]:
        host.crash()
        host.disk.wipe()
        host.start()
    await eventually(lambda: len(sim.nodes) == 6 and all(n.is_ready for n in sim.nodes.values()))
    assert records_in(sim, "us") == 3
    await caught_up(sim)
    for host in sim.hosts[3:]:  # The new directories must not count as old copies.
        host.crash()
        host.start()
    await caught_up(sim)
    assert len(sim.nodes) == 6


def restart(host, *, is_wiped):
    """Restart a node with an empty disk, or otherwise with its latest snapshot."""
    host.crash()
    if is_wiped:
        host.disk.wipe()
    else:
        host.roll_back(host.copies[-1])
    host.start()


async def copy_disks_with_a_key(sim, store):
    await store.bucket("b").put("gone", b"v", w="everywhere")
    await trio.sleep(2)
    for host in sim.hosts:
        host.copy_disk()


async def purge_the_key(sim, store):
    await store.bucket("b").delete("gone")
    await eventually(lambda: not any(node.stats().keys for node in sim.nodes.values()))


async def add_region(sim, store, name):
    sim.add(region=name)
    await trio.sleep(3)
    await store.admin.add_region(name)
    await caught_up(sim)


@in_regions({"eu": 2, "us": 2}, replicas=2, forget_after_s=1)
async def test_an_empty_node_does_not_spread_the_old_records_of_its_peer(sim, eu, us):
    await copy_disks_with_a_key(sim, eu)
    await purge_the_key(sim, eu)
    sim.cut("us")
    restart(sim.host(3), is_wiped=False)
    restart(sim.host(4), is_wiped=True)
    await eventually(lambda: records_in(sim, "us") == 2)
    sim.heal()
    await eventually(lambda: "is an old copy" in str(sim.host(3).exit_error))
    await trio.sleep(8)
    assert records_in(sim, "eu") == 0


@in_regions(forget_after_s=1)
async def test_a_snapshot_is_discarded_even_if_its_peers_have_lost_their_disks(sim, eu, us):
    await copy_disks_with_a_key(sim, eu)
    await purge_the_key(sim, eu)
    sim.crash(6)
    for host in sim.hosts[3:5]:
        restart(host, is_wiped=True)
    await trio.sleep(15)
    restart(sim.host(6), is_wiped=False)
    await caught_up(sim)
    assert len(sim.nodes) == 6
    assert records_in(sim, "eu") == records_in(sim, "us") == 0


@in_regions()
async def test_a_snapshot_recovers_if_only_another_region_has_its_watermark(sim, eu, us):
    await copy_disks_with_a_key(sim, eu)
    await eu.bucket("b").put("later", b"v", w="everywhere")
    await trio.sleep(3)
    # A collection whose `Confirm` has reached only one node leaves this state.
    node, remote = sim.nodes[6], sim.nodes[1]
    sequences = [(node.view.me, node.committer.sequence)]
    Watermarks(remote.committer).advance(sequences, lambda _: None, is_removed=lambda _: False)
    await trio.sleep(1)
    sim.host(1).crash()
    sim.host(1).start()
    await caught_up(sim)
    restart(sim.host(6), is_wiped=False)
    await caught_up(sim)
    await eventually(lambda: records_in(sim, "us") == 6)
    assert len(sim.nodes) == 6


@in_regions({"eu": 1}, replicas=1, forget_after_s=1)
async def test_a_snapshot_from_before_the_second_region_is_checked_too(sim, eu):
    await copy_disks_with_a_key(sim, eu)
    await add_region(sim, eu, "us")
    await purge_the_key(sim, eu)
    restart(sim.host(1), is_wiped=False)
    await eventually(lambda: "is an old copy" in str(sim.host(1).exit_error))
    assert records_in(sim, "us") == 0


@in_regions({"eu": 1, "us": 1}, replicas=1, forget_after_s=1)
async def test_a_region_that_is_newer_than_a_snapshot_cannot_approve_it(sim, eu, us):
    await copy_disks_with_a_key(sim, eu)
    await purge_the_key(sim, eu)
    await add_region(sim, eu, "ap")
    sim.cut("eu")
    restart(sim.host(2), is_wiped=False)
    await trio.sleep(20)
    sim.heal()
    await eventually(lambda: "is an old copy" in str(sim.host(2).exit_error))
    assert records_in(sim, "eu") == records_in(sim, "ap") == 0


@pytest.mark.parametrize("is_wiped", [False, True])
@in_regions({"eu": 2, "us": 1}, replicas=1, exchange_interval_s=600)
async def test_a_leaving_region_delivers_again_what_a_node_has_lost(sim, eu, us, is_wiped):
    full, lost = sorted(sim.hosts[:2], key=lambda host: host.node.view.me)
    lost.copy_disk()
    full.disk.fill(reserve_bytes=10**6)
    for number in range(24):
        await us.bucket("b").put(f"k{number}", b"v")
    await us.admin.remove_region("us")
    await trio.sleep(10)
    restart(lost, is_wiped=is_wiped)
    await trio.sleep(3)
    full.disk.empty()
    await eventually(lambda: 3 not in sim.nodes)
    assert await states(eu) == {"eu": "active"}
    assert len(await contents(eu.bucket("b"))) == 24


@pytest.mark.parametrize("loss", ["removed", "damaged"])
@in_regions({"eu": 1, "us": 2}, replicas=1)
async def test_a_lost_only_replica_is_degraded_until_another_region_refills_it(sim, eu, us, loss):
    bucket, keys, host = us.bucket("b"), [f"k{at}" for at in range(12)], sim.host(2)
    for key in keys:
        await bucket.put(key, b"v", w="everywhere")
    sim.cut("us")
    if loss == "removed":
        host.retire()
        await eventually(lambda: len(sim.nodes[3].view.up) == 1)
        await us.admin.remove("n2", force=True)
    else:
        host.crash()
        damaged = next(at for at in host.rows.current() if at[0] == Space.RECORDS)
        host.rows.corrupt(damaged)
        host.start()
        await eventually(lambda: 2 in sim.nodes and sim.nodes[2].is_ready)
        # The node finds the damage when it reads the record.
        assert (await bucket.get(damaged[2].removeprefix(b"b\0"))).degraded
    await eventually(lambda: any(n.in_sync_replicas.incomplete() for n in sim.nodes.values()))
    await trio.sleep(5)
    assert any(node.in_sync_replicas.incomplete() for node in sim.nodes.values())
    sim.heal()
    await caught_up(sim)
    assert await contents(bucket) == {key: [b"v"] for key in keys}
