"""A partition is flagged if only a node that missed its last read answers. Its witnesses remain."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.requests.feed.sweep import Sweep
from dynamo_py.wire.client.changes import Backlog, FeedPosition
from feeds import cursor_now, is_expired, read_all
from simulated_feeds import fill, rolling_restart, simulated

KEYS = 24


async def flagged_cursor(sim, bucket):
    """Read changes from n1 and n2 while n3 hangs, and then get answers only from n3."""
    feed = bucket.changes(await cursor_now(bucket))
    sim.pause(3)
    await trio.sleep(20)
    await fill(bucket, KEYS, "seen")
    while await feed.poll(2):
        pass
    sim.pause(1)
    sim.pause(2)
    sim.resume(3)
    await feed.poll(20)
    codec = CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0")
    assert codec.decode(feed.cursor).backlog.unwitnessed
    return feed.cursor


@pytest.mark.slow
@simulated()
async def test_a_witness_that_still_has_its_own_log_counts(sim, bucket):
    cursor = await flagged_cursor(sim, bucket)
    sim.resume(1)
    sim.resume(2)
    await sim.wait_converged()
    await rolling_restart(sim, 2, 3, wipe=True)
    values = await fill(bucket, KEYS, "later")
    assert dict((await read_all(bucket, cursor))[0]) == values


@simulated()
async def test_the_cursor_expires_if_both_witnesses_lose_their_disks(sim, bucket):
    cursor = await flagged_cursor(sim, bucket)
    for k in (1, 2):
        sim.crash(k)
        sim.host(k).disk.wipe()
    for k in (1, 2):
        sim.restart(k)
    await sim.wait_converged()
    assert await is_expired(bucket, cursor)


@pytest.mark.slow
@simulated()
async def test_a_witness_does_not_count_with_a_log_that_has_moved_to_it(sim, bucket):
    cursor = await flagged_cursor(sim, bucket)
    sim.resume(1)
    sim.resume(2)
    await sim.wait_converged()
    await rolling_restart(sim, 2, 3, wipe=True)
    sim.nodes[1].copies.change_log.adopt(0)
    assert await is_expired(bucket, cursor)


def test_a_node_without_attendance_does_not_become_a_witness_by_failing():
    backlog = Backlog(partitions=((10, b"\1"),), unwitnessed=b"\1", last_read=((10, b"\1"),))
    sweep = Sweep(FeedPosition(20, 30, backlog=backlog))
    sweep.skip_node(b"absent")
    sweep.defer(0, [])
    sweep.record_attendance(range(1), {})
    assert not Sweep(sweep.position_at(None)).was_present(0, b"absent")
