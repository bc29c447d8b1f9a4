"""A change log outlives its node's time as a primary, until the new primaries have taken it over.

Most tests keep one replica, so that losing any log expires the cursor.
"""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import trio

from dynamo_py import CursorExpired, QuorumNotMet
from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.background.copying.log_handover import LogHandover
from dynamo_py.background.ownership_transfer.receiver import KEEP_S
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.ownership_transfer.target_ring import TargetRing
from dynamo_py.errors import NodeUnavailable
from dynamo_py.storage.replica.change_log.rows import is_within
from dynamo_py.wire.levels import LEVEL_WITH_CHANGES
from feeds import cursor_now, is_expired, read_all
from simulated_feeds import fill, grow, rolling_restart, simulated, until

KEYS = 24


def has_former_logs(sim):
    return any(
        node.copies.change_log.coverage.keys() - node.view.placement.partitions_of(node.view.me)
        for node in sim.nodes.values()
    )


async def hand_over(sim):
    await sim.wait_converged()
    await until(lambda: not has_former_logs(sim))


async def changes_since(bucket, cursor):
    return dict((await read_all(bucket, cursor))[0])


class Ring:
    """Moves tokens without transfers, which is the result when concurrent transfers combine."""

    def __init__(self, sim, monkeypatch):
        self._sim = sim

        async def keep_owners(target_ring):
            return list(target_ring._state.table.owners)

        monkeypatch.setattr(TargetRing, "owners", keep_owners)
        monkeypatch.setattr(TargetRing, "is_off_course", lambda target_ring: False)

    async def move(self, giver, receiver, tokens=None):
        """Give away ``tokens``, or all but one token of node number ``giver``, and return them."""
        state = self._sim.nodes[giver].membership.state
        me, new = (self._sim.nodes[k].view.me for k in (giver, receiver))
        tokens = tokens or [at for at, owner in enumerate(state.table.owners) if owner == me][1:]
        await state.decide([state.table.transferred(token, me, new) for token in tokens])
        await self._sim.wait_converged()
        return tokens


