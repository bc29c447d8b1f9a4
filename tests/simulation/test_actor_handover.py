"""A map of counters keeps its size across clean restarts, and no copy of a disk loses additions."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest
import trio

from backups import avoid_threads, back_up, restore
from dynamo_py import InvalidRequest, Overloaded
from dynamo_py.background.upkeep.actor_handover import AGE_MS_MAX
from dynamo_py.backup.places import Folder
from dynamo_py.causality import decode_record
from dynamo_py.causality.data_types import merged_state
from dynamo_py.client.bucket import Store
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica import data_types
from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import LEVEL
from tests.simulation.test_inherited_watermarks import is_serving, until

pytestmark = pytest.mark.slow

PAGES = [f"/catalogue/product-{number:05}" for number in range(80)]


def simulate(main, **options):
    Simulation(**{"seed": 1, "nodes": 3, "partitions": 8, **options}).run(main)


def views(sim):
    return sim.store.bucket("statistics").map("views")


async def add(sim, amount=1, pages=PAGES):
    async with views(sim).change() as fields:
        for page in pages:
            fields.counter(page).add(amount)


async def totals(sim):
    await sim.wait_converged()
    return set((await views(sim).value()).values())


def writers(sim):
    """Return the time of each actor's latest change, according to all running nodes."""
    siblings = [
        sibling
        for node in sim.nodes.values()
        for partition in range(node.view.ring.partitions)
        for _, record in node.replica.scan(partition, b"", 10).rows
        for sibling in decode_record(record).siblings
    ]
    return merged_state(siblings, "map").seen_times


async def stop(sim, k):
    """Stop a node cleanly, and keep it down."""
    host = sim.host(k)
    host.restart_gracefully()
    await until(lambda: host.node is None, 0.01)
    sim.crash(k)


async def start(sim, *numbers):
    for k in numbers:
        sim.restart(k)
    await until(lambda: all(k in sim.nodes and is_serving(sim.nodes[k]) for k in numbers))
    await trio.sleep(1)


async def prepare(sim):
    """Create the map, and return the number of the node that changes it and those of the others."""
    await sim.wait_converged()
    await views(sim).value()  # The reply tells the client if its ring is outdated.
    await trio.sleep(1)
    await add(sim)
    await add(sim)
    await sim.wait_converged()
    (actor,) = writers(sim)
    (writer,) = [k for k, node in sim.nodes.items() if node.replica.boot == actor]
    return writer, [k for k in sim.nodes if k != writer]


async def add_on(sim, k, amount):
    """Add to all counters once the client has returned to node ``k``. Return the actor."""
    await trio.sleep(5)
    changed_at = sim.nodes[k].replica.records.actors.changed_at
    await add(sim, amount)
    assert sim.nodes[k].replica.records.actors.changed_at > changed_at
    times = writers(sim)
    return max(times, key=times.get)


@pytest.mark.parametrize("cluster", [{"durability": "interval"}, {"regions": {"eu": 3, "us": 1}}])
def test_rolling_restarts_add_no_parts(cluster):
    async def main(sim):
        await prepare(sim)
        counts = []
        for _ in range(2):
            for k in sorted(sim.nodes):
                await stop(sim, k)
                await add(sim)
                await start(sim, k)
                await sim.wait_converged()
                await add(sim)
            counts.append(len(writers(sim)))
        assert counts[1] == counts[0] <= 3
        assert await totals(sim) == {2 + 4 * len(sim.nodes)}

    simulate(main, **cluster)


def test_a_restart_of_the_whole_cluster_adds_no_part():
    async def main(sim):
        writer, _ = await prepare(sim)
        for k in (1, 2, 3):
            await stop(sim, k)
        await start(sim, 1, 2, 3)
        await add_on(sim, writer, 1)
        assert len(writers(sim)) == 1

    simulate(main)


def test_a_small_value_never_depends_on_a_handover():
    async def main(sim):
        for _ in range(2):
            await add(sim, pages=PAGES[:10])
        assert not any(node.replica.records.actors.retire() for node in sim.nodes.values())

    simulate(main)


