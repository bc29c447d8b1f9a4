"""The change feed with unusual positions, long keys, skipped nodes and pending commits."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import pytest
import trio

from dynamo_py import CursorExpired, InvalidRequest, NodeUnavailable, QuorumNotMet
from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.requests.feed.listing import SORTED_ENTRIES
from dynamo_py.wire.client.changes import Backlog, FeedPosition, ReadChanges, SweepOffset
from dynamo_py.wire.frames import FRAME_BYTES_MAX
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, read_all
from simulated_feeds import NO_REPAIR, simulated


def codec_of(sim):
    return CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0")


@simulated()
async def test_a_new_ttl_for_the_same_value_is_a_change(sim, bucket):
    feed = bucket.changes()
    for ttl in (100, 1000):
        await bucket.overwrite("k", 1, ttl=ttl)
        assert await feed.poll(2) is not None


@pytest.mark.slow
@simulated()
async def test_a_cursor_from_the_future_expires_while_one_node_is_down(sim, bucket):
    sim.crash(3)
    await trio.sleep(20)
    with pytest.raises(CursorExpired):
        await read_all(bucket, codec_of(sim).encode(FeedPosition(2**61)))


@simulated(1)
async def test_a_backlog_with_partitions_outside_the_ring_is_rejected(sim, bucket):
    since = codec_of(sim).decode(await cursor_now(bucket)).since
    backlog = Backlog(partitions=((since, b"\xff" * 512),), unscanned=b"\xff" * 512)
    position = FeedPosition(since, since, SweepOffset(), backlog, backlog)
    with pytest.raises(InvalidRequest):
        await sim.store.low_level.requests.ask(ReadChanges(b"b\0", position), timeout_s=5)


@simulated(1)
async def test_an_offset_before_the_prefix_reveals_no_other_keys(sim, bucket):
    await sim.store.bucket("a").put("k", b"x")
    since = codec_of(sim).decode(await cursor_now(bucket)).since
    partition = sim.nodes[1].view.partition_of(b"a\0k")
    backlog = Backlog(unscanned=(1 << partition).to_bytes(32, "little"))
    position = FeedPosition(since, since, SweepOffset(partition, key=b"a"), backlog)
    with suppress(InvalidRequest):
        assert (await read_all(bucket, codec_of(sim).encode(position)))[0] == []


@pytest.mark.slow
@simulated(**NO_REPAIR)
async def test_a_skipped_log_is_resumed_although_its_partition_was_deferred(sim, bucket):
    await trio.sleep(20)
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    feed, node = bucket.changes(await cursor_now(bucket)), sim.nodes[1]
    put = ReplicaPut(node.view.partition_of(b"b\0k"), b"b\0k", 0, record)
    node.replica.merge([put], lambda error: None)
    await trio.sleep(0.1)
    with patch.object(node.copies.change_log, "promise", side_effect=NodeUnavailable("no")):
        assert await feed.poll() is None
    with (
        patch.object(node.replica.mirror, "covers", return_value=True),
        patch.object(sim.nodes[2].copies.change_log, "promise", side_effect=NodeUnavailable("no")),
    ):
        assert await feed.poll() is None
    assert await feed.poll(2) is not None


@simulated(1)
async def test_entries_stay_readable_while_their_packed_row_is_being_committed(sim, bucket):
    log, store = sim.nodes[1].copies.change_log, sim.nodes[1].copies.store
    await bucket.put("first", 1)
    partition = sim.nodes[1].view.partition_of(b"b\0first")
    apply, counts = store.engine.apply, []

    def read_and_apply(*args, **options):
        entries = log.entries.read(partition, 0, log.clock.now(), 100).entries
        counts.append(sum(key == b"b\0first" for _, key in entries))
        return apply(*args, **options)

    with (
        patch("dynamo_py.storage.replica.change_log.entries.JOURNAL_BYTES_MAX", 0),
        patch.object(store.engine, "apply", read_and_apply),
    ):
        await bucket.put("second", 1)
    assert set(counts) == {1}


@simulated(1)
async def test_a_page_of_log_entries_with_long_keys_fits_into_a_frame(sim, bucket):
    key, log = "k" * 60_000, sim.nodes[1].copies.change_log
    await bucket.put(key, 1)
    routing_key = b"b\0" + key.encode()
    partition = sim.nodes[1].view.partition_of(routing_key)
    for _ in range(150):
        log.entries.add([(partition, routing_key)] * 8)
        log.flush(lambda error: None)
        await trio.sleep(0.01)
    page = log.entries.read(partition, 0, log.clock.now(), SORTED_ENTRIES)
    size_bytes = sum(len(each) for _, each in page.entries)
    assert size_bytes < FRAME_BYTES_MAX


@pytest.mark.slow
@simulated()
async def test_polling_a_feed_that_does_not_follow_reports_an_outage(sim, bucket):
    feed = bucket.changes(await cursor_now(bucket), follow=False)
    sim.crash(2)
    sim.crash(3)
    with pytest.raises(QuorumNotMet):
        await feed.poll()


@simulated(1)
async def test_the_cursor_before_the_first_change_covers_the_deletion_of_its_key(sim, bucket):
    await bucket.put("k", 1)
    feed = bucket.changes()
    await feed.start()
    saved = feed.cursor
    assert (await anext(feed)).one() == 1
    await bucket.delete("k")
    assert (await read_all(bucket, saved))[0] == [("k", None)]
