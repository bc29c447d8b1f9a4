"""A cursor that must expire still does so after the nodes that knew the reason have changed."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
import trio

from dynamo_py import CursorExpired, QuorumNotMet
from dynamo_py.causality import timestamp_at
from dynamo_py.client.changes.reader import FeedReader, ReaderLimits
from dynamo_py.requests.feed import coordinator
from dynamo_py.requests.feed.states import read_states
from dynamo_py.requests.feed.sweep import Sweep, promised_by, started
from dynamo_py.wire.client.changes import Backlog, ExpireCursors, FeedPosition, ReadChanges
from feeds import cursor_now, is_expired, read_all
from simulated_feeds import fill, grow, roll_back_all, rolling_restart, simulated, until

KEYS = 24


@pytest.fixture(params=["recorded", "inferred"])
def witnesses(request, monkeypatch):
    """Run a test again with cursors that have no attendance, like those of release 0.4."""
    if request.param == "inferred":
        monkeypatch.setattr("dynamo_py.requests.feed.sweep.encode_attendance", lambda _: [])


async def mark_restored(sim):
    await sim.store.low_level.requests.ask(ExpireCursors(b"b\0"), timeout_s=5)


@pytest.mark.slow
@pytest.mark.parametrize("survivor", ["skipped", "rolled back"])
@simulated()
async def test_a_cursor_expires_if_the_only_complete_log_lacks_its_states(sim, bucket, survivor):
    await fill(bucket, KEYS)
    await trio.sleep(1)
    earlier = await cursor_now(bucket)
    for host in sim.hosts:
        host.copy_disk()
    if survivor == "skipped":
        sim.crash(3)
    await trio.sleep(10)
    await bucket.put("lost", 1)
    seen, cursor = await read_all(bucket, earlier)
    assert seen == [("lost", 1)]
    await roll_back_all(sim)
    await rolling_restart(sim, 1, 2, wipe=True)
    assert not (await bucket.get("lost")).exists
    assert (await read_all(bucket, earlier))[0] == []
    with pytest.raises(CursorExpired):
        await read_all(bucket, cursor)


def test_a_node_that_the_first_sweep_has_skipped_is_no_witness():
    sweep = Sweep(started(20, [0]))
    sweep.skip_node(b"skipped")
    sweep = Sweep(sweep.position_at(None)._replace(until=30))
    sweep.skip_node(b"skipped")
    sweep.defer(0, [b"other"])
    assert not Sweep(sweep.position_at(None)._replace(until=40)).has_witness(0, [b"skipped"])


def test_a_skipped_node_does_not_become_a_witness_while_its_partition_waits():
    position = FeedPosition(20, backlog=Backlog(nodes=((b"skipped", 10),)))
    for answered in ([], [b"skipped"], [], [b"skipped"]):
        sweep = Sweep(position._replace(until=position.since + 10))
        if not answered:
            sweep.skip_node(b"skipped")
        sweep.defer(0, answered)
        position = sweep.position_at(None)
        assert not Sweep(position).has_witness(0, [b"skipped"])


@pytest.mark.slow
@simulated(replicas=1)
async def test_a_node_for_which_the_reader_has_waited_is_a_witness(sim, bucket):
    feed = bucket.changes(await cursor_now(bucket))
    sim.crash(3)
    await feed.poll(10)
    await rolling_restart(sim, 3)
    values = await fill(bucket, KEYS)
    await sim.store.admin.set_replicas(3, force=True)
    await sim.wait_converged()
    assert dict((await read_all(bucket, feed.cursor))[0]) == values


@pytest.mark.slow
@simulated()
async def test_a_restore_is_remembered_after_all_nodes_are_replaced(sim, bucket):
    await fill(bucket, KEYS)
    before = await cursor_now(bucket)
    await mark_restored(sim)
    after = await cursor_now(bucket)
    await grow(sim, 3)
    await cursor_now(bucket)  # The client learns of the new nodes.
    for k in (1, 2, 3):
        await sim.store.admin.leave(f"n{k}")
        await until(lambda count=6 - k: len(sim.nodes[6].view.nodes) == count)
    await rolling_restart(sim, 4, 5, 6)
    assert (await read_all(bucket, after))[0] == []
    with pytest.raises(CursorExpired, match="restored"):
        await read_all(bucket, before)


@pytest.mark.slow
@pytest.mark.parametrize("others", ["wiped", "down"])
@simulated()
async def test_a_node_that_has_missed_a_restore_does_not_revive_a_cursor(sim, bucket, others):
    cursor = await cursor_now(bucket)
    sim.crash(3)
    await trio.sleep(10)
    await mark_restored(sim)
    await rolling_restart(sim, 3)
    if others == "down":
        sim.crash(1)
        sim.crash(2)
        feed = bucket.changes(cursor)
        await feed.poll(20)
        cursor = feed.cursor
    await rolling_restart(sim, 1, 2, wipe=others == "wiped")
    with pytest.raises(CursorExpired, match="restored"):
        await read_all(bucket, cursor)


@pytest.mark.slow
@simulated()
async def test_a_restore_is_remembered_after_n_is_lowered(sim, bucket):
    bucket, view = sim.store.bucket("sorted/b"), sim.nodes[1].view
    cursor = await cursor_now(bucket, "g/")
    last = view.preference_list(view.partition_of(b"sorted/b\0g/")).primaries[-1]
    (departing,) = (node for node in sim.nodes.values() if node.view.me == last)
    departing.copies.change_log.mark_restored(b"", lambda error: None)
    await sim.store.admin.set_replicas(2, force=True)
    await sim.wait_converged()
    with pytest.raises(CursorExpired, match="restored"):
        await read_all(bucket, cursor, "g/")


@pytest.mark.slow
@pytest.mark.parametrize("added", [0, 2])
@pytest.mark.parametrize("is_caught_up", [False, True])
@simulated()
async def test_a_skipped_node_does_not_hide_a_rollback_while_another_is_down(
    sim, bucket, is_caught_up, added
):
    await fill(bucket, KEYS)
    feed = bucket.changes(await cursor_now(bucket))
    sim.crash(3)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(10)
    await fill(bucket, KEYS, "lost")
    while await feed.poll(3) and is_caught_up:
        pass
    await roll_back_all(sim)
    await grow(sim, added)
    sim.crash(2)
    feed = bucket.changes(feed.cursor)
    with suppress(CursorExpired):
        while await feed.poll(10):
            pass
    await rolling_restart(sim, 2)
    assert await is_expired(bucket, feed.cursor)


async def group_feeds(sim):
    """Return a bucket and a cursor per group. Each has only one partition to find evidence in."""
    bucket, groups = sim.store.bucket("sorted/b"), [f"g{at}/" for at in range(KEYS)]
    await bucket.overwrite_many(dict.fromkeys(groups, b"v"))
    return bucket, {group: await cursor_now(bucket, group) for group in groups}


async def advanced(bucket, cursors):
    return {group: (await read_all(bucket, cursor, group))[1] for group, cursor in cursors.items()}


async def poll_without(sim, down, bucket, cursors):
    """Advance ``cursors`` during an outage of the nodes in ``down``."""
    for k in down:
        sim.crash(k)
    await trio.sleep(8)
    for group, cursor in cursors.items():
        feed = bucket.changes(cursor, group)
        with suppress(CursorExpired):
            await feed.poll(1.2)
        cursors[group] = feed.cursor
    await rolling_restart(sim, *down)


@pytest.mark.slow
@pytest.mark.parametrize(("paused", "down"), [(1, ()), (2, ()), (3, ()), (3, (1, 2))], ids=str)
@simulated(partitions=16)
async def test_a_join_keeps_the_evidence_of_a_majoritys_rollback(sim, bucket, paused, down):
    bucket, cursors = await group_feeds(sim)
    others = [host for host in sim.hosts if host is not sim.host(paused)]
    sim.pause(paused)
    await trio.sleep(20)
    for host in others:
        host.copy_disk()
    await trio.sleep(20)
    cursors = await advanced(bucket, cursors)
    for host in others:
        host.crash()
        host.roll_back(host.copies[-1])
    await trio.sleep(20)
    sim.resume(paused)
    for host in others:
        host.start()
    await grow(sim, 2)
    await poll_without(sim, down, bucket, cursors)
    for group, cursor in cursors.items():
        with pytest.raises(CursorExpired):
            await read_all(bucket, cursor, group)


@pytest.mark.slow
@pytest.mark.parametrize("down", [(1,), (1, 4), (4, 5)], ids=str)
@pytest.mark.parametrize("is_rolled_back", [False, True])
@simulated(partitions=16)
async def test_a_waiting_partition_remembers_its_last_read(sim, bucket, is_rolled_back, down):
    bucket, cursors = await group_feeds(sim)
    sim.crash(3)
    for host in sim.hosts:
        host.copy_disk()
    await trio.sleep(20)
    cursors = await advanced(bucket, cursors)
    await (roll_back_all(sim) if is_rolled_back else rolling_restart(sim, 3))
    await grow(sim, 2)
    await poll_without(sim, down, bucket, cursors)
    for group, cursor in cursors.items():
        with pytest.raises(CursorExpired) if is_rolled_back else nullcontext():
            await read_all(bucket, cursor, group)


@pytest.mark.slow
@pytest.mark.parametrize("skipped", [1, 2, 3])
@simulated(partitions=16)
async def test_nodes_that_join_together_do_not_inherit_the_same_outage(sim, bucket, skipped):
    await fill(bucket, KEYS)
    sim.crash(skipped)
    await trio.sleep(20)
    cursor = await cursor_now(bucket)
    await rolling_restart(sim, skipped)
    await grow(sim, 3)
    assert not await is_expired(bucket, cursor)


async def join_in_place_of(sim, k):
    """Add a node, and let it take over all logs of node ``k``."""
    await grow(sim, 1)
    await sim.store.admin.leave(f"n{k}")
    await until(lambda: k not in sim.nodes)
    await sim.wait_converged()


async def polled(bucket, cursor):
    feed = bucket.changes(cursor)
    await feed.poll(2)
    return feed.cursor


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(2,), (1, 2)], ids=str)
@pytest.mark.usefixtures("witnesses")
@simulated()
async def test_a_skipped_node_that_answers_alone_does_not_disqualify_a_witness(sim, bucket, lost):
    await fill(bucket, KEYS)
    cursor = await cursor_now(bucket)  # A cursor that starts in the outage would expire anyway.
    sim.crash(3)
    await trio.sleep(20)
    _, cursor = await read_all(bucket, cursor)
    await trio.sleep(1)
    await rolling_restart(sim, 3)
    sim.pause(1)
    sim.pause(2)
    await trio.sleep(10)
    cursor = await polled(bucket, cursor)
    sim.resume(1)
    sim.resume(2)
    await rolling_restart(sim, *lost, wipe=True)
    if 1 not in lost:
        await join_in_place_of(sim, 3)
    assert await is_expired(bucket, cursor) == (1 in lost)


@pytest.mark.slow
@simulated()
async def test_an_inherited_downtime_waits_for_the_witness_that_can_explain_it(sim, bucket):
    await fill(bucket, KEYS)
    sim.crash(3)
    await trio.sleep(20)
    cursor = await cursor_now(bucket)
    await rolling_restart(sim, 3)
    await rolling_restart(sim, 2, wipe=True)
    await join_in_place_of(sim, 3)
    sim.crash(1)
    await trio.sleep(10)
    cursor = await polled(bucket, cursor)
    await rolling_restart(sim, 1)
    assert not await is_expired(bucket, cursor)


@pytest.mark.slow
@pytest.mark.parametrize("answers_alone", [False, True])
@pytest.mark.usefixtures("witnesses")
@simulated()
async def test_a_node_that_fails_during_a_sweep_still_explains_a_downtime(
    sim, bucket, answers_alone
):
    cursor = await cursor_now(bucket)
    await fill(bucket, 3 * KEYS)
    sim.crash(3)
    await trio.sleep(20)
    requests = sim.store.low_level.requests
    reader = FeedReader(requests, b"b\0", cursor, follow=True, timeout_s=60, limits=ReaderLimits(4))
    for _ in range(2 * KEYS):
        await reader.fill()
        reader.take()
    sim.pause(1)
    await trio.sleep(10)
    while reader.take():
        pass
    await reader.fill(0)
    cursor = reader.cursor
    sim.resume(1)
    if answers_alone:
        sim.pause(2)
        await trio.sleep(10)
        cursor = await polled(bucket, cursor)
        sim.resume(2)
    await rolling_restart(sim, 3)
    await rolling_restart(sim, 2, wipe=True)
    await join_in_place_of(sim, 3)
    assert not await is_expired(bucket, cursor)


async def cursor_after_n1_hangs(sim, cursor):
    """Let n1 hang just after it has listed its changes, and answer alone in a later sweep."""

    async def hang_and_read(*args):
        sim.pause(1)
        return await read_states(*args)

    sim.network.block([("reader", "n1")])
    await trio.sleep(10)
    async with sim.client("reader") as reader:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("dynamo_py.requests.feed.coordinator.read_states", hang_and_read)
            feed = reader.bucket("b").changes(cursor)
            await feed.poll(20)
    sim.resume(1)
    for k in sim.nodes.keys() - {1}:
        sim.crash(k)
    await trio.sleep(10)
    return await polled(sim.store.bucket("b"), feed.cursor)


@pytest.mark.slow
@pytest.mark.parametrize("was_needed", [False, True])
@simulated()
async def test_a_node_that_fails_after_its_listing_is_a_witness_if_the_read_needed_it(
    sim, bucket, was_needed
):
    cursor = await cursor_now(bucket)
    await bucket.put("key", 1, w=3)
    if was_needed:
        sim.crash(3)
    cursor = await cursor_after_n1_hangs(sim, cursor)
    for k in (2, 3):
        sim.host(k).disk.wipe()
        sim.restart(k)
    await sim.wait_converged()
    with nullcontext() if was_needed else pytest.raises(CursorExpired):
        assert (await read_all(bucket, cursor))[0] == [("key", 1)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "changes"),
    [("crash", "leave"), ("crash", "read, leave"), ("crash", "raise N"), ("pause", "raise N")],
)
@simulated(3, replicas=1)
async def test_a_sweep_that_began_during_an_outage_can_be_resumed(sim, bucket, fault, changes):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    k = next(k for k, node in sim.nodes.items() if node.view.is_primary(7, node.view.me))
    sim.crash(k) if fault == "crash" else sim.pause(k)
    await trio.sleep(10)
    seen = [await bucket.changes(cursor).poll(20)]
    sim.restart(k) if fault == "crash" else sim.resume(k)
    await sim.wait_converged()
    if "read" in changes:
        seen += [change async for change in bucket.changes(seen[0].cursor, follow=False)]
    if "leave" in changes:
        await sim.store.admin.leave(f"n{k}")
        await until(lambda: k not in sim.nodes)
    else:
        await sim.store.admin.set_replicas(3, force=True)
    await sim.wait_converged()
    later, _ = await read_all(bucket, seen[-1].cursor)
    assert {change.key: change.one() for change in seen} | dict(later) == values


@simulated()
async def test_a_restart_between_the_steps_of_a_sweep_does_not_count_as_a_rollback(
    sim, bucket, monkeypatch
):
    node = sim.nodes[1]
    began = await node.requests.ask(ReadChanges(b"b\0", FeedPosition()), timeout_s=5)
    sim.crash(3)
    await trio.sleep(10)
    end = timestamp_at(node.clock.wall_ms())
    await trio.sleep(1)
    sim.restart(3)
    await sim.wait_converged()

    async def read_clocks(*_):
        return end

    with monkeypatch.context() as patch:
        patch.setattr(coordinator, "_latest_time", read_clocks)
        page = await node.requests.ask(ReadChanges(b"b\0", began.next), timeout_s=5)
    assert page.next.since == end
    assert promised_by(sim.nodes[3].view.me, page.next) == began.next.since


@pytest.mark.parametrize(
    ("lead_s", "are_skipped", "error"),
    [(4, True, QuorumNotMet), (4, False, CursorExpired), (600, True, CursorExpired)],
)
@simulated()
async def test_a_reader_waits_for_the_time_that_only_a_removed_node_has_promised(
    sim, bucket, lead_s, are_skipped, error
):
    node = sim.nodes[1]
    since = timestamp_at(node.clock.wall_ms() + 1000 * lead_s)
    skipped = tuple((each, since) for each in node.view.nodes if are_skipped)
    position = FeedPosition(since, backlog=Backlog(skipped))
    with pytest.raises(error):
        await node.requests.ask(ReadChanges(b"b\0", position), timeout_s=1)


@simulated(2, replicas=1)
async def test_a_new_log_does_not_cover_a_cursor_that_is_ahead_of_the_wall_clock(sim, bucket):
    cursor = await cursor_now(bucket)
    await fill(bucket, KEYS)
    await rolling_restart(sim, 2)  # The log's clock resumes from its stored promise.
    _, cursor = await read_all(bucket, cursor)
    await rolling_restart(sim, 2, wipe=True)
    assert await is_expired(bucket, cursor)


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
@simulated(3, replicas=1)
async def test_a_new_log_does_not_cover_a_cursor_from_a_fast_clock(sim, bucket, is_replaced):
    staged = sim.add(is_staged=True)
    sim.host(1).clock.jump(12)
    await trio.sleep(10)
    cursor = await cursor_now(bucket)
    await fill(bucket, KEYS)
    _, cursor = await read_all(bucket, cursor)
    sim.crash(2)
    await trio.sleep(3)
    if is_replaced:
        await sim.store.admin.replace("n2", f"n{staged}", force=True)
    else:
        sim.host(2).disk.wipe()
        sim.restart(2)
    await trio.sleep(30)
    assert await is_expired(bucket, cursor)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["slow clock", "earlier loss"])
@simulated(3, replicas=1)
async def test_a_new_log_follows_the_clocks_of_nodes_that_are_not_its_sources(sim, bucket, cause):
    await fill(bucket, KEYS)
    sim.host(1).clock.jump(14)
    sim.host(2).clock.jump(-14 if cause == "slow clock" else 0)
    await trio.sleep(20)
    if cause == "earlier loss":
        await rolling_restart(sim, 1, wipe=True)
    cursor = await cursor_now(bucket)
    await rolling_restart(sim, 2, wipe=True)
    assert await is_expired(bucket, cursor)
