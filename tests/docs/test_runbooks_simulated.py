"""What docs/operate/troubleshooting.md says about a symptom ends it: clusters in the simulator."""

from __future__ import annotations

import logging
from contextlib import suppress

import msgspec
import pytest
import trio

from dynamo_py.config import SIBLINGS_MAX, ServerConfig
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    Locked,
    NodeUnavailable,
    Overloaded,
    TooManySiblings,
)
from dynamo_py.storage import disk_health
from dynamo_py.storage.engine import DiskSpace, Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.engine import SimulatedEngine

KEYS = [f"k{number}" for number in range(8)]
DOWN_S = 10.0
"""After so many virtual seconds the others have noticed that a node is down."""


def simulate(main, *, nodes=3, **settings):
    return Simulation(seed=1, nodes=nodes, partitions=8, **settings).run(main)


async def start_as(sim, k, **changes):
    """Start node ``k`` once more, with other settings."""
    host = sim.host(k)
    sim.crash(k)
    await trio.sleep(1)
    host.config = msgspec.structs.replace(host.config, **changes)
    sim.restart(k)


async def error_of(sim, k):
    """The message with which node ``k`` ends at its start."""
    with trio.fail_after(30):
        while sim.host(k).exit_error is None:  # noqa: ASYNC110 - no event marks it.
            await trio.sleep(0.1)
    return sim.host(k).exit_error.message


async def is_refused(bucket, key="refused"):
    try:
        await bucket.put(key, b"v", timeout=1.0)
    except DynamoError:
        return True
    return False


# --- errors of a client -------------------------------------------------------------------------


@pytest.mark.slow
def test_results_are_degraded_until_the_nodes_that_are_down_are_started():
    async def main(sim):
        bucket = sim.store.bucket("b")
        for k in (3, 4):
            sim.crash(k)
        await trio.sleep(DOWN_S)
        assert any([(await bucket.put(key, b"v")).degraded for key in KEYS])
        assert any([(await bucket.get(key)).degraded for key in KEYS])
        for k in (3, 4):
            sim.restart(k)
        await sim.wait_converged()
        await trio.sleep(DOWN_S)
        assert not any([(await bucket.get(key)).degraded for key in KEYS])

    simulate(main, nodes=4)


def test_a_drained_node_without_others_serves_again_once_it_is_restarted():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await sim.store.admin.drain("n1", force=True)
        with pytest.raises(NodeUnavailable, match="is drained"):
            await bucket.get("k", timeout=1.0)
        await start_as(sim, 1)
        await sim.wait_converged()
        await bucket.put("k", b"v")

    simulate(main, nodes=1)


def test_fewer_requests_at_once_end_an_overload():
    async def main(sim):
        bucket, errors = sim.store.bucket("b"), []

        async def put(key):
            try:
                await bucket.put(key, b"v", timeout=0.5)
            except DynamoError as error:
                errors.append(type(error))

        sim.host(1).disk_delays_s.append(1.0)
        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(put, key)
        assert Overloaded in errors
        sim.host(1).disk_delays_s.clear()
        for key in KEYS:
            await bucket.put(key, b"v")

    simulate(main, nodes=1, server=ServerConfig(client_requests_max=1))


def test_a_key_with_many_siblings_is_merged_and_put_with_the_context(caplog):
    async def main(sim):
        bucket = sim.store.bucket("b")
        for number in range(SIBLINGS_MAX):
            await bucket.put("k", b"%d" % number)
        with pytest.raises(TooManySiblings):
            await bucket.put("k", b"one more")
        assert "many siblings" in caplog.text
        found = await bucket.get("k")
        await bucket.put("k", b", ".join(found.values), context=found)
        assert len((await bucket.get("k")).values) == 1

    simulate(main, nodes=1)


def test_a_refused_change_of_a_strong_key_is_made_from_what_was_found():
    async def main(sim):
        seats = sim.store.bucket("strong/seats")
        seen = await seats.get("12A")
        await seats.put("12A", b"ann", context=seen)
        with pytest.raises(ConditionFailed) as refused:
            await seats.put("12A", b"bob", context=seen)
        await seats.put("12A", b"bob", context=refused.value.found)
        await seats.update("12A", lambda name: name + b" and eve")
        assert (await seats.get("12A")).one() == b"bob and eve"

    simulate(main)


