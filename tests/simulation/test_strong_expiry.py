"""A strong value that was reported as expired never comes back, whatever the clocks say."""

from __future__ import annotations

from contextlib import closing, contextmanager
from itertools import combinations
from unittest.mock import patch

import pytest
import trio

from backups import add_increment, back_up, restoration, restore
from dynamo_py.background.regions.relay import Relay
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.places import Folder
from dynamo_py.errors import ConditionFailed, NodeUnavailable, SnapshotLost
from dynamo_py.requests.coordinator.strong_expiry import decide_expiries
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from feeds import read_all
from simulated_regions import caught_up, eventually, in_regions

SEATS, KEY = "strong/seats", "12A"
HOLD = {"by": "carol"}
SKEW_S, TTL_S = 12, 10
"""The cluster tolerates this skew."""


async def seats_with_index(sim):
    await sim.store.admin.set_bucket(SEATS, codec="json", index="by")
    return sim.store.bucket(SEATS, codec="json")


def coordinator_in(sim) -> int:
    view = sim.nodes[1].view
    first = view.route(view.partition_of(routing_key(SEATS, KEY))).primaries[0]
    return int(view.name_of(first)[1:])


async def jump(sim, nodes, seconds) -> None:
    for node in nodes:
        sim.host(node).clock.jump(seconds)
    await trio.sleep(1)  # A node reads its clock whenever it hears of another clock.


async def is_missing_in_get(seats, hold):
    return not await seats.get(KEY)


async def is_missing_in_get_many(seats, hold):
    return not (await seats.get_many([KEY]))[KEY]


async def fails_a_condition(seats, hold):
    with pytest.raises(ConditionFailed) as failed:
        await seats.put(KEY, "sold", context=hold)
    return not failed.value.found


async def fails_a_delete(seats, hold):
    with pytest.raises(ConditionFailed) as failed:
        await seats.delete(KEY, context=hold)
    return not failed.value.found


async def is_missing_in_expire(seats, hold):
    return not await seats.expire(KEY, 60)


async def fails_a_bounded_addition(seats, hold):
    with pytest.raises(ConditionFailed):
        await seats.counter(KEY).add(-1, minimum=0)
    return True


async def is_missing_in_scan(seats, hold):
    return [key async for key in seats.scan()] == []


async def is_missing_in_find(seats, hold):
    return [found async for found in seats.find("by", "carol")] == []


async def is_missing_in_feed(seats, hold):
    changes, _ = await read_all(seats)
    return (KEY, HOLD) not in changes


LISTINGS = [is_missing_in_scan, is_missing_in_find, is_missing_in_feed]


async def assert_stays_expired(seats, hold) -> None:
    assert not await seats.get(KEY)
    for is_missing in LISTINGS:
        assert await is_missing(seats, hold)
    with pytest.raises(ConditionFailed):
        await seats.put(KEY, "sold", context=hold)


@pytest.mark.parametrize("then", ["crash", "step back"])
@pytest.mark.parametrize(
    "reports_expiry",
    [
        is_missing_in_get,
        is_missing_in_get_many,
        fails_a_condition,
        fails_a_delete,
        is_missing_in_expire,
        fails_a_bounded_addition,
        *LISTINGS,
    ],
)
def test_a_reported_expiry_outlasts_the_clock_that_saw_it(reports_expiry, then):
    async def main(sim):
        seats, coordinator = await seats_with_index(sim), coordinator_in(sim)
        hold = await seats.put(KEY, HOLD, if_absent=True, ttl=TTL_S)
        await jump(sim, sim.nodes, SKEW_S)
        assert await reports_expiry(seats, hold)
        if then == "crash":
            sim.crash(coordinator, lose="all")
        await jump(sim, sim.nodes, -SKEW_S)
        await assert_stays_expired(seats, hold)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("is_missing", LISTINGS)