@pytest.fixture
def copying(monkeypatch):
    """Make every attempt to extend a log fail while ``copying["fails"]`` is set."""
    inherit, switch = DepartingLogs.inherit, {"fails": False}

    async def inherit_or_fail(self, partition, source):
        if switch["fails"]:
            raise NodeUnavailable("planted")
        return await inherit(self, partition, source)

    monkeypatch.setattr(DepartingLogs, "inherit", inherit_or_fail)
    return switch


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["restart", "long split"])
@simulated(1, replicas=1)
async def test_a_receiver_that_misses_the_end_of_a_transfer_keeps_its_log(
    sim, bucket, monkeypatch, fault
):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    store, stored = TransferSender._store, trio.Event()

    async def store_unnoticed(self, entries):
        if not stored.is_set():
            sim.crash(2) if fault == "restart" else sim.split({1}, {2})
        await store(self, entries)
        stored.set()

    monkeypatch.setattr(TransferSender, "_store", store_unnoticed)
    sim.add()
    await stored.wait()
    await trio.sleep(3 * KEEP_S)
    sim.restart(2) if fault == "restart" else sim.heal()
    await hand_over(sim)
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@simulated(2, replicas=1)
async def test_a_log_survives_if_its_partition_is_briefly_taken_away(
    sim, bucket, monkeypatch, copying
):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    ring, copying["fails"] = Ring(sim, monkeypatch), True
    tokens = await ring.move(1, 2)
    values |= await fill(bucket, KEYS // 2, "away")
    await ring.move(2, 1, tokens)
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@simulated(2, replicas=1)
async def test_a_log_follows_a_partition_that_moves_without_a_transfer(sim, bucket, monkeypatch):
    await bucket.overwrite_many({f"old{number}": 0 for number in range(KEYS)})
    await trio.sleep(1)
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    await Ring(sim, monkeypatch).move(1, 2)
    await hand_over(sim)
    await until(lambda: not sim.nodes[1].background.cleanup.partitions_left)
    assert await changes_since(bucket, cursor) == values


@simulated(2, replicas=1)
async def test_a_log_that_is_trimmed_during_its_handover_is_not_copied_again(
    sim, bucket, monkeypatch
):
    await cursor_now(bucket)
    log, inherit, copied = sim.nodes[1].copies.change_log, DepartingLogs.inherit, []

    async def inherit_and_trim(self, partition, source):
        own = await inherit(self, partition, source)
        assert partition not in copied
        copied.append(partition)
        log.entries.trimmed = log.clock.now()
        return own

    monkeypatch.setattr(DepartingLogs, "inherit", inherit_and_trim)
    await Ring(sim, monkeypatch).move(1, 2)
    await hand_over(sim)
    assert copied


@simulated(2, replicas=1)
async def test_a_change_that_a_new_primary_stores_before_its_log_starts_is_not_skipped(
    sim, bucket, monkeypatch, copying
):
    cursor = await cursor_now(bucket)
    ring, copying["fails"] = Ring(sim, monkeypatch), True
    tokens = await ring.move(1, 2)
    log = sim.nodes[2].copies.change_log
    partitions = sorted(log.coverage.keys() & sim.nodes[1].copies.change_log.coverage.keys())
    assert len(partitions) == len(tokens)
    for partition in partitions:  # A replica that is still bootstrapping has no log.
        log.stop(partition)
    values = await fill(bucket, KEYS)
    for partition in partitions:
        log.start(partition)
    copying["fails"] = False
    await hand_over(sim)
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["slow", "down", "removed"])
@simulated(3, replicas=1)
async def test_a_reader_waits_for_a_log_that_a_former_primary_still_has(
    sim, bucket, monkeypatch, copying, holder
):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    ring, copying["fails"] = Ring(sim, monkeypatch), True
    await ring.move(3, 2)
    if holder != "slow":
        sim.crash(3)
    with pytest.raises(QuorumNotMet):
        await read_all(bucket, cursor)
    copying["fails"] = False
    if holder == "removed":
        await sim.store.admin.remove("n3", force=True)
        await sim.wait_converged()
        with pytest.raises(CursorExpired):
            await read_all(bucket, cursor)
        return
    await rolling_restart(sim, *([3] if holder == "down" else []))
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@pytest.mark.parametrize("heir", ["the same node", "the former primary", "a third node"])
@pytest.mark.parametrize("is_lost", [False, True])
@simulated(3, replicas=1)
async def test_a_former_log_does_not_hide_the_loss_of_a_new_primarys_disk(
    sim, bucket, monkeypatch, copying, is_lost, heir
):
    # The feed of a group reads one partition, so no other log can reveal the loss.
    bucket, view = sim.store.bucket("sorted/b", codec="json"), sim.nodes[1].view
    owned = [token for token, owner in enumerate(view.ring.owners) if owner == view.me]
    groups = (f"g{number}/" for number in range(100))
    group = next(g for g in groups if view.partition_of(f"sorted/b\0{g}".encode()) in owned[1:])
    before = await cursor_now(bucket, group)
    await bucket.put(f"{group}old", 0)
    ring, copying["fails"] = Ring(sim, monkeypatch), True
    tokens = await ring.move(1, 2)
    cursor = await cursor_now(bucket, group)
    await bucket.put(f"{group}new", 1)
    seen, cursor = await read_all(bucket, cursor, group)
    assert seen == [(f"{group}new", 1)]
    await rolling_restart(sim, 2, wipe=is_lost)
    if heir != "the same node":
        await ring.move(2, 1 if heir == "the former primary" else 3, tokens)
    if not is_lost and heir != "the same node":
        with pytest.raises(QuorumNotMet):
            await read_all(bucket, cursor, group)
    copying["fails"] = False
    await hand_over(sim)
    await rolling_restart(sim, 1, 2, 3)
    assert (await bucket.get(f"{group}new")).exists != is_lost
    assert (f"{group}old", 0) in (await read_all(bucket, before, group))[0]
    with pytest.raises(CursorExpired) if is_lost else nullcontext():
        await read_all(bucket, cursor, group)


