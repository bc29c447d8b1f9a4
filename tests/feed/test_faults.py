"""The change feed under wrong clocks, lost and full disks, older releases and growth."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
import trio

from dynamo_py import CursorExpired, DynamoError, WrongState
from dynamo_py.background.upkeep.log_trimming import CHECK_S
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.requests.feed.coordinator import CLOCK_LEAD_MAX
from dynamo_py.storage.replica.change_log.clock import PROMISE_AHEAD
from dynamo_py.testing.machines.clocks import EPOCH_MS
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_CHANGES
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, is_expired, read_all
from simulated_feeds import NO_REPAIR, fill, grow, roll_back_all, rolling_restart, simulated, until

pytestmark = pytest.mark.slow

DAY_S = 86_400
KEYS = 12


async def write_and_read(bucket, cursor, value):
    """Check that new writes arrive immediately, and return the next cursor."""
    values = await fill(bucket, KEYS, value)
    seen, cursor = await read_all(bucket, cursor)
    assert dict(seen) == values
    return cursor


async def restart(sim, *numbers, level=LEVEL):
    for k in numbers:
        sim.crash(k)
        sim.host(k).level = level
        sim.restart(k)
    await sim.wait_converged()


def check_is_on_time(sim, cursor):
    position = CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0").decode(cursor)
    ahead_ms = milliseconds(position.since) - EPOCH_MS - sim.now * 1000
    assert -1000 < ahead_ms <= milliseconds(PROMISE_AHEAD)
    assert not any(position.backlog)


# --- clocks -------------------------------------------------------------------------------------


@pytest.mark.parametrize("step_s", [DAY_S, -DAY_S, 3, -3])
@simulated()
async def test_a_clock_that_is_stepped_and_corrected_does_not_move_the_cursor(sim, bucket, step_s):
    cursor = await cursor_now(bucket)
    for value, seconds in enumerate((step_s, 0, -step_s, 0)):
        sim.host(2).clock.jump(seconds)
        cursor = await write_and_read(bucket, cursor, value)
        check_is_on_time(sim, cursor)
        await trio.sleep(4)


@pytest.mark.parametrize("step_s", [DAY_S, -DAY_S])
@pytest.mark.parametrize("start", ["restart", "upgrade", "wipe", "all"])
@simulated()
async def test_a_start_with_a_wrong_clock_does_not_move_the_cursor(sim, bucket, step_s, start):
    async def keep_writing():
        while True:
            await sim.store.bucket("other").put(f"{sim.now}", b"v", timeout=30)
            await trio.sleep(0.1)

    cursor = await write_and_read(bucket, await cursor_now(bucket), 0)
    if start == "upgrade":
        await restart(sim, 2, level=LEVEL_WITH_CHANGES - 1)
    for seconds in (step_s, -step_s):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing)
            sim.crash(2)
            sim.host(2).clock.jump(seconds)
            if start == "wipe":
                sim.host(2).disk.wipe()
            await restart(sim, *((1, 2, 3) if start == "all" else (2,)))
            nursery.cancel_scope.cancel()
        cursor = await write_and_read(bucket, cursor, seconds)
        check_is_on_time(sim, cursor)


@pytest.mark.parametrize("step_s", [DAY_S, -DAY_S])
@simulated()
async def test_a_node_that_joins_with_a_wrong_clock_does_not_move_the_cursor(sim, bucket, step_s):
    cursor = await write_and_read(bucket, await cursor_now(bucket), 0)
    sim.host(sim.add()).clock.jump(step_s)
    await grow(sim, 0)
    check_is_on_time(sim, await write_and_read(bucket, cursor, 1))


@simulated(1)
async def test_a_single_node_misses_nothing_if_it_restarts_with_an_earlier_time(sim, bucket):
    sim.host(1).clock.jump(DAY_S)
    cursor = await cursor_now(bucket)
    sim.host(1).clock.correct()
    await restart(sim, 1)
    await write_and_read(bucket, cursor, 1)


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("promisers", [0, 1])
@simulated()
async def test_a_cursor_survives_full_disks_and_a_restart_with_an_earlier_time(
    sim, bucket, promisers, is_rolled_back
):
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    feed = bucket.changes(await write_and_read(bucket, await cursor_now(bucket), 0))
    # These nodes still report their clocks, but cannot store a promise.
    full = sim.hosts[promisers:]
    for host in full:
        host.disk.fill(reserve_bytes=0)
    await trio.sleep(milliseconds(CLOCK_LEAD_MAX) / 1000 + 10)
    await feed.poll(2)
    for host in sim.hosts:
        host.crash()
        host.disk.empty()
        host.clock.jump(-DAY_S)
        if is_rolled_back:
            host.roll_back(host.copies[-1])
    for host in full:
        host.start()
    await trio.sleep(10)
    with suppress(CursorExpired) if is_rolled_back else nullcontext():
        await feed.poll(2)
    await restart(sim, 1)
    assert await is_expired(bucket, feed.cursor) == is_rolled_back
    if not is_rolled_back:
        await write_and_read(bucket, feed.cursor, 1)


# --- lost logs ----------------------------------------------------------------------------------


@pytest.mark.parametrize("loss", ["wipe", "rollback", "removal"])
@simulated(4)
async def test_a_cursor_survives_the_loss_of_one_disk(sim, bucket, loss):
    host = sim.host(2)
    cursor = await write_and_read(bucket, await cursor_now(bucket), 0)
    host.copy_disk()
    values = await fill(bucket, KEYS, 1) | {"k0": None}
    await bucket.delete("k0")
    await trio.sleep(4)
    host.crash()
    if loss == "removal":
        await sim.wait_converged()
        await sim.store.admin.remove("n2", force=True)
        await until(lambda: all(len(node.view.nodes) == 3 for node in sim.nodes.values()))
    elif loss == "wipe":
        host.disk.wipe()
        host.start()
    else:
        host.roll_back(host.copies[-1])
        host.start()
    await sim.wait_converged()
    seen, cursor = await read_all(bucket, cursor)
    assert dict(seen) == values
    check_is_on_time(sim, await write_and_read(bucket, cursor, 2))


@pytest.mark.parametrize("loss", ["wipe", "rollback"])
@simulated()
async def test_a_cursor_expires_once_every_replica_has_lost_its_log(sim, bucket, loss):
    cursor = await cursor_now(bucket)
    for host in sim.hosts:
        host.copy_disk()
    values = await fill(bucket, KEYS)
    for host in sim.hosts:
        assert dict((await read_all(bucket, cursor))[0]) == values
        await trio.sleep(4)
        host.crash()
        if loss == "wipe":
            host.disk.wipe()
        else:
            host.roll_back(host.copies[-1])
        host.start()
        await sim.wait_converged()
    with pytest.raises(CursorExpired):
        await bucket.changes(cursor).start()


@simulated(**NO_REPAIR)
async def test_a_state_that_was_shown_survives_the_loss_of_its_first_replica(sim, bucket):
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    cursor, partition = await cursor_now(bucket), sim.nodes[1].view.partition_of(b"b\0k")
    sim.nodes[1].replica.merge([ReplicaPut(partition, b"b\0k", 0, record)], lambda error: None)
    seen, cursor = await read_all(bucket, cursor)
    assert seen == [("k", 1)]
    sim.crash(1)
    await bucket.put("k", 2)
    assert sorted((await bucket.changes(cursor).poll(10)).values) == [1, 2]


@simulated()
async def test_a_cursor_expires_once_every_replica_has_run_an_older_release(sim, bucket):
    cursor = await cursor_now(bucket)
    await restart(sim, 2, level=LEVEL_WITH_CHANGES - 1)
    values = await fill(bucket, KEYS)
    with pytest.raises(WrongState, match=r"upgrade n2$"):
        await read_all(bucket, cursor)
    await restart(sim, 2)
    seen, cursor = await read_all(bucket, cursor)
    assert dict(seen) == values
    await restart(sim, 1, 2, 3, level=LEVEL_WITH_CHANGES - 1)
    await bucket.delete("k0")
    await restart(sim, 1, 2, 3)
    with pytest.raises(CursorExpired):
        await read_all(bucket, cursor)


# --- disk space ---------------------------------------------------------------------------------


@simulated()
async def test_a_log_is_complete_after_its_disk_was_full(sim, bucket):
    start = await cursor_now(bucket)
    values = await fill(bucket, 3 * KEYS)
    await trio.sleep(1)
    cursor = await cursor_now(bucket)
    sim.host(2).disk.fill(reserve_bytes=0)
    await write_and_read(bucket, cursor, 1)
    sim.host(2).disk.empty()
    await trio.sleep(5)
    for k in (1, 3):
        sim.crash(k)
        sim.host(k).disk.wipe()
        await restart(sim, k)
    assert dict((await read_all(bucket, start))[0]).keys() == values.keys()


@simulated(1)
async def test_a_node_that_has_room_only_for_deletes_serves_its_feed(sim, bucket):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    sim.host(1).disk.fill(reserve_bytes=8000)
    await restart(sim, 1)
    with pytest.raises(DynamoError, match="disk"):
        await bucket.put("rejected", 1)
    await bucket.delete("k0")
    await trio.sleep(10)
    assert dict((await read_all(bucket, cursor))[0]) == values | {"k0": None}


@simulated(1, change_log_bytes=1024 * 1024)
async def test_trimming_by_size_expires_only_the_oldest_cursors(sim, bucket):
    random, cursors, keys = sim.streams.named("keys"), [], []
    log = sim.nodes[1].copies.change_log.entries
    while log.size_bytes < 1.2 * 1024 * 1024:
        cursors.append(await cursor_now(bucket))
        keys = [b"\xff" + random.randbytes(900) for _ in range(100)]
        await bucket.overwrite_many(dict.fromkeys(keys, 0))
    await trio.sleep(2 * CHECK_S)
    assert 0.9 < log.size_bytes / (1024 * 1024) <= 1
    await restart(sim, 1)
    with pytest.raises(CursorExpired, match="change_log_bytes"):
        await bucket.changes(cursors[0]).start()
    assert dict((await read_all(bucket, cursors[-1]))[0]) == dict.fromkeys(keys, 0)


# --- growth -------------------------------------------------------------------------------------


@pytest.mark.parametrize("steps", [(1, 1), (2,), (4,), (2, 2)], ids=str)
@simulated(1, partitions=16)
async def test_a_cursor_of_a_single_node_survives_the_growth_of_the_cluster(sim, bucket, steps):
    cursor = await write_and_read(bucket, await cursor_now(bucket), 0)
    values = await fill(bucket, KEYS, 1) | {"k0": None}
    await bucket.delete("k0")
    for count in steps:
        await grow(sim, count)
    seen, cursor = await read_all(bucket, cursor)
    assert dict(seen) == values
    await write_and_read(bucket, cursor, 2)


@simulated()
async def test_a_cursor_from_a_period_that_all_nodes_have_lost_expires(sim, bucket):
    earlier = await cursor_now(bucket)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    await fill(bucket, KEYS)
    within_sweep = (await anext(bucket.changes(earlier))).cursor
    _, after_sweep = await read_all(bucket, earlier)
    await roll_back_all(sim)
    await bucket.put("new", 1, w=3)
    await restart(sim, 1, 2, 3)
    for cursor in (within_sweep, after_sweep):
        with pytest.raises(CursorExpired, match="rolled back"):
            await bucket.changes(cursor).start()
    assert (await read_all(bucket, earlier))[0] == [("new", 1)]


@simulated()
async def test_a_client_that_has_just_connected_names_only_the_older_node(sim, bucket):
    await restart(sim, 3, level=LEVEL_WITH_CHANGES - 1)
    for number in range(8):
        async with sim.client(f"new{number}") as store:
            with pytest.raises(WrongState, match=r"upgrade n3$"):
                await read_all(store.bucket("b"))


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize(("stop_s", "start_s"), [(8, 0), (0, 8), (8, 8)])
@simulated()
async def test_a_reader_tells_a_rollback_from_a_restart_of_one_node_after_another(
    sim, bucket, stop_s, start_s, is_rolled_back
):
    feed = bucket.changes(await cursor_now(bucket))
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    await bucket.put("k", 1, w=3)
    assert (await anext(feed)).key == "k"
    for host in sim.hosts:
        host.crash()
        if is_rolled_back:
            host.roll_back(host.copies[-1])
        if stop_s:
            await feed.poll(stop_s)
    await trio.sleep(10)
    with pytest.raises(CursorExpired) if is_rolled_back else nullcontext():
        await start_while_polling(sim, feed, start_s)


async def start_while_polling(sim, feed, interval_s):
    for host in sim.hosts:
        host.start()
        if interval_s:
            await feed.poll(interval_s)
    await sim.wait_converged()
    await feed.poll(8)
    assert feed.caught_up


async def leave(sim, *numbers):
    for k in numbers:
        remaining = len(sim.nodes[len(sim.hosts)].view.nodes) - 1
        await sim.store.admin.leave(f"n{k}")
        await until(lambda count=remaining: len(sim.nodes[len(sim.hosts)].view.nodes) == count)


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("moved", ["none", "some", "all"])
@pytest.mark.parametrize("has_skipped_a_node", [False, True])
@simulated()
async def test_a_rollback_is_detected_after_partitions_have_moved(
    sim, bucket, has_skipped_a_node, moved, is_rolled_back
):
    # An empty node hands no logs over, so the cursors would expire for that reason alone.
    await fill(bucket, KEYS)
    earlier = await cursor_now(bucket)
    if has_skipped_a_node:
        sim.crash(3)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    after_sweep = await write_and_read(bucket, earlier, 1)
    within_sweep = (await anext(bucket.changes(earlier))).cursor
    within_scan = (await anext(bucket.changes())).cursor
    for host in sim.hosts:
        host.crash()
        if is_rolled_back:
            host.roll_back(host.copies[-1])
    await trio.sleep(10)
    for host in sim.hosts:
        host.start()
    await sim.wait_converged()
    if moved != "none":
        await grow(sim, 3 if moved == "all" else 2)
        await cursor_now(bucket)  # The client learns of the new nodes.
        await leave(sim, *((1, 2, 3) if moved == "all" else (1, 2)))
    cursors = (earlier, after_sweep, within_sweep, within_scan)
    assert [await is_expired(bucket, each) for each in cursors] == [False, *[is_rolled_back] * 3]


@simulated(5)
async def test_a_feed_that_started_during_an_outage_survives_the_departure_of_those_nodes(
    sim, bucket
):
    values = await fill(bucket, KEYS)
    for k in (1, 2):
        sim.crash(k)
    await trio.sleep(10)
    first = await anext(bucket.changes())
    await restart(sim, 1, 2)
    await leave(sim, 1, 2)
    assert dict((await read_all(bucket, first.cursor))[0]) | {first.key: 0} == values


@pytest.mark.parametrize("starts_in_outage", [False, True])
@pytest.mark.parametrize("loss", ["wipe", "crash"])
@simulated(4)
async def test_an_inherited_downtime_and_one_more_failure_leave_a_cursor_valid(
    sim, bucket, loss, starts_in_outage
):
    await fill(bucket, KEYS)
    cursor = await cursor_now(bucket)
    sim.crash(1)
    await trio.sleep(10)
    cursor = await (cursor_now(bucket) if starts_in_outage else write_and_read(bucket, cursor, 1))
    await restart(sim, 1)
    await leave(sim, 1)
    sim.crash(2)
    if loss == "wipe":
        sim.host(2).disk.wipe()
        await restart(sim, 2)
    await write_and_read(bucket, cursor, 2)


@pytest.mark.parametrize("wiped", [(1, 2), (2, 3)], ids=str)
@simulated(partitions=16)
async def test_a_transfer_does_not_replace_a_long_log_with_a_short_log(sim, bucket, wiped):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, 3 * KEYS)
    await trio.sleep(10)
    await rolling_restart(sim, *wiped, wipe=True)
    await grow(sim, 2)
    assert dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.parametrize(("skipped", "wiped"), [(1, 2), (2, 3), (3, 1)])
@simulated(partitions=16, seed=3)
async def test_a_cursor_survives_an_outage_a_lost_disk_and_joins(sim, bucket, skipped, wiped):
    # A write that the crash cuts off would be repaired later, and so be logged after the cursor.
    for number in range(3 * KEYS):
        await bucket.put(f"k{number}", 0, w=3)
    sim.crash(skipped)
    await trio.sleep(10)
    cursor = await cursor_now(bucket)
    await restart(sim, skipped)
    await rolling_restart(sim, wiped, wipe=True)
    await grow(sim, 2)
    values = await fill(bucket, KEYS, 1)
    seen, cursor = await read_all(bucket, cursor)
    # The reader has started during the outage, so it can also get keys from before its cursor.
    assert {key: value for key, value in seen if value != 0 or key in values} == values
    await write_and_read(bucket, cursor, 2)


@simulated(partitions=16, seed=1)
async def test_a_cursor_from_the_middle_of_a_sweep_survives_a_lost_disk_and_joins(sim, bucket):
    for number in range(24):
        await bucket.put(f"k{number}", 0, w=3)
    sim.crash(2)
    await trio.sleep(10)
    cursor = await cursor_now(bucket)
    values = await fill(bucket, 24, 1)
    first = await bucket.changes(cursor).poll(20)
    await rolling_restart(sim, 2)
    await rolling_restart(sim, 3, wipe=True)
    await grow(sim, 2)
    later, _ = await read_all(bucket, first.cursor)
    assert {first.key: first.one()} | dict(later) == values


@pytest.mark.parametrize("is_rolled_back", [False, True])
@simulated(4)
async def test_a_node_that_was_skipped_later_still_tells_an_outage_from_a_rollback(
    sim, bucket, is_rolled_back
):
    await fill(bucket, 3 * KEYS)
    cursor = await cursor_now(bucket)
    sim.crash(1)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    feed = bucket.changes(await write_and_read(bucket, cursor, 1))
    sim.crash(2)
    sim.crash(3)
    with trio.move_on_after(20):
        async for _ in feed:
            pass
    await (roll_back_all(sim) if is_rolled_back else restart(sim, 1, 2, 3))
    await rolling_restart(sim, 3, wipe=True)
    await leave(sim, 1)
    assert await is_expired(bucket, feed.cursor) == is_rolled_back