def test_a_listing_shows_a_value_that_has_expired_only_on_its_own_node(is_missing):
    async def main(sim):
        seats, coordinator = await seats_with_index(sim), coordinator_in(sim)
        hold = await seats.put(KEY, HOLD, if_absent=True, ttl=TTL_S)
        await jump(sim, set(sim.nodes) - {coordinator}, SKEW_S)
        sim.network.block([("reader", f"n{coordinator}")])
        async with sim.client("reader") as reader:
            assert not await is_missing(reader.bucket(SEATS, codec="json"), hold)
        await seats.put(KEY, "sold", context=hold)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("is_left_out", [False, True])
@pytest.mark.parametrize(
    ("slow", "others", "fast_s"), [(1, [], 0), (2, [], 0), (3, [], 0), (1, ["b"], 0), (1, [], 10)]
)
def test_a_slow_clock_does_not_hide_a_renewed_value_from_a_snapshot(
    slow, others, fast_s, is_left_out
):
    async def main(sim):
        seats, view = await seats_with_index(sim), sim.nodes[slow].view
        routes = {key: view.route(view.partition_of(routing_key(SEATS, key))) for key in "abcdefgh"}
        key = next(key for key, route in routes.items() if route.primaries[0] == view.me)
        hold = await seats.put(key, HOLD, ttl=TTL_S)
        await jump(sim, {slow}, -SKEW_S)
        if fast_s:
            sim.host(2).clock.jump(fast_s)
            sim.network.block([("reader", "n1"), ("reader", "n3")])
        await trio.sleep(TTL_S + 2)
        if is_left_out:
            sim.slow(slow, delay_s=1)
            sim.network.block([("reader", f"n{slow}")])
        async with sim.client("reader") as reader, reader.snapshot(SEATS, *others) as snapshot:
            sim.heal()
            await seats.put(key, "sold", context=hold)
            await trio.sleep(SKEW_S)
            assert (await snapshot.bucket(SEATS).get(key)).one() == HOLD

    Simulation(nodes=3, partitions=4).run(main)


async def is_in(snapshot):
    return (await snapshot.bucket(SEATS).get(KEY)).exists


@pytest.mark.parametrize("wrong_s", [0, -25, -3600])
def test_a_node_that_is_down_does_not_delay_the_expiry_in_a_snapshot(wrong_s):
    async def main(sim):
        seats = await seats_with_index(sim)
        await jump(sim, {3}, wrong_s)
        await trio.sleep(5)
        await seats.put(KEY, HOLD, ttl=TTL_S)
        sim.crash(3)
        await trio.sleep(TTL_S + 0.1)
        async with sim.store.snapshot(SEATS) as snapshot:
            await seats.put(KEY, "sold", if_absent=True)
            assert not await is_in(snapshot)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("value", ["sold", None])
def test_a_snapshot_is_lost_if_all_clocks_return_to_before_an_expiry_in_it(value):
    async def main(sim):
        seats = await seats_with_index(sim)
        hold = await seats.put(KEY, HOLD, ttl=TTL_S)
        await trio.sleep(TTL_S + 1)
        async with sim.store.snapshot(SEATS) as snapshot:
            await jump(sim, sim.nodes, -60)
            await (
                seats.put(KEY, value, context=hold) if value else seats.delete(KEY, context=hold)
            )
            with pytest.raises(SnapshotLost):
                await is_in(snapshot)

    Simulation(nodes=3, partitions=4).run(main)


def test_a_slow_clock_revives_no_half_purged_value_if_tombstones_are_kept_briefly():
    async def main(sim):
        seats, slow = await seats_with_index(sim), coordinator_in(sim)
        key = routing_key(SEATS, KEY)
        other = sim.nodes[slow % 3 + 1].replica
        hold = await seats.put(KEY, HOLD, ttl=2)
        with patch.object(sim.nodes[slow].replica, "collect", return_value=[]):
            await trio.sleep(1)
            while other.get(sim.nodes[slow].view.partition_of(key), key):
                assert not sim.nodes[slow].metrics()["tombstones_overdue_seconds"]
                await trio.sleep(0.1)
            await jump(sim, {slow}, -SKEW_S)
            await assert_stays_expired(seats, hold)

    Simulation(nodes=3, partitions=4, forget_after_s=2).run(main)