@pytest.mark.slow
def test_the_lock_of_a_program_that_has_died_is_taken_by_who_waits_longer_than_its_ttl():
    async def main(sim):
        async with sim.client("dies") as other:
            await other.lock("nightly", ttl=10).__aenter__()
        with pytest.raises(Locked):
            await sim.store.lock("nightly", wait=5).__aenter__()
        async with sim.store.lock("nightly", wait=15) as lease:
            assert lease.left

    simulate(main)


# --- a node does not start ----------------------------------------------------------------------


@pytest.mark.slow
def test_a_node_that_waits_for_a_seed_joins_once_it_has_the_right_one(caplog):
    caplog.set_level(logging.INFO)

    async def main(sim):
        seeds = sim.host(3).config.seeds
        sim.crash(3)
        sim.host(3).disk.wipe()
        await start_as(sim, 3, seeds=("nowhere:7701",))
        await trio.sleep(DOWN_S)
        assert "waiting for a seed" in caplog.text
        assert 3 not in sim.nodes
        await start_as(sim, 3, seeds=seeds)
        await sim.wait_converged()
        # Killed while it joins, and started without seeds: it goes on with those that it had.
        sim.crash(3)
        sim.host(3).disk.wipe()
        sim.split([1, 2], [3])
        await start_as(sim, 3)
        await trio.sleep(DOWN_S)
        await start_as(sim, 3, seeds=())
        await trio.sleep(DOWN_S)
        assert "was joining a cluster" in caplog.text
        sim.heal()
        await sim.wait_converged()
        assert len(sim.nodes) == 3

    simulate(main)


def test_a_clash_with_a_derived_name_is_explained():
    async def main(sim):
        for name, machine in (("n1-2", "n1"), ("n1-2", "")):
            await sim.wait_converged()
            k = sim.add()
            host = sim.host(k)
            host.config = msgspec.structs.replace(host.config, name=name, machine=machine)
        assert "machine n1 names its additional nodes n1-2" in await error_of(sim, k)

    simulate(main, nodes=1)


def test_a_node_whose_name_is_taken_joins_by_another_one():
    async def main(sim):
        k = sim.add()
        sim.host(k).config = msgspec.structs.replace(sim.host(k).config, name="n1")
        assert "has a node of the name 'n1'" in await error_of(sim, k)
        await start_as(sim, k, name="n3")
        await sim.wait_converged()
        assert len(sim.nodes) == 3

    simulate(main, nodes=2)


def test_a_node_whose_state_of_the_cluster_is_damaged_gets_it_from_a_seed():
    async def main(sim):
        host = sim.host(3)
        seeds = host.config.seeds
        sim.crash(3)
        for address in host.disk.addresses(host.database, Space.META):
            host.disk.corrupt_row(host.database, address)
        await start_as(sim, 3, seeds=())
        assert "state of the cluster is damaged" in await error_of(sim, 3)
        await start_as(sim, 3, seeds=seeds)
        await sim.wait_converged()

    simulate(main)


# --- messages in a node's log -------------------------------------------------------------------


def test_a_node_takes_writes_again_once_its_disk_has_room(caplog, monkeypatch):
    room = [DiskSpace.ALL]
    monkeypatch.setattr(disk_health, "MEASURED_BYTES", 1)  # It looks after each commit.
    monkeypatch.setattr(SimulatedEngine, "disk_space", lambda self, more_bytes=0: room[-1])

    async def main(sim):
        bucket, disk = sim.store.bucket("b"), sim.host(1).disk
        await bucket.put("k", b"v")
        room.append(DiskSpace.DELETES)
        await bucket.put("last", b"v")
        assert "disk nearly full" in caplog.text
        assert await is_refused(bucket)
        await bucket.delete("k")
        room.append(DiskSpace.ALL)
        await trio.sleep(DOWN_S)
        assert not await is_refused(bucket)
        disk.fill(reserve_bytes=0)
        assert await is_refused(bucket)
        assert "commit failed" in caplog.text
        assert not (await bucket.get("k")).exists
        disk.empty()
        await trio.sleep(DOWN_S)
        assert not await is_refused(bucket)

    simulate(main, nodes=1)


