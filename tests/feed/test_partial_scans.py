"""A write that only a node left out of the first scan has is never missed silently."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.client.changes.reader import MAY_LACK_WRITE
from dynamo_py.client.problems import races
from dynamo_py.requests.feed.partial_scans import REPAIR_TIME
from dynamo_py.requests.feed.sharing import sharing_key
from dynamo_py.requests.feed.sweep import Sweep, started
from dynamo_py.wire.client.changes import Backlog, FeedPosition
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import is_expired, read_all
from simulated_feeds import NO_REPAIR, fill, grow, replace_nodes, simulated, until

NODE = b"n" * 16


async def scan_without_first_primary(sim, bucket, *, reads_again=False):
    """Return a cursor that has missed k, which a repair has since copied, and who repaired it."""
    await sim.store.bucket("other", codec="json").put("k", 1)
    record = (await sim.store.low_level.get(b"other\0k")).record
    view, numbers = sim.nodes[1].view, {node.view.me: k for k, node in sim.nodes.items()}
    partition = view.partition_of(b"b\0k")
    first, *others = (numbers[each] for each in view.preference_list(partition).primaries)
    put = ReplicaPut(partition, b"b\0k", 0, record)
    for k in others:  # The skipped node's log is the longest, so it is never extended.
        sim.nodes[k].copies.change_log.start_again()
    sim.pause(first)
    await trio.sleep(20)
    sim.nodes[first].replica.merge([put], lambda error: None)
    await trio.sleep(10)
    seen, cursor = await read_all(bucket)
    assert seen == []
    sim.resume(first)
    if reads_again:
        await trio.sleep(10)
        _, cursor = await read_all(bucket, cursor)
    for k in others:
        sim.nodes[k].replica.merge([put], lambda error: None)
    await sim.wait_converged()
    return cursor, others


async def set_replicas(sim, count):
    await sim.store.admin.set_replicas(count, force=True)
    await sim.wait_converged()


@pytest.mark.slow
@pytest.mark.parametrize("reads_again", [False, True])
@pytest.mark.parametrize("change", ["N is lowered", "nodes leave"])
@simulated(**NO_REPAIR)
async def test_a_cursor_expires_if_only_skipped_logs_may_be_left(sim, bucket, change, reads_again):
    cursor, others = await scan_without_first_primary(sim, bucket, reads_again=reads_again)
    if change == "N is lowered":
        await set_replicas(sim, 1)
    else:
        for k in others:
            await sim.store.admin.leave(f"n{k}", force=True)
            await until(lambda k=k: k not in sim.nodes)
    assert await is_expired(bucket, cursor)


@pytest.mark.slow
@simulated(**NO_REPAIR)
async def test_the_write_arrives_while_another_log_is_left(sim, bucket):
    cursor, _ = await scan_without_first_primary(sim, bucket)
    await set_replicas(sim, 2)
    assert (await read_all(bucket, cursor))[0] == [("k", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [7, 8])
def test_the_write_arrives_after_copies_of_the_skipped_log_have_replaced_the_others(seed):
    @simulated(seed=seed, **NO_REPAIR)
    async def story(sim, bucket):
        cursor, others = await scan_without_first_primary(sim, bucket)
        await replace_nodes(sim, others)
        seen, cursor = await read_all(bucket, cursor)
        assert seen == [("k", 1)]
        assert (await read_all(bucket, cursor))[0] == []

    story()


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_reader_warns_if_the_skipped_write_may_have_left_the_log(is_replaced, caplog):
    @simulated(seed=7, **NO_REPAIR)
    async def story(sim, bucket):
        cursor, others = await scan_without_first_primary(sim, bucket)
        if is_replaced:
            await replace_nodes(sim, others)
        await read_all(bucket, cursor)

    races._log_once.cache_clear()
    story()
    assert caplog.text.count(MAY_LACK_WRITE) == is_replaced


@pytest.mark.slow
@simulated(5, partitions=16, **NO_REPAIR)
async def test_a_partition_with_two_new_primaries_does_not_make_the_others_repeat_their_keys(
    sim, bucket
):
    values = await fill(bucket, 60)
    sim.pause(1)
    await trio.sleep(20)
    _, cursor = await read_all(bucket)
    sim.resume(1)
    await sim.wait_converged()
    before = sim.nodes[1].view
    await grow(sim, 2)
    after = sim.nodes[1].view

    def new_primaries(key):
        partition = after.partition_of(b"b\0" + key.encode())
        return len({*after.route(partition).primaries} - {*before.route(partition).primaries})

    repeated = dict((await read_all(bucket, cursor))[0])
    assert {key for key in values if new_primaries(key) > 1} <= repeated.keys()
    # A node that loses and regains a partition counts as new too, so some of these keys repeat.
    with_one = {key for key in values if new_primaries(key) == 1}
    assert len(with_one & repeated.keys()) < len(with_one) / 2


@pytest.mark.slow
@simulated(**NO_REPAIR)
async def test_one_new_primary_repeats_no_key(sim, bucket):
    await fill(bucket, 20)
    sim.pause(1)
    await trio.sleep(20)
    _, cursor = await read_all(bucket)
    sim.resume(1)
    await sim.wait_converged()
    await grow(sim, 1)
    assert (await read_all(bucket, cursor))[0] == []


def swept(position, until, *, skips=False, replicas=3):
    sweep = Sweep(position._replace(until=until))
    if skips:
        sweep.skip_node(NODE)
    sweep.record_partial_scan(replicas)
    return sweep.position_at(None)


@pytest.mark.parametrize(("replicas", "skipped_max"), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_a_scan_can_skip_only_a_minority(replicas, skipped_max):
    position = swept(started(10, [0]), 10, skips=True, replicas=replicas)
    assert Sweep(position).unscanned_logs_max == skipped_max


def test_a_node_that_is_skipped_after_the_scan_leaves_no_mark():
    position = swept(swept(started(10, [0]), 10), 20, skips=True)
    assert Sweep(position).unscanned_logs_max == 0


def test_the_mark_ends_only_after_the_skipped_node_has_had_time_for_repairs():
    position = swept(started(10, [0]), 10, skips=True)
    for hours, skips, is_marked in [(5, True, 1), (20, False, 1), (21, False, 1), (22, False, 0)]:
        position = swept(position, hours * REPAIR_TIME, skips=skips)
        assert Sweep(position).unscanned_logs_max == is_marked, hours
    assert position.backlog == Backlog()


def test_readers_that_started_in_one_outage_share_their_sweeps():
    marked = [swept(swept(started(at, [0]), at, skips=True), 30, skips=True) for at in (10, 20)]
    unmarked = swept(FeedPosition(20), 30, skips=True)
    first, second, third = (sharing_key(each, frozenset([NODE])) for each in (*marked, unmarked))
    assert first == second != third