def test_a_node_warns_if_one_of_two_clocks_takes_the_time_back(caplog):
    async def main(sim):
        await trio.sleep(5)
        await jump(sim, {1}, -SKEW_S)
        await jump(sim, {1}, SKEW_S)
        assert "time has moved back" not in caplog.text
        await jump(sim, {1}, -60)
        await jump(sim, {1}, 60)
        assert "time has moved back" in caplog.text

    Simulation(nodes=2, partitions=4).run(main)


async def scanned(seats, **options):
    scan = seats.scan(values=True, **options)
    values = [found.one() async for found in scan]
    assert not scan.degraded
    return values


async def scanned_backwards(seats):
    return await scanned(seats, prefix="row/", reverse=True)


async def found_by_index(seats):
    return [found.one() async for found in seats.find("by", "carol")]


async def in_feed(seats):
    return [value for _, value in (await read_all(seats))[0] if value is not None]


@pytest.mark.slow
@pytest.mark.parametrize("listed", [scanned, scanned_backwards, found_by_index, in_feed])
def test_a_listing_gets_past_more_expired_values_than_one_request_can_delete(listed):
    async def main(sim):
        name = "strong/sorted/seats"
        await sim.store.admin.set_bucket(name, codec="json", index="by")
        seats = sim.store.bucket(name, codec="json")
        await seats.overwrite_many({f"row/{n:03}": HOLD for n in range(200)}, ttl=TTL_S)
        await seats.overwrite_many({f"row/{n:03}": HOLD for n in range(0, 200, 7)})
        await trio.sleep(TTL_S)
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=0.1)
        view = sim.nodes[1].view
        first = view.route(view.partition_of(routing_key(name, "row/"))).primaries[0]
        sim.network.block([("reader", view.name_of(first))])  # Every get has to be forwarded.
        async with sim.client("reader") as reader:
            assert await listed(reader.bucket(name, codec="json")) == [HOLD] * 29

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("listed", [scanned, in_feed, "backup"])
def test_a_new_write_does_not_revive_the_expired_value_in_a_page(listed, monkeypatch, tmp_path):
    async def main(sim):
        seats = await seats_with_index(sim)
        await seats.put(KEY, HOLD, ttl=1)
        await trio.sleep(2)

        async def sell_and_decide(*args, **options):
            if not sold and any(record for _, record in args[2]):
                sold.append(await seats.put(KEY, "sold", if_absent=True))
            return await decide_expiries(*args, **options)

        for module in (
            "dynamo_py.requests.coordinator.scan",
            "dynamo_py.requests.feed.coordinator",
        ):
            monkeypatch.setattr(f"{module}.decide_expiries", sell_and_decide)
        if listed == "backup":
            await back_up(place := Folder(tmp_path / "backup"), sim.store)
            with closing(MergedChain(read_chain(place))) as backup:
                assert not [row for link, file in backup.files for row in backup.rows(link, file)]
        else:
            assert await listed(seats) == ["sold"]
        assert sold

    sold = []
    # Simulated minutes can pass while the backup writes real files, and must not purge the value.
    Simulation(nodes=3, partitions=1, forget_after_s=86_400).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_incremental", [False, True])
def test_a_value_that_a_backup_omits_stays_expired(is_incremental, tmp_path):
    async def main(sim):
        seats, place = await seats_with_index(sim), Folder(tmp_path / "backup")
        if is_incremental:
            await back_up(place, sim.store)
        hold = await seats.put(KEY, HOLD, ttl=TTL_S)
        await jump(sim, sim.nodes, SKEW_S)
        await (add_increment if is_incremental else back_up)(place, sim.store)
        with closing(MergedChain(read_chain(place))) as backup:
            assert not [row for link, file in backup.files for row in backup.rows(link, file)]
        await jump(sim, sim.nodes, -SKEW_S)
        await assert_stays_expired(seats, hold)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@in_regions(partitions=4)