@pytest.mark.parametrize("restored_others", [0, 1])
def test_a_restored_cold_copy_loses_no_addition_that_its_read_misses(restored_others):
    async def main(sim):
        writer, (other, keeper) = await prepare(sim)
        for k in (writer, other):
            await stop(sim, k)
        copies = {k: sim.host(k).disk.snapshot() for k in (writer, other)}
        await start(sim, writer, other)
        await trio.sleep(3)
        await stop(sim, other)
        first = await add_on(sim, writer, 10)
        assert len(writers(sim)) == 1
        # Only `keeper` will have this addition. No node remembers the writer's progress.
        sim.crash(writer)
        sim.crash(keeper)
        for k in [writer, other][: 1 + restored_others]:
            sim.host(k).disk.roll_back(copies[k])
        await start(sim, writer, other)
        assert await add_on(sim, writer, 100) != first
        await start(sim, keeper)
        assert await add_on(sim, writer, 1000) != first
        assert await totals(sim) == {1112}

    simulate(main)


@pytest.mark.parametrize("evidence", ["files", "clock"])
def test_a_restored_cluster_can_be_merged_with_its_abandoned_history(evidence, tmp_path):
    def save(sim, k, name):
        if evidence == "clock":
            return sim.host(k).disk.snapshot()
        return shutil.copytree(tmp_path / str(k), tmp_path / f"{k}-{name}")

    def restore(sim, k, saved):
        if evidence == "clock":
            sim.host(k).disk.roll_back(saved)
        else:
            shutil.rmtree(tmp_path / str(k))
            shutil.copytree(saved, tmp_path / str(k))

    async def stop_all(sim, name):
        for k in (1, 2, 3):
            await stop(sim, k)
        return {k: save(sim, k, name) for k in (1, 2, 3)}

    async def main(sim):
        for k in (1, 2, 3) if evidence == "files" else ():
            sim.crash(k)
            sim.host(k).real_directory = tmp_path / str(k)
            await start(sim, k)
            await sim.wait_converged()
        writer, (other, _) = await prepare(sim)
        earlier = await stop_all(sim, "earlier")
        await start(sim, 1, 2, 3)
        await add_on(sim, writer, 10)
        assert len(writers(sim)) == 1
        later = await stop_all(sim, "later")
        for k, saved in earlier.items():
            restore(sim, k, saved)
        if evidence == "clock":
            await sim.skip(AGE_MS_MAX / 1000)
        await start(sim, 1, 2, 3)
        await add_on(sim, writer, 100)
        await stop(sim, other)
        restore(sim, other, later[other])
        await start(sim, other)
        assert await totals(sim) == {112}

    simulate(main)


@pytest.mark.parametrize(
    ("added", "is_replacing", "total"), [(0, False, 12), (100, False, 102), (100, True, 12)]
)
def test_a_restored_cluster_that_reuses_its_actors_can_restore_a_newer_backup(
    added, is_replacing, total, tmp_path, monkeypatch
):
    async def main(sim):
        writer, _ = await prepare(sim)
        for k in (1, 2, 3):
            await stop(sim, k)
        snapshots = {k: sim.host(k).disk.snapshot() for k in (1, 2, 3)}
        await start(sim, 1, 2, 3)
        actor = await add_on(sim, writer, 10)
        await back_up(place, sim.store)
        for k, snapshot in snapshots.items():
            await stop(sim, k)
            sim.host(k).disk.roll_back(snapshot)
        await start(sim, 1, 2, 3)
        if added:
            assert await add_on(sim, writer, added) == actor
        await restore(place, sim.store, replaces=is_replacing)
        assert await totals(sim) == {total}
        await add_on(sim, writer, 1000)
        assert await totals(sim) == {total + 1000}

    avoid_threads(monkeypatch)
    place = Folder(tmp_path / "chain")
    simulate(main)


def test_only_one_of_two_clones_continues_the_actors():
    async def main(sim):
        writer, _ = await prepare(sim)
        (actor,) = writers(sim)
        await stop(sim, writer)
        end_copy = sim.start_copy(sim.host(writer))
        sim.restart(writer)
        heirs = set()
        for _ in range(100):
            await trio.sleep(0.1)
            for host in (sim.host(writer), *sim.copies):
                if host.node and (inherited := host.node.replica.records.actors._latest):
                    assert [each.actor for each in inherited.values()] == [actor]
                    heirs.add(host.name)
        assert len(heirs) <= 1
        end_copy()

    simulate(main)


