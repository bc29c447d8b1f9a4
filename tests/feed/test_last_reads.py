"""A log is judged by its partition's last read, not by the time from which it is listed."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.errors import NodeUnavailable
from dynamo_py.requests.feed.requests import LogRequests
from dynamo_py.wire.client.changes import FeedPosition, ReadChanges
from feeds import is_expired, read_all
from simulated_feeds import fill, grow, roll_back_all, rolling_restart, simulated, until

KEYS = 24


async def swept(sim, cursor=None, limit=500):
    """Return the cursor after exactly one sweep."""
    requests = sim.store.low_level.requests
    codec = CursorCodec(requests.cluster_id, b"b\0")
    position = codec.decode(cursor) if cursor else FeedPosition()
    while True:
        asked = ReadChanges(b"b\0", position, limit=limit)
        position = (await requests.ask(asked, timeout_s=30)).next
        if not position.until:
            return codec.encode(position)


async def swept_without(sim, k, cursor=None):
    sim.crash(k)
    await trio.sleep(20)
    return await swept(sim, cursor)


async def leave(sim, k):
    await sim.store.admin.leave(f"n{k}")
    await until(lambda: k not in sim.nodes)
    await sim.wait_converged()


@simulated(2, replicas=1)
async def test_an_outage_that_delayed_a_scan_is_no_rollback(sim, bucket):
    await fill(bucket, KEYS)
    cursor = await swept_without(sim, 2)
    await rolling_restart(sim, 2)
    cursor = await swept(sim, cursor)
    values = await fill(bucket, KEYS, 1)
    await leave(sim, 2)
    assert dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.slow
@simulated(2, replicas=1)
async def test_a_skipped_node_can_inherit_an_outage_from_before_the_last_read(sim, bucket):
    await fill(bucket, KEYS)
    cursor = await swept_without(sim, 2, await swept(sim))
    await rolling_restart(sim, 2)
    cursor = await swept_without(sim, 1, cursor)
    await rolling_restart(sim, 1)
    values = await fill(bucket, KEYS, 1)
    await leave(sim, 2)
    assert dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.slow
@simulated(3, replicas=1)
async def test_a_partition_that_was_never_read_needs_no_witness(sim, bucket):
    await fill(bucket, KEYS)
    cursor = await swept_without(sim, 2)
    await rolling_restart(sim, 2)
    await sim.store.admin.set_replicas(3, force=True)
    await sim.wait_converged()
    values = await fill(bucket, KEYS, 1)
    assert dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.slow
@simulated()
async def test_a_node_that_missed_a_delayed_scan_is_no_witness(sim, bucket):
    sim.crash(3)
    cursor = await swept_without(sim, 2)
    sim.restart(2)
    await trio.sleep(20)
    await fill(bucket, KEYS, "lost")
    cursor = await swept(sim, cursor)
    for k in (1, 2):
        sim.crash(k)
        sim.host(k).disk.wipe()
    for k in (3, 1, 2):
        sim.restart(k)
    await sim.wait_converged()
    assert await is_expired(bucket, cursor)


async def swept_with_unfit(sim, cursor, partitions):
    """Sweep while all nodes report that their replicas of ``partitions`` are not in sync."""
    listed = LogRequests._changed_keys
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            LogRequests, "_changed_keys", lambda *args: replace(listed(*args), unfit=partitions)
        )
        return await swept(sim, cursor)


@pytest.mark.slow
@pytest.mark.parametrize("waits", [False, True])
@simulated(3, replicas=1)
async def test_a_node_that_stays_skipped_for_one_partition_is_a_witness_for_the_others(
    sim, bucket, waits
):
    await fill(bucket, KEYS)
    view = sim.nodes[2].view
    own = [at for at in range(8) if view.is_primary(at, view.me)]
    cursor = await swept_without(sim, 2, await swept(sim))
    await rolling_restart(sim, 2)
    cursor = await swept_with_unfit(sim, cursor, own[:1])
    if waits:
        cursor = await swept_with_unfit(sim, cursor, own)
    await sim.store.admin.set_replicas(3, force=True)
    await sim.wait_converged()
    values = await fill(bucket, KEYS, 1)
    assert dict((await read_all(bucket, cursor))[0]) == values


@pytest.mark.slow
@pytest.mark.parametrize("is_rolled_back", [False, True])
@simulated()
async def test_a_waiting_partition_does_not_hide_the_rollback_of_the_others(
    sim, bucket, is_rolled_back
):
    cursor = await swept_with_unfit(sim, await swept(sim), [0])
    await fill(bucket, KEYS)
    await trio.sleep(1)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(20)
    await fill(bucket, KEYS, "lost")
    cursor = await swept_with_unfit(sim, cursor, [0])
    await (roll_back_all(sim) if is_rolled_back else rolling_restart(sim, 1, 2, 3))
    assert await is_expired(bucket, cursor) == is_rolled_back


async def swept_with_missed_pages(sim, cursor, k, missed):
    """Sweep while node ``k`` fails the pages that start in the partitions in ``missed``."""
    listed, failing = LogRequests._changed_keys, sim.nodes[k].view.me

    def list_or_fail(self, asked, reach):
        if self._view().me == failing and asked.offset.partition in missed:
            raise NodeUnavailable("injected")
        return listed(self, asked, reach)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LogRequests, "_changed_keys", list_or_fail)
        return await swept(sim, cursor, limit=1)


@pytest.mark.slow
@pytest.mark.parametrize("missed", [range(4), range(4, 8)], ids=["first", "last"])
@pytest.mark.parametrize("event", ["nothing", "inheritance", "rollback"])
@simulated(3, replicas=1)
async def test_a_node_that_misses_some_pages_is_a_witness_of_the_others(sim, bucket, event, missed):
    cursor = await swept(sim)
    await fill(bucket, KEYS)
    await trio.sleep(1)
    sim.host(2).copy_disk()
    await trio.sleep(30)
    await fill(bucket, KEYS, "seen")
    cursor = await swept_with_missed_pages(sim, cursor, 2, missed)
    if event == "rollback":
        sim.crash(2)
        sim.host(2).roll_back(sim.host(2).copies[-1])
        await trio.sleep(20)
        sim.restart(2)
        await sim.wait_converged()
    elif event == "inheritance":
        await grow(sim, 1)
        await leave(sim, 3)
    await sim.store.admin.set_replicas(3, force=True)
    await sim.wait_converged()
    if event == "rollback":
        assert await is_expired(bucket, cursor)
    else:
        values = await fill(bucket, KEYS, 1)
        assert dict((await read_all(bucket, cursor))[0]) == values
