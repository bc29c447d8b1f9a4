"""The change feed's promises, on simulated clusters."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from dynamo_py import CursorExpired, InvalidRequest, NodeUnavailable, QuorumNotMet
from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.requests.feed import coordinator
from dynamo_py.requests.strong.coordinator import CHOSEN_S
from dynamo_py.wire.client.changes import ExpireCursors, FeedPosition
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, read_all
from simulated_feeds import NO_REPAIR, fill, simulated, until


def records_on(sim):
    return sum(node.committer.stats().records for node in sim.nodes.values())


@pytest.mark.slow
@simulated(5)
async def test_a_feed_starts_with_the_existing_keys_and_resumes_with_the_changes(sim, bucket):
    values = await fill(bucket, 40)
    await bucket.delete("k0")
    del values["k0"]
    await sim.store.bucket("bb").put("other", b"x")
    seen, cursor = await read_all(bucket)
    assert sorted(seen) == sorted(values.items())
    await bucket.overwrite("k1", 1)
    await bucket.delete("k2")
    assert sorted((await read_all(bucket, cursor))[0]) == [("k1", 1), ("k2", None)]


@pytest.mark.slow
@simulated()
async def test_a_reader_that_restarts_after_every_change_gets_each_key(sim, bucket):
    start = await cursor_now(bucket)
    values = await fill(bucket, 40)
    for cursor in (None, start):
        seen = []
        while (change := await bucket.changes(cursor, follow=False).poll()) is not None:
            seen.append(change.key)
            cursor = change.cursor
            assert len(seen) <= 2 * len(values)
        assert set(seen) == values.keys()


@pytest.mark.slow
@simulated()
async def test_a_reader_that_has_caught_up_waits_and_is_woken_by_a_write(sim, bucket):
    feed = bucket.changes()
    assert await feed.poll(1) is None

    async def write():
        await trio.sleep(2)
        assert sum(node.metrics()["change_readers_waiting"] for node in sim.nodes.values()) == 1
        assert not any(node.requests.in_flight for node in sim.nodes.values())
        await bucket.put("k", sim.now)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        written_s = (await anext(feed)).one()
        assert sim.now - written_s < 0.1


@pytest.mark.slow
@simulated(5)
async def test_a_write_that_arrives_late_as_a_hint_is_seen(sim, bucket):
    cursor = await cursor_now(bucket)
    view = sim.nodes[1].view
    primaries = view.route(view.partition_of(b"b\0k")).primaries
    near = [k for k, node in sim.nodes.items() if node.view.me in primaries]
    for k in near:
        sim.crash(k)
    await trio.sleep(30)
    assert (await bucket.put("k", 1, timeout=30)).hinted
    far = sim.nodes.keys() - near
    for k in far:
        sim.crash(k)
    for k in near:
        sim.restart(k)
    await trio.sleep(30)
    feed = bucket.changes(cursor)
    assert await feed.poll(5) is None
    for k in far:
        sim.restart(k)
    assert (await feed.poll(120)).one() == 1


@simulated(**NO_REPAIR)
async def test_a_write_is_seen_although_each_replica_stores_it_while_it_is_skipped(sim, bucket):
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    feed = bucket.changes(await cursor_now(bucket))
    seen = []
    for node in sim.nodes.values():
        put = ReplicaPut(node.view.partition_of(b"b\0k"), b"b\0k", 0, record)
        node.replica.merge([put], lambda error: None)
        await trio.sleep(0.1)
        with patch.object(node.copies.change_log, "promise", side_effect=NodeUnavailable("no")):
            seen.append(await feed.poll())
    assert seen[0] is None
    assert [change.one() for change in seen if change is not None] == [1]


@simulated(**NO_REPAIR)
async def test_a_state_is_on_a_majority_before_it_is_shown(sim, bucket):
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    cursor, partition = await cursor_now(bucket), sim.nodes[1].view.partition_of(b"b\0k")
    sim.nodes[1].replica.merge([ReplicaPut(partition, b"b\0k", 0, record)], lambda error: None)
    assert (await read_all(bucket, cursor))[0] == [("k", 1)]
    assert sum(node.replica.get(partition, b"b\0k") == record for node in sim.nodes.values()) >= 2


@pytest.mark.slow
@simulated(forget_after_s=1)
async def test_a_paused_reader_delays_no_collection_and_still_sees_deletes_and_expiries(
    sim, bucket
):
    await bucket.put("deleted", 1)
    await bucket.put("expired", 1, ttl=5)
    await trio.sleep(1)
    _, cursor = await read_all(bucket)
    await bucket.delete("deleted")
    await until(lambda: not records_on(sim))
    assert dict((await read_all(bucket, cursor))[0]) == {"deleted": None, "expired": None}


@pytest.mark.slow
@simulated(forget_after_s=1)
async def test_a_cursor_survives_the_replacement_of_all_nodes(sim, bucket):
    await fill(bucket, 30)
    await trio.sleep(1)
    cursor = await cursor_now(bucket)
    expected = await fill(bucket, 10, 1) | {"k20": None}
    await bucket.delete("k20")
    await until(lambda: records_on(sim) == 3 * 29)
    for _ in range(3):
        sim.add()
        await until(lambda: all(len(n.view.nodes) == len(sim.hosts) for n in sim.nodes.values()))
        await sim.wait_converged()
    await cursor_now(bucket)  # A client that only reads feeds must also learn of new nodes.
    for k in (1, 2, 3):
        await sim.store.admin.leave(f"n{k}")
        await until(lambda k=k: len(sim.nodes[4].view.nodes) == 6 - k)
    assert sorted((await read_all(bucket, cursor))[0]) == sorted(expected.items())


@pytest.mark.slow
@simulated()
async def test_a_cursor_survives_a_crash_of_all_nodes(sim, bucket):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, 40)
    for step in (sim.crash, sim.restart):
        for k in (1, 2, 3):
            step(k)
    await sim.wait_converged()
    seen, cursor = await read_all(bucket, cursor)
    assert dict(seen) == values
    await bucket.put("new", 1)
    assert (await read_all(bucket, cursor))[0] == [("new", 1)]


@pytest.mark.slow
@simulated(5, partitions=16)
async def test_partitions_without_a_majority_wait_while_the_others_continue(sim, bucket):
    start = await cursor_now(bucket)
    values = await fill(bucket, 40)
    sim.crash(1)
    sim.crash(2)
    readers = []
    for cursor in (None, start):
        feed, seen = bucket.changes(cursor, follow=False, timeout=3), {}

        async def read(feed=feed, seen=seen):
            async for change in feed:
                seen[change.key] = change.one()

        with pytest.raises(QuorumNotMet, match="n1, n2"):
            await read()
        assert 0 < len(seen) < len(values)
        readers.append((feed.cursor, seen))
    sim.restart(1)
    sim.restart(2)
    await sim.wait_converged()
    for cursor, seen in readers:
        assert seen | dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.slow
@simulated(5)
async def test_a_group_needs_only_the_replicas_of_its_partition(sim, bucket):
    orders = sim.store.bucket("sorted/orders", codec="json")
    await orders.overwrite_many({"ann/1": 1, "ann/2": 2, "bob/1": 3})
    view = sim.nodes[1].view
    primaries = view.route(view.partition_of(b"sorted/orders\0ann/1")).primaries
    for k in [k for k, node in sim.nodes.items() if node.view.me not in primaries]:
        sim.crash(k)
    assert (await read_all(orders, prefix="ann/"))[0] == [("ann/1", 1), ("ann/2", 2)]


@pytest.mark.slow
@simulated()
async def test_strong_keys_and_data_types_are_seen_as_soon_as_they_are_acknowledged(sim, bucket):
    for each in (bucket, sim.store.bucket("strong/b")):
        cursor = await cursor_now(each)
        for total in (2, 4, 6):
            await each.counter("c").add(2)
            seen, cursor = await read_all(each, cursor)
            assert seen == [("c", total)]


@simulated()
async def test_a_strong_write_that_becomes_a_record_during_a_sweep_is_seen(sim, bucket):
    strong = sim.store.bucket("strong/b", codec="json")
    cursor, latest_time = await cursor_now(strong), coordinator._latest_time

    async def decide_after_reading(*arguments):
        time = await latest_time(*arguments)
        await strong.get("k")
        await trio.sleep(2 * CHOSEN_S)
        return time

    await strong.put("k", 1)
    await trio.sleep(CHOSEN_S / 2)
    # Only the put's coordinator has a record yet.
    (chooser,) = (k for k, node in sim.nodes.items() if not node.proposals.undecided())
    sim.crash(chooser)
    with patch.object(coordinator, "_latest_time", decide_after_reading):
        assert (await read_all(strong, cursor))[0] == [("k", 1)]


@pytest.mark.slow
@simulated(change_log_s=20)
async def test_a_cursor_that_is_older_than_the_log_expires_at_the_first_request(sim, bucket):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, 40)
    await until(lambda: not any(node.metrics()["change_log_bytes"] for node in sim.nodes.values()))
    with pytest.raises(CursorExpired, match="cursor=None"):
        await bucket.changes(cursor).start()
    assert dict((await read_all(bucket))[0]) == values


@simulated()
async def test_a_restore_expires_only_the_cursors_of_its_keys(sim, bucket):
    other = sim.store.bucket("other")
    cursor, unaffected = await cursor_now(bucket, "k"), await cursor_now(other)
    await sim.store.low_level.requests.ask(ExpireCursors(b"b\0"), timeout_s=5)
    with pytest.raises(CursorExpired, match="restored"):
        await bucket.changes(cursor, "k").start()
    assert (await read_all(other, unaffected))[0] == []
    assert (await read_all(bucket, await cursor_now(bucket)))[0] == []


@simulated(1)
async def test_cursors_that_do_not_belong_to_the_feed_are_rejected(sim, bucket):
    cursor = await cursor_now(bucket)
    for wrong in ("yesterday", cursor[:-2], cursor[:20] + cursor[21:] + "A", 7, b"now"):
        with pytest.raises(InvalidRequest, match="is not a cursor"):
            bucket.changes(wrong)
    with pytest.raises(InvalidRequest, match="another feed"):
        bucket.changes(cursor, "k")
    with pytest.raises(CursorExpired, match="another cluster"):
        bucket.changes(CursorCodec("ab" * 16, b"b\0").encode(FeedPosition(1)))


@simulated()
async def test_a_forged_position_does_not_advance_any_clock(sim, bucket):
    codec = CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0")
    for position in (FeedPosition(2**61), FeedPosition(1, 2**61)):
        with pytest.raises(CursorExpired, match="ahead"):
            await read_all(bucket, codec.encode(position))
    assert all(node.copies.change_log.clock.now() < 2**60 for node in sim.nodes.values())