@pytest.mark.parametrize("event", ["crash", "downgrade", "damaged row", "down witness"])
def test_a_doubtful_start_uses_a_new_actor(event):
    async def main(sim):
        writer, (other, _) = await prepare(sim)
        host, before = sim.host(writer), writers(sim)
        await stop(sim, writer)
        if event == "damaged row":
            assert host.disk.corrupt_row(host.database, (Space.META, 0, b"actors-1"))
        elif event == "down witness":
            sim.crash(other)
        else:
            host.level = LEVEL - (event == "downgrade")
            await start(sim, writer)
            sim.crash(writer) if event == "crash" else await stop(sim, writer)
            host.level = LEVEL
        await start(sim, writer)
        assert await add_on(sim, writer, 1) not in before
        sim.heal()
        assert await totals(sim) == {3}

    simulate(main)


def test_changes_that_the_store_refuses_add_no_parts():
    def refuse(*arguments, **options):
        raise Overloaded("too many writes are waiting for the disk")

    async def main(sim):
        writer, _ = await prepare(sim)
        before, local = writers(sim).keys(), Store(EmbeddedRequests(sim.nodes[writer]))
        for _ in range(3):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(sim.nodes[writer].replica._store, "submit", refuse)
                with pytest.raises(Overloaded):
                    await add(SimpleNamespace(store=local))
            await add(sim)
        assert writers(sim).keys() == before

    simulate(main)


def test_an_actor_is_not_continued_on_a_record_that_has_lost_its_latest_write():
    async def main(sim):
        await sim.store.admin.set_bucket("statistics", w=1)  # A change then reads only one replica.
        writer, _ = await prepare(sim)
        host = sim.host(writer)
        (address,) = host.disk.addresses(host.database, Space.RECORDS)
        outdated = host.rows.current()[address]
        await add_on(sim, writer, 10)
        await trio.sleep(2)
        await stop(sim, writer)
        host.rows.synced[address] = outdated
        await start(sim, writer)
        on_writer = Store(EmbeddedRequests(sim.nodes[writer])).bucket("statistics").map("views")
        async with on_writer.change() as fields:
            for page in PAGES:
                fields.counter(page).add(100)
        await trio.sleep(2)
        assert await totals(sim) == {112}

    simulate(main)


@pytest.mark.parametrize("gap_s", [10, 30])
def test_a_node_that_starts_long_before_its_witnesses_serves_with_its_actors(gap_s):
    async def main(sim):
        writer, others = await prepare(sim)
        for k in (1, 2, 3):
            await stop(sim, k)
        sim.restart(writer)
        await trio.sleep(gap_s)
        for k in others:
            sim.restart(k)
        await until(lambda: len(sim.nodes) == 3 and all(map(is_serving, sim.nodes.values())), 0.01)
        assert sim.nodes[writer].replica.records.actors.retire()

    simulate(main)


def test_a_map_that_crashes_have_grown_is_reported_and_can_be_rewritten(caplog, monkeypatch):
    monkeypatch.setattr(data_types, "STATE_BYTES_MAX", 16_000)
    monkeypatch.setattr(data_types, "OVERGROWN_FROM_BYTES", 8_000)

    async def main(sim):
        writer, _ = await prepare(sim)

        async def crash_and_add():
            sim.crash(writer)
            await start(sim, writer)
            await add_on(sim, writer, 1)

        for _ in range(2):
            assert "approaching its size limit" not in caplog.text
            await crash_and_add()
        assert "approaching its size limit" in caplog.text
        assert sim.nodes[writer].metrics()["writes_of_overgrown_maps_total"] == 1
        for _ in range(2):
            await crash_and_add()
        with pytest.raises(InvalidRequest, match="remove each counter"):
            await crash_and_add()

        await sim.wait_converged()
        found = await views(sim).value()
        async with views(sim).change() as fields:
            for name, value in found.items():
                fields.remove(name)
                fields.counter(name).add(value)
        await crash_and_add()
        assert await totals(sim) == {7}

    simulate(main)


def test_a_single_node_folds_a_large_map_before_it_reaches_the_limit(monkeypatch):
    monkeypatch.setattr(data_types, "STATE_BYTES_MAX", 8_000)
    monkeypatch.setattr(data_types, "FOLDED_FROM_BYTES", 1_000)

    async def main(sim):
        for _ in range(5):
            await add(sim)
            sim.crash(1)
            await start(sim, 1)
        assert await totals(sim) == {5}

    simulate(main, nodes=1)
