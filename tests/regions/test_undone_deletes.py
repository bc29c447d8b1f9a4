"""A change that no arbiter has ordered against a delete does not bring deleted contents back."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from dyn_cli.files.storing import NEWEST
from dynamo_py.causality import decode_record
from dynamo_py.client.problems import undone_deletes
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.backups import RestoreMany, SavedKey, saved_value
from dynamo_py.wire.keys import routing_key
from tests.helpers.backups import back_up, restore
from tests.helpers.simulated_caches import SimulatedCache

REGIONS = {"eu": 3, "us": 3}


@pytest.fixture
def warned(caplog):
    """Return a function that lists the kinds of value about which readers have warned."""
    undone_deletes._logged.clear()
    return lambda: [r.facts["kind"] for r in caplog.records if r.name == undone_deletes.__name__]


@asynccontextmanager
async def two_regions(sim):
    async with sim.client("x", region="eu") as eu, sim.client("y", region="us") as us:
        yield eu, us


@asynccontextmanager
async def link_down(sim):
    await sim.wait_converged()
    sim.cut("us")
    yield
    sim.heal()
    await sim.wait_converged()


DELETES = {
    "delete": lambda store: store.bucket("b").delete("k"),
    "delete_many": lambda store: store.bucket("b").delete_many(["k"]),
    "drop_bucket": lambda store: store.admin.drop_bucket("b"),
}


@pytest.mark.parametrize("delete", DELETES)
def test_a_counter_has_only_the_additions_that_another_regions_delete_has_not_seen(delete, warned):
    async def main(sim):
        async with two_regions(sim) as (eu, us):
            counters = [store.bucket("b").counter("k") for store in (eu, us)]
            for counter in counters:
                await counter.add(500)
            async with link_down(sim):
                await DELETES[delete](eu)
                assert [await counters[0].add(10), await counters[1].add(1)] == [10, 1001]
            assert [await counter.value() for counter in counters] == [11, 11]
            assert await counters[1].add(1) == 12

    Simulation(regions=REGIONS, partitions=4).run(main)
    assert warned() == []


def test_a_set_keeps_only_the_member_that_was_added_during_its_delete(warned):
    async def main(sim):
        async with two_regions(sim) as (eu, us):
            await us.bucket("b").set_of("k").add("old")
            async with link_down(sim):
                await eu.bucket("b").delete("k")
                await us.bucket("b").set_of("k").add("new")
            assert await eu.bucket("b").set_of("k").value() == {"new"}
            assert (await eu.bucket("b").get_many(["k"]))["k"].one() == {"new"}

    Simulation(regions=REGIONS, partitions=4).run(main)
    assert warned() == []


def test_a_cache_number_stays_deleted_while_another_region_increments_it(warned):
    async def main(sim):
        async with two_regions(sim) as stores:
            eu, us = (SimulatedCache(store, "b") for store in stores)
            await us.call(lambda cache: cache.set("k", 1000, None))
            await us.call(lambda cache: cache.count("k", 5))
            async with link_down(sim):
                await eu.call(lambda cache: cache.delete("k"))
                await us.call(lambda cache: cache.count("k", 1))
            assert await eu.call(lambda cache: cache.get("k")) == 1

    Simulation(regions=REGIONS, partitions=4).run(main)
    assert warned() == []


def test_an_arbiter_that_crashed_during_an_addition_does_not_undo_a_later_delete(warned):
    async def main(sim):
        view = sim.nodes[1].view
        first = view.route(view.partition_of(routing_key("b", "k"))).primaries[0]
        (arbiter,) = [k for k, node in sim.nodes.items() if node.view.me == first]
        async with sim.client("x") as store, trio.open_nursery() as nursery:
            bucket = store.bucket("b")
            await bucket.counter("k").add(1000)
            await sim.wait_converged()
            stored = trio.Event()

            def cut_off(changes):
                if not stored.is_set():
                    sim.split([arbiter], sim.nodes.keys() - {arbiter})
                    stored.set()

            async def add():
                with trio.move_on_after(0.1):
                    await bucket.counter("k").add(1)

            sim.nodes[arbiter].replica.on_stored.subscribe(cut_off)
            nursery.start_soon(add)
            await stored.wait()
            await trio.sleep(1)  # The arbiter commits the addition, which it cannot replicate.
            sim.crash(arbiter)
            await bucket.delete("k")
            assert await bucket.counter("k").value() == 0
            sim.heal()
            sim.restart(arbiter)
            await sim.wait_converged()
            assert (await bucket.get("k", r="all")).one() == 1

    Simulation(nodes=3, partitions=4).run(main)
    assert warned() == []


async def add_to_map(bucket):
    async with bucket.map("k").change() as fields:
        fields.counter("n").add(1)


async def remove_from_map(bucket):
    async with bucket.map("k").change() as fields:
        fields.remove("n")


async def update(bucket):
    await bucket.update("k", lambda value: (value or b"") + b"+")


@pytest.mark.parametrize(
    ("change", "delete", "kind"),
    [
        (add_to_map, lambda bucket: bucket.delete("k"), "map"),
        (add_to_map, remove_from_map, "map"),
        (update, lambda bucket: bucket.delete("k"), "update"),
    ],
)
def test_a_reader_is_warned_if_deleted_contents_may_have_returned(change, delete, kind, warned):
    async def main(sim):
        async with two_regions(sim) as (eu, us):
            await change(us.bucket("b"))
            async with link_down(sim):
                await delete(eu.bucket("b"))
                await change(us.bucket("b"))
            assert warned() == []
            assert await eu.bucket("b").get("k")
            assert warned() == [kind]

    Simulation(regions=REGIONS, partitions=4).run(main)


@pytest.mark.parametrize("is_update_last", [True, False])
def test_last_write_wins_warns_only_if_an_update_has_beaten_a_delete(is_update_last, warned):
    async def main(sim):
        await sim.store.admin.set_bucket("b", resolver="last_write_wins")
        async with two_regions(sim) as (eu, us):
            await update(us.bucket("b"))
            calls = [lambda: eu.bucket("b").delete("k"), lambda: update(us.bucket("b"))]
            async with link_down(sim):
                for call in calls if is_update_last else reversed(calls):
                    await call()
                    await trio.sleep(1)
            assert (await eu.bucket("b").get("k")).exists == is_update_last
            assert warned() == ["update"] * is_update_last

    Simulation(regions=REGIONS, partitions=4).run(main)


@pytest.mark.parametrize("races", [True, False])
def test_a_reader_is_warned_only_if_a_change_has_raced_with_a_restore(races, place, warned):
    async def main(sim):
        async with two_regions(sim) as (eu, us):
            members = us.bucket("b").set_of("k")
            await members.add("saved")
            await back_up(place, us)
            await us.bucket("b").delete("k")
            async with link_down(sim):
                assert await restore(place, eu) == 1
                if races:
                    await members.add("new")
                    await members.remove("new")
            await members.add("last")
            assert races or await members.value() == {"saved", "last"}
            assert "last" in await members.value()

    Simulation(regions=REGIONS, partitions=4).run(main)
    assert warned() == ["set"] * races


def test_a_reader_is_warned_if_a_change_has_raced_with_an_import(warned):
    async def main(sim):
        async with two_regions(sim) as (eu, us):
            await add_to_map(us.bucket("b"))
            found = await us.low_level.get(routing_key("b", "k"))
            values = list(map(saved_value, decode_record(found.record).siblings))
            await add_to_map(us.bucket("b"))
            async with link_down(sim):
                row = SavedKey(routing_key("b", "k"), NEWEST, bytes(range(16)), values)
                await eu.low_level.requests.ask(RestoreMany([row], 0), timeout_s=5)
                await add_to_map(us.bucket("b"))
            assert await eu.bucket("b").get("k")

    Simulation(regions=REGIONS, partitions=4).run(main)
    assert warned() == ["map"]
