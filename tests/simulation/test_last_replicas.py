"""A directory that predates a purge keeps a partition if, and only if, no other node has it."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.cluster.membership import ADDRESSES, Topic
from dynamo_py.errors import Damaged
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import UNKNOWN_LEVEL

pytestmark = pytest.mark.slow

PARTITIONS = 8


def run(main, nodes=5, **options):
    Simulation(nodes=nodes, partitions=PARTITIONS, forget_after_s=2, **options).run(main)


async def until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


def rows_of(node):
    pages = {at: node.progress.store.scan(Space.RECORDS, at, b"", 9) for at in range(PARTITIONS)}
    return [(Space.RECORDS, at, key) for at, page in pages.items() for key, _ in page.rows]


def is_serving(sim, k):
    return k in sim.nodes and sim.nodes[k].background.rollback_detection.confirmed.is_set()


async def start(sim, numbers):
    for k in numbers:
        sim.restart(k)
    await until(lambda: all(is_serving(sim, k) for k in numbers))


class History:
    """Three keys of one partition, of which one was purged after each node's snapshot."""

    def __init__(self, sim):
        self.sim, self.bucket = sim, sim.store.bucket("b")

    async def write(self, replicas=3):
        sim, view = self.sim, self.sim.nodes[1].view
        keys = (k for k in map(str, range(200)) if view.partition_of(routing_key("b", k)) == 0)
        self.damaged, self.kept, self.purged = sorted([next(keys) for _ in range(3)])
        for key in (self.damaged, self.kept, self.purged):
            await self.bucket.put(key, b"v", w="all")
        await until(lambda: self._rows() == 3 * replicas)
        await trio.sleep(1)
        await self.take_snapshots()
        await self.bucket.delete(self.purged)
        await until(lambda: self._rows() == 2 * replicas)
        return [k for k, node in sim.nodes.items() if rows_of(node)]

    async def take_snapshots(self):
        self.snapshots = {k: self.sim.host(k).disk.snapshot() for k in self.sim.nodes}
        for node in self.sim.nodes.values():  # A snapshot is old only if its node writes later.
            await node.membership.state.save()

    def _rows(self):
        return sum(len(rows_of(node)) for node in self.sim.nodes.values())

    def roll_back(self, numbers):
        for k in numbers:
            self.sim.crash(k)
            self.sim.host(k).disk.roll_back(self.snapshots[k])

    def wipe(self, numbers):
        for k in numbers:
            self.sim.crash(k)
            self.sim.host(k).disk.wipe()

    async def remove(self, k):
        self.sim.crash(k)
        await until(lambda: all(f"n{k}" not in names_up(n) for n in self.sim.nodes.values()))
        await self.sim.store.admin.remove(f"n{k}", force=True)

    async def check(self, *, stays_deleted):
        await self.sim.wait_converged()
        for key in (self.damaged, self.kept):
            assert (await self.bucket.get(key, r="all")).one() == b"v"
        assert (await self.bucket.get(self.purged, r="all")).exists != stays_deleted


def names_up(node):
    return set(map(node.view.name_of, node.view.up))


async def is_in_sync(history, k):
    pass


async def has_unnoticed_damage(history, k, key=None):
    host, row = history.sim.host(k), routing_key("b", key or history.damaged)
    history.sim.nodes[k].committer.save_memory(is_short=True)  # This empties the cache.
    host.disk.corrupt_row(host.database, (Space.RECORDS, 0, row))


async def finds_a_damaged_record(history, k):
    await has_unnoticed_damage(history, k)
    node = history.sim.nodes[k]
    with pytest.raises(Damaged):
        node.replica.get(0, routing_key("b", history.damaged))
    await until(lambda: 0 in node.in_sync_replicas.incomplete())


async def restarts_after_damage(history, k):
    await finds_a_damaged_record(history, k)
    await trio.sleep(1)
    history.sim.crash(k)
    await start(history.sim, [k])


async def loses_its_last_commits(history, k):
    sim = history.sim
    snapshot = sim.host(k).disk.snapshot()
    await sim.nodes[k].membership.state.save()
    await trio.sleep(4)
    sim.crash(k)
    sim.host(k).disk.roll_back(snapshot)
    await start(sim, [k])
    assert 0 in sim.nodes[k].in_sync_replicas.incomplete()


@pytest.mark.parametrize(
    "event",
    [
        is_in_sync,
        has_unnoticed_damage,
        finds_a_damaged_record,
        restarts_after_damage,
        loses_its_last_commits,
    ],
)
def test_a_purged_value_stays_deleted_if_the_third_primary(event):
    async def main(sim):
        *old, third = await (history := History(sim)).write()
        history.roll_back(old)
        await event(history, third)
        await start(sim, old)
        await history.check(stays_deleted=True)

    run(main)