def outage_counts(sim, time):
    """Return the number of each partition's logs that have a downtime at ``time``."""
    counts = [0] * sim.nodes[1].view.ring.partitions
    for log in (node.copies.change_log for node in sim.nodes.values()):
        for partition, coverage in log.coverage.items():
            counts[partition] += is_within(time, log.downtimes_of(coverage))
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("keys", [0, KEYS])
@pytest.mark.parametrize("added", [2, 3, 5])
@pytest.mark.parametrize("down", [1, 2, 3])
@simulated(3, partitions=16)
async def test_concurrent_joins_keep_an_outage_in_exactly_one_log(sim, bucket, down, added, keys):
    await fill(bucket, keys)
    await cursor_now(bucket)
    sim.crash(down)
    await trio.sleep(20)
    cursor = await cursor_now(bucket)
    read_at = max(node.copies.change_log.clock.now() for node in sim.nodes.values())
    await rolling_restart(sim, down)
    await grow(sim, added)
    await hand_over(sim)
    assert set(outage_counts(sim, read_at)) == {1}
    assert not await is_expired(bucket, cursor)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
@simulated(2, replicas=2)
async def test_nodes_without_records_hand_their_logs_over_before_they_leave(sim, bucket, replicas):
    await sim.store.admin.set_replicas(replicas, force=True)
    await sim.wait_converged()
    cursor = await cursor_now(bucket)
    await grow(sim, 2)
    await cursor_now(bucket)  # The client learns of the new nodes.
    for k in (1, 2):
        await sim.store.admin.leave(f"n{k}")
        await until(lambda count=4 - k: len(sim.nodes[4].view.nodes) == count)
    values = await fill(bucket, KEYS)
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@pytest.mark.parametrize("change", ["join", "leave"])
@simulated(4, partitions=16)
async def test_nodes_without_records_move_their_logs_while_a_member_is_down(sim, bucket, change):
    cursor = await cursor_now(bucket)
    sim.crash(2)
    await sim.wait_converged()
    before = sim.nodes[1].view.ring.owners
    if change == "join":
        sim.add()
    else:
        await sim.store.admin.leave("n4")
    await until(lambda: sim.nodes[1].view.ring.owners != before)
    await hand_over(sim)
    values = await fill(bucket, KEYS)
    assert await changes_since(bucket, cursor) == values


@simulated(1, replicas=1)
async def test_a_failed_confirmation_does_not_cost_a_receiver_its_log(sim, bucket, monkeypatch):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    take_over, contested = LogHandover.take_over, []

    async def take_over_twice(self, partition, giver, *, replaces_giver):
        await take_over(self, partition, giver, replaces_giver=replaces_giver)
        with pytest.raises(NodeUnavailable):
            await take_over(self, partition, b"a giver that is down", replaces_giver=True)
        contested.append(partition)

    monkeypatch.setattr(LogHandover, "take_over", take_over_twice)
    await grow(sim, 1)
    assert contested
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@pytest.mark.parametrize("down", [1, 2, 3])
@simulated(3, partitions=16)
async def test_an_outage_stays_in_one_log_if_a_receiver_displaces_an_unexpected_primary(
    sim, bucket, monkeypatch, down
):
    cursor = await cursor_now(bucket)
    sim.crash(down)
    await trio.sleep(10)
    await fill(bucket, KEYS)
    _, cursor = await read_all(bucket, cursor)
    read_at = max(node.copies.change_log.clock.now() for node in sim.nodes.values())
    sim.restart(down)
    await sim.wait_converged()
    take_over = LogHandover.take_over

    async def expect_to_replace_the_giver(self, partition, giver, *, replaces_giver):
        await take_over(self, partition, giver, replaces_giver=True)

    monkeypatch.setattr(LogHandover, "take_over", expect_to_replace_the_giver)
    await grow(sim, 1)
    await hand_over(sim)
    logs = [node.copies.change_log for node in sim.nodes.values()]
    outages = [
        partition
        for log in logs
        for partition, coverage in log.coverage.items()
        if any(start < read_at < end for start, end in log.downtimes_of(coverage))
    ]
    assert sorted(outages) == list(range(16))
    assert not await is_expired(bucket, cursor)