def test_a_node_whose_sync_has_failed_takes_writes_again_after_a_restart(caplog):
    async def main(sim):
        bucket = sim.store.bucket("b")
        sim.host(1).disk.fail_next_sync()
        assert await is_refused(bucket)
        await trio.sleep(DOWN_S)
        assert await is_refused(bucket)
        assert "commit failed" in caplog.text
        await start_as(sim, 1)
        await sim.wait_converged()
        assert not await is_refused(bucket)

    simulate(main, nodes=1)


def corrupt(host, space: Space) -> None:
    """Damage all rows of a kind."""
    for address in host.disk.addresses(host.database, space):
        host.disk.corrupt_row(host.database, address)


@pytest.mark.slow
def test_a_damaged_record_is_repaired_from_the_other_nodes(caplog):
    async def main(sim):
        bucket, host = sim.store.bucket("b"), sim.host(3)
        for key in KEYS:
            await bucket.put(key, b"v", w=3)
        sim.crash(3)
        corrupt(host, Space.RECORDS)
        sim.restart(3)
        await trio.sleep(60)
        await sim.wait_converged()
        assert "damaged record" in caplog.text
        for key in KEYS:
            assert (await bucket.get(key, node="n3")).values == (b"v",)

    simulate(main)


@pytest.mark.slow
def test_a_node_gets_writes_whose_hints_were_damaged_from_the_other_replicas(caplog):
    async def main(sim):
        bucket = sim.store.bucket("b")
        sim.crash(4)
        await trio.sleep(DOWN_S)
        for key in KEYS:
            await bucket.put(key, b"v", w=3)
        for k in (1, 2, 3):
            corrupt(sim.host(k), Space.HINTS)
        sim.restart(4)
        await trio.sleep(60)
        await sim.wait_converged()
        assert "damaged hints dropped" in caplog.text
        for key in KEYS:
            assert (await bucket.get(key, r=3)).values == (b"v",)

    simulate(main, nodes=4)


@pytest.mark.slow
def test_hints_are_taken_again_once_the_node_that_they_are_for_is_started():
    async def main(sim):
        bucket = sim.store.bucket("b")

        def refused():
            return sum(node.replica.hints.refused for node in sim.nodes.values())

        sim.crash(4)
        await trio.sleep(DOWN_S)
        for key in KEYS:
            with suppress(DynamoError):
                await bucket.put(key, bytes(700_000), w=3, timeout=1.0)
        assert refused()
        sim.restart(4)
        await sim.wait_converged()
        await trio.sleep(DOWN_S)
        before = refused()
        sim.crash(4)
        await trio.sleep(DOWN_S)
        await bucket.put(KEYS[0], b"v", w=3)
        assert refused() == before

    simulate(main, nodes=4, hint_bytes=1 << 20)


@pytest.mark.slow
def test_a_directory_that_is_too_old_waits_for_the_nodes_that_have_its_data(caplog):
    async def main(sim):
        bucket, host = sim.store.bucket("b"), sim.host(3)
        for key in KEYS:
            await bucket.put(key, b"v", w=2)
        copy = host.disk.snapshot()
        for key in KEYS:
            await bucket.delete(key)
        with trio.fail_after(300):
            while any(node.committer.stats().records for node in sim.nodes.values()):  # noqa: ASYNC110
                await trio.sleep(1)  # Until the tombstones are collected.
        for k in (2, 3):
            sim.crash(k)
        host.disk.roll_back(copy)
        sim.restart(3)
        await trio.sleep(DOWN_S)
        assert "the other nodes that have its data are down" in caplog.text
        assert "nodes=['n2']" in caplog.text
        sim.restart(2)
        await sim.wait_converged()
        assert [key async for key in bucket.scan()] == []

    simulate(main, replicas=2, forget_after_s=1.0, exchange_interval_s=1.0)


@pytest.mark.slow
def test_a_node_whose_address_another_one_has_got_is_found_at_its_next_one(caplog):
    async def main(sim):
        host = sim.host(3)
        sim.crash(3)
        k = sim.add()
        sim.host(k).move(host.machine, host.client_port)
        await trio.sleep(DOWN_S)
        assert "answers at this address now" in caplog.text
        host.move("elsewhere", host.client_port)
        sim.restart(3)
        await sim.wait_converged()
        caplog.clear()
        await trio.sleep(60)
        assert "answers at this address now" not in caplog.text

    simulate(main)