def test_a_copy_of_a_damaged_replica_does_not_hide_the_damage():
    async def main(sim):
        old, wiped, damaged = await (history := History(sim)).write()
        history.roll_back([old])
        history.wipe([wiped])
        await finds_a_damaged_record(history, damaged)
        await start(sim, [wiped])
        await until(lambda: len(sim.nodes[wiped].in_sync_replicas.sources(0)) == 1)
        await trio.sleep(1)
        await start(sim, [old])
        await history.check(stays_deleted=True)

    run(main)


def test_a_record_that_is_damaged_during_the_wait_is_kept_too():
    async def main(sim):
        old, removed, damaged = await (history := History(sim)).write()
        history.roll_back([old])
        sim.crash(removed)
        await finds_a_damaged_record(history, damaged)
        sim.restart(old)
        await trio.sleep(8)
        assert not is_serving(sim, old)
        await has_unnoticed_damage(history, damaged, history.kept)
        await history.remove(removed)
        await history.check(stays_deleted=True)

    run(main)


def test_old_primaries_keep_a_partition_of_which_the_third_may_have_lost_any_record():
    async def main(sim):
        *old, third = await (history := History(sim)).write()
        history.roll_back(old)
        await finds_a_damaged_record(history, third)
        sim.nodes[third].replica.unreliable = frozenset([0])
        await start(sim, old)
        sim.nodes[third].replica.unreliable = frozenset()
        await history.check(stays_deleted=False)

    run(main)


def test_a_purged_value_stays_deleted_if_a_wiped_primary_has_copied_the_last_replica():
    async def main(sim):
        old, wiped, removed = await (history := History(sim)).write()
        history.roll_back([old])
        history.wipe([wiped])
        await start(sim, [wiped])
        await until(lambda: len(sim.nodes[wiped].in_sync_replicas.sources(0)) == 1)
        await trio.sleep(1)
        await history.remove(removed)
        await start(sim, [old])
        await history.check(stays_deleted=True)

    run(main)


@pytest.mark.parametrize("wiped_count", [0, 1, 2])
def test_a_partition_survives_if_each_primary_is_old_or_wiped(wiped_count):
    async def main(sim):
        primaries = await (history := History(sim)).write()
        history.wipe(primaries[:wiped_count])
        history.roll_back(primaries[wiped_count:])
        await start(sim, primaries)
        await history.check(stays_deleted=False)

    run(main)


def test_a_kept_replica_does_not_count_as_established_after_a_restart():
    async def main(sim):
        first, second, wiped = await (history := History(sim)).write()
        history.wipe([wiped])
        history.roll_back([first, second])
        await start(sim, [wiped])
        sim.restart(second)
        sim.restart(first)
        await until(lambda: is_serving(sim, first) or is_serving(sim, second))
        early, late = (first, second) if is_serving(sim, first) else (second, first)
        history.roll_back([late])
        await trio.sleep(1)
        sim.crash(early)
        await start(sim, [early])
        assert 0 not in sim.nodes[early].in_sync_replicas.established
        await start(sim, [late])
        await history.check(stays_deleted=False)

    run(main)


def primaries_of(sim):
    primaries = next(iter(sim.nodes.values())).view.preference_list(0).primaries
    return [k for k, node in sim.nodes.items() if node.view.me in primaries]


async def wait_in_sync(sim, numbers):
    await until(
        lambda: all(k in sim.nodes and sim.nodes[k].in_sync_replicas.is_voting(0) for k in numbers)
    )


async def transfer(sim, giver, receiver):
    """Transfer all tokens of ``giver``, so that it is no longer a primary."""
    node = sim.nodes[giver]
    for token, owner in enumerate(node.view.table.owners):
        if owner == node.view.me:
            await node.background.sender._copy_token(token, sim.nodes[receiver].view.me)
    await node.background.sender._transfer_copied()
    await until(lambda: all(not n.view.is_primary(0, node.view.me) for n in sim.nodes.values()))
    await wait_in_sync(sim, primaries_of(sim))


async def lose_all_but_a_former_primary(history):
    """Return an old former primary that is down, after the primaries have been wiped."""
    sim = history.sim
    former = max(await history.write())
    await transfer(sim, former, max(sim.nodes.keys() - primaries_of(sim)))
    history.roll_back([former])
    history.wipe(wiped := primaries_of(sim))
    await start(sim, wiped)
    await wait_in_sync(sim, wiped)
    return former


async def stay(sim):
    pass


async def restart(sim):
    await trio.sleep(1)
    for k in (primaries := primaries_of(sim)):
        sim.crash(k)
    await start(sim, primaries)


async def are_wiped_again(sim):
    for k in primaries_of(sim):
        sim.crash(k)
        sim.host(k).disk.wipe()
        await start(sim, [k])
        await wait_in_sync(sim, [k])