@pytest.mark.slow
@simulated(2, replicas=1)
async def test_a_log_that_is_extended_during_its_transfer_arrives_whole(
    sim, bucket, monkeypatch, copying
):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    copy = LogHandover.copy

    async def copy_before_the_extension(self, partition, giver):
        await copy(self, partition, giver)
        copying["fails"] = False
        await until(lambda: partition not in sim.nodes[1].copies.change_log.coverage)

    copying["fails"] = True
    tokens = await Ring(sim, monkeypatch).move(1, 2)
    monkeypatch.setattr(LogHandover, "copy", copy_before_the_extension)
    sim.add()
    await until(lambda: all(len(node.view.nodes) == 3 for node in sim.nodes.values()))

    async def give_to_the_new_node(target_ring):
        owners = enumerate(target_ring._state.table.owners)
        return [sim.nodes[3].view.me if token in tokens else owner for token, owner in owners]

    monkeypatch.setattr(TargetRing, "owners", give_to_the_new_node)
    await until(lambda: sim.nodes[2].view.ring.owners.count(sim.nodes[3].view.me) == len(tokens))
    await hand_over(sim)
    assert await changes_since(bucket, cursor) == values


@simulated(2, replicas=1)
async def test_a_former_primary_does_not_wait_for_an_older_release(sim, bucket, monkeypatch):
    sim.host(2).level = LEVEL_WITH_CHANGES
    await rolling_restart(sim, 2)
    cursor = await cursor_now(bucket)
    await Ring(sim, monkeypatch).move(1, 2)
    await hand_over(sim)
    with pytest.raises(CursorExpired):
        await read_all(bucket, cursor)


@pytest.mark.slow
@simulated(4)
async def test_a_cluster_that_had_no_reader_copies_no_logs(sim, bucket):
    assert not has_former_logs(sim)
    logs = [node.copies.change_log for node in sim.nodes.values()]
    assert not any(log.may_have_readers for log in logs)


@simulated(2, replicas=1, partitions=32)
async def test_a_distant_primary_takes_several_logs_at_once(sim, bucket, monkeypatch, copying):
    cursor = await cursor_now(bucket)
    values = await fill(bucket, KEYS)
    copying["fails"] = True
    tokens = await Ring(sim, monkeypatch).move(1, 2)
    sim.slow(2, delay_s=0.075)
    copying["fails"], began_s = False, sim.now
    await hand_over(sim)
    assert sim.now - began_s < len(tokens) * 3 * 0.15  # One log needs more round trips than three.
    assert await changes_since(bucket, cursor) == values


@pytest.mark.slow
@simulated(5, partitions=16)
async def test_a_proven_outage_is_no_rollback_although_the_witnesses_have_moved(
    sim, bucket, monkeypatch
):
    ring, view = Ring(sim, monkeypatch), sim.nodes[1].view
    numbers = {node.view.me: k for k, node in sim.nodes.items()}
    owners = [numbers[owner] for owner in view.ring.owners]
    first = next(at for at in range(14) if len(set(owners[at : at + 3])) == 3)
    down, witness, _ = owners[first : first + 3]
    paused, heir = set(owners).difference(owners[first : first + 3])
    await fill(bucket, 10)
    feed = bucket.changes(await cursor_now(bucket))
    sim.crash(down)
    sim.pause(paused)
    await trio.sleep(20)
    await feed.poll(2)
    sim.restart(down)
    sim.resume(paused)
    await sim.wait_converged()
    await sim.store.admin.set_replicas(2, force=True)
    await sim.wait_converged()
    for token, giver, receiver in ((first, down, heir), (first + 1, witness, paused)):
        await ring.move(giver, receiver, [token])
        await hand_over(sim)
    await sim.store.admin.set_replicas(3)  # The third primary starts an empty log.
    await sim.wait_converged()
    values = await fill(bucket, KEYS, "later")
    assert await changes_since(bucket, feed.cursor) == values
