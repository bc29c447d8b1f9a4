"""A whole region loses its disks, or is restored from old snapshots."""

from __future__ import annotations

import pytest
import trio

from simulated_regions import caught_up, contents, eventually, in_regions, records_in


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