@pytest.mark.parametrize("event", [stay, restart, are_wiped_again])
def test_a_former_primary_keeps_the_last_replica_if_the_wiped_primaries(event, monkeypatch):
    async def main(sim):
        monkeypatch.setattr(TransferSender, "run_round", lambda self: trio.Event().wait())
        former = await lose_all_but_a_former_primary(history := History(sim))
        await event(sim)
        await start(sim, [former])
        await until(lambda: all(len(rows_of(sim.nodes[k])) == 3 for k in primaries_of(sim)))
        assert (await history.bucket.get(history.kept)).one() == b"v"

    run(main, nodes=6, is_formed=True)


def test_a_purged_value_stays_deleted_in_a_partition_that_had_been_lost_before():
    async def main(sim):
        await sim.wait_converged()
        (history := History(sim)).wipe(wiped := primaries_of(sim))
        await start(sim, wiped)
        await sim.wait_converged()
        old, *_ = await history.write()
        history.roll_back([old])
        await start(sim, [old])
        await history.check(stays_deleted=True)

    run(main)


def in_two_regions(main):
    run(main, nodes=8, regions={"eu": 4, "us": 4})


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("old_regions", [["eu"], ["eu", "us"]])
def test_old_primaries_discard_a_partition_only_if_another_region_has_it(old_regions, is_cut):
    async def main(sim):
        primaries = await (history := History(sim)).write(replicas=6)
        old = [k for region in old_regions for k in sim.numbers_in(region) if k in primaries]
        history.roll_back(old)
        if is_cut:
            sim.cut("eu")
        for k in old:
            sim.restart(k)
        await trio.sleep(20)
        assert not (is_cut and any(is_serving(sim, k) for k in old))
        sim.heal()
        await history.check(stays_deleted=len(old_regions) == 1)

    in_two_regions(main)


async def lose_all_but_an_old_primary(history, primaries):
    """Return an old primary that is down, after the others in both regions have been wiped."""
    sim = history.sim
    remote = [k for k in primaries if k in sim.numbers_in("us")]
    old = max(set(primaries) - set(remote))
    history.roll_back([old])
    history.wipe(wiped := [k for k in primaries if k != old])
    await start(sim, wiped)
    await wait_in_sync(sim, remote)
    return old


def test_an_old_primary_keeps_the_last_replica_if_all_others_in_both_regions_are_wiped():
    async def main(sim):
        primaries = await (history := History(sim)).write(replicas=6)
        await start(sim, [await lose_all_but_an_old_primary(history, primaries)])
        await history.check(stays_deleted=False)

    in_two_regions(main)


def withhold_levels(patch):
    """Make gossip deliver the addresses of the members without their protocol levels."""
    published = Topic.of

    def without_level(topic, member):
        value = published(topic, member)
        return replace(value, level=UNKNOWN_LEVEL) if topic is ADDRESSES else value

    patch.setattr(Topic, "of", without_level)


@pytest.mark.parametrize("uninformed", ["wiped", "old"])
def test_a_replica_counts_as_blank_before_gossip_has_delivered_its_level(uninformed, monkeypatch):
    async def main(sim):
        primaries = await (history := History(sim)).write(replicas=6)
        with monkeypatch.context() as patch:
            if uninformed == "wiped":
                withhold_levels(patch)
            old = await lose_all_but_an_old_primary(history, primaries)
        with monkeypatch.context() as patch:
            if uninformed == "old":
                withhold_levels(patch)
            await start(sim, [old])
        await history.check(stays_deleted=False)

    in_two_regions(main)


def test_an_established_replica_counts_in_another_region_too():
    async def main(sim):
        *old, last = await (history := History(sim)).write(replicas=6)
        history.roll_back(old)
        await finds_a_damaged_record(history, last)
        await start(sim, old)
        await history.check(stays_deleted=True)

    in_two_regions(main)


def test_an_isolated_region_starts_an_old_node_if_it_has_another_replica():
    async def main(sim):
        old, *_ = await (history := History(sim)).write(replicas=6)
        history.roll_back([old])
        sim.cut("eu")
        await start(sim, [old])
        sim.heal()
        await history.check(stays_deleted=True)

    in_two_regions(main)


def test_old_primaries_do_not_rely_on_a_region_that_has_yet_to_find_out_that_it_is_old():
    async def main(sim):
        primaries = await (history := History(sim)).write(replicas=6)
        remote = sim.numbers_in("us")
        old = [k for k in primaries if k not in remote]
        history.roll_back([*old, *remote])
        sim.cut("eu")
        await start(sim, remote)
        for k in old:
            sim.restart(k)
        await trio.sleep(10)
        for k in remote:  # They have not stopped yet when the old primaries ask them.
            sim.nodes[k].background.rollback_detection.remote_check._ask = hang
        sim.heal()
        await trio.sleep(10)
        history.wipe(remote)
        await start(sim, [*remote, *old])
        await history.check(stays_deleted=False)

    async def hang(view):
        await trio.sleep_forever()

    in_two_regions(main)
