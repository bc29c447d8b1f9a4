"""Lowering N hands the departing primaries' change logs over, so cursors stay valid."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import CursorExpired
from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, read_all
from simulated_feeds import NO_REPAIR, fill, roll_back_all, rolling_restart, simulated

pytestmark = pytest.mark.slow

KEYS = 40


async def set_replicas(sim, count):
    await sim.store.admin.set_replicas(count, force=True)
    await sim.wait_converged()
    assert {node.view.ring.replicas for node in sim.nodes.values()} == {count}


def primaries(sim, key=b"b\0k0"):
    """Return the key's partition, and the numbers of its primaries. The last one departs first."""
    view = sim.nodes[1].view
    numbers = {node.view.me: k for k, node in sim.nodes.items()}
    partition = view.partition_of(key)
    return partition, [numbers[each] for each in view.preference_list(partition).primaries]


@pytest.mark.parametrize("counts", [(2,), (1,), (2, 3, 1)], ids=str)
@simulated()
async def test_a_cursor_survives_the_departure_of_the_only_complete_log(sim, bucket, counts):
    await bucket.put("earlier", 0, w=3)
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS) | {"k39": None}
    await bucket.delete("k39")
    await rolling_restart(sim, 1, 2, wipe=True)
    values |= await fill(bucket, 10, 1)
    await trio.sleep(1)
    caught_up = await cursor_now(bucket)
    for count in counts:
        await set_replicas(sim, count)
    await rolling_restart(sim, 1, 2, 3)
    assert dict((await read_all(bucket, cursor))[0]) == values
    assert (await read_all(bucket, caught_up))[0] == []


@pytest.mark.parametrize("later_keys", [0, KEYS])
@simulated()
async def test_the_entries_of_an_interrupted_log_are_replaced(sim, bucket, later_keys):
    partition, (first, _, last) = primaries(sim)
    own, departing = (sim.nodes[k].copies.change_log for k in (first, last))
    await fill(bucket, KEYS)
    await bucket.put("k0", 1, w=3)
    own.stop(partition)
    await bucket.put("k0", 2, w=3)
    own.start(partition)
    await fill(bucket, later_keys, 3)
    await set_replicas(sim, 2)
    found, expected = (
        log.entries.read(partition, 0, log.clock.now(), 1000).entries for log in (own, departing)
    )
    assert found == sorted(found)
    assert [key for _, key in found] == [key for _, key in expected]


@simulated(2, replicas=2, **NO_REPAIR)
async def test_a_change_that_has_reached_no_log_yet_is_not_skipped(sim, bucket):
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    earlier = await cursor_now(bucket)
    partition, (first, _) = primaries(sim)
    node = sim.nodes[first]
    node.copies.change_log.stop(partition)
    node.replica.merge([ReplicaPut(partition, b"b\0k0", 0, record)], lambda error: None)
    node.copies.change_log.start(partition)
    seen, later = await read_all(bucket, earlier)
    assert seen == []
    await set_replicas(sim, 1)
    for cursor in (earlier, later):
        assert (await read_all(bucket, cursor))[0] == [("k0", 1)]


@pytest.mark.parametrize("fault", ["receiver crashes", "source crashes", "source is wiped"])
@simulated(2, replicas=2)
async def test_an_interrupted_copy_leaves_no_gap(sim, bucket, monkeypatch, fault):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, 4 * KEYS)
    await rolling_restart(sim, 1, wipe=True)
    fetch, halfway, resumed, pages = DepartingLogs._page, trio.Event(), trio.Event(), []

    async def pause_after_one_page(*args):
        if any(page.has_more for page in pages):
            halfway.set()
            await resumed.wait()
        pages.append(page := await fetch(*args))
        return page

    monkeypatch.setattr(DepartingLogs, "_page", pause_after_one_page)
    await sim.store.admin.set_replicas(1, force=True)
    with trio.fail_after(30):
        await halfway.wait()
    assert dict((await read_all(bucket, cursor))[0]) == values
    resumed.set()
    await rolling_restart(
        sim, 1 if fault == "receiver crashes" else 2, wipe=fault == "source is wiped"
    )
    assert sim.nodes[1].view.ring.replicas == 1
    if fault == "source is wiped":
        with pytest.raises(CursorExpired):
            await read_all(bucket, cursor)
    else:
        assert dict((await read_all(bucket, cursor))[0]) == values


@simulated(4, replicas=4)
async def test_an_outage_of_the_departing_primary_is_not_taken_for_a_rollback(sim, bucket):
    _, (first, second, _, last) = primaries(sim)
    sim.crash(last)
    await trio.sleep(10)
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    await rolling_restart(sim, last)
    await rolling_restart(sim, first, second, wipe=True)
    await set_replicas(sim, 3)
    assert dict((await read_all(bucket, cursor))[0]) == values


@simulated(2, replicas=2)
async def test_a_copied_log_still_reveals_a_rollback(sim, bucket):
    # The feed of one group reads a single partition, so no other log can reveal the rollback.
    bucket = sim.store.bucket("sorted/b", codec="json")
    _, (first, _) = primaries(sim, b"sorted/b\0g/k")
    earlier = await cursor_now(bucket, "g/")
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    await bucket.put("g/k", 1)
    _, lost = await read_all(bucket, earlier, "g/")
    await roll_back_all(sim)
    await rolling_restart(sim, first, wipe=True)
    await set_replicas(sim, 1)
    assert (await read_all(bucket, earlier, "g/"))[0] == []
    with pytest.raises(CursorExpired):
        await read_all(bucket, lost, "g/")


@pytest.mark.parametrize("counts", [(1,), (1, 3)], ids=str)
@simulated(**NO_REPAIR)
async def test_a_log_with_a_proven_outage_is_no_witness(sim, bucket, counts):
    bucket = sim.store.bucket("sorted/b", codec="json")
    _, (first, second, last) = primaries(sim, b"sorted/b\0g/k")
    earlier = await cursor_now(bucket, "g/")
    sim.crash(last)
    await trio.sleep(10)
    await bucket.put("g/k", 1)
    _, lost = await read_all(bucket, earlier, "g/")
    for k in (first, second):
        sim.crash(k)
        sim.host(k).disk.wipe()
    for k in (last, first, second):
        sim.restart(k)
    await sim.wait_converged()
    for count in counts:
        await set_replicas(sim, count)
    assert not (await bucket.get("g/k")).exists
    with pytest.raises(CursorExpired):
        await read_all(bucket, lost, "g/")