async def test_an_expiry_moves_with_the_home(sim, eu, us):
    seats = await seats_with_index(sim)
    hold = await seats.put(KEY, HOLD, ttl=TTL_S)
    await jump(sim, sim.numbers_in("eu"), SKEW_S)
    assert not await seats.get(KEY)
    await eu.admin.set_home("us")
    await eventually(lambda: all(sim.nodes[k].coordinators.main.home.is_here for k in (4, 5, 6)))
    await assert_stays_expired(us.bucket(SEATS, codec="json"), hold)


@pytest.mark.slow
@in_regions(partitions=4)
async def test_a_feed_outside_the_home_asks_the_home_unless_it_is_cut_off(sim, eu, us):
    hold = await (await seats_with_index(sim)).put(KEY, HOLD, ttl=TTL_S)
    await caught_up(sim)
    await jump(sim, sim.numbers_in("us"), SKEW_S)
    seats = us.bucket(SEATS, codec="json")
    assert not await is_missing_in_feed(seats, hold)
    sim.cut("us")
    assert await is_missing_in_feed(seats, hold)


@contextmanager
def replication_stopped():
    """Keep the other regions behind. Unlike a cut, this lets their gets reach the home."""

    def refuse(*args, **named):
        raise NodeUnavailable("replication is stopped")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Relay, "store", refuse)
        yield


@pytest.mark.slow
@in_regions(partitions=1)
async def test_a_region_that_is_behind_does_not_revive_an_expired_value(sim, eu, us):
    seats, far = await seats_with_index(sim), us.bucket(SEATS, codec="json")
    await seats.put(KEY, HOLD, ttl=TTL_S)
    await caught_up(sim)
    with replication_stopped():
        await trio.sleep(TTL_S)
        await seats.put(KEY, "sold", if_absent=True)
        assert (await far.get(KEY)).one() == "sold"
        assert await in_feed(far) == []
    await caught_up(sim)
    assert await in_feed(far) == ["sold"]


@pytest.mark.slow
@in_regions(partitions=1)
async def test_a_region_that_is_behind_shows_a_value_whose_expiry_was_postponed(sim, eu, us):
    seats, far = await seats_with_index(sim), us.bucket(SEATS, codec="json")
    await seats.put(KEY, HOLD, ttl=TTL_S)
    await caught_up(sim)
    with replication_stopped():
        assert await seats.expire(KEY, 1000)
        await trio.sleep(TTL_S)
        assert await in_feed(far) == [HOLD]


@pytest.mark.slow
@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_restore_leaves_the_expiry_to_the_coordinator_of_the_key(is_ahead, tmp_path):
    async def main(sim):
        seats, coordinator = await seats_with_index(sim), coordinator_in(sim)
        await seats.put(KEY, HOLD, ttl=TTL_S if is_ahead else None)
        await back_up(place := Folder(tmp_path / "backup"), sim.store)
        if not is_ahead:
            await seats.overwrite(KEY, "newer", ttl=TTL_S)
        await jump(sim, {coordinator} if is_ahead else set(sim.nodes) - {coordinator}, SKEW_S)
        sim.network.block([("admin", f"n{coordinator}")])
        async with sim.client("admin") as admin:
            assert await restore(place, admin) == 0
        assert (await seats.get(KEY)).one() == (None if is_ahead else "newer")

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_a_merge_keeps_a_new_value_that_has_expired_only_on_the_restoring_node(tmp_path):
    async def main(sim):
        seats, coordinator = await seats_with_index(sim), coordinator_in(sim)
        await seats.put(KEY, "older")
        await back_up(place := Folder(tmp_path / "backup"), sim.store)
        await seats.delete(KEY)
        sim.network.block([("admin", f"n{coordinator}")])
        async with sim.client("admin") as admin, restoration(place, admin) as run:
            await run.survey()
            hold = await seats.put(KEY, HOLD, if_absent=True, ttl=TTL_S)
            await jump(sim, set(sim.nodes) - {coordinator}, SKEW_S)
            await run.write()
        assert (await seats.get(KEY)).one() == HOLD
        await seats.put(KEY, "sold", context=hold)

    Simulation(nodes=3, partitions=4).run(main)
