"""Whose cluster it is: a lost disk, a killed join and a changed address make no second cluster."""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec
import pytest
import trio

from dynamo_py.errors import DynamoError, QuorumNotMet, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import CLIENT_PORT, seed_of

pytestmark = pytest.mark.slow

SEEDS = range(2)


async def start_without_disk_and_seed(sim: Simulation, k: int) -> None:
    """Start a node as a founder is started, on an empty disk."""
    host = sim.host(k)
    sim.crash(k)
    await trio.sleep(1)
    host.disk.wipe()
    host.config = msgspec.structs.replace(host.config, seeds=())
    sim.restart(k)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_founder_that_lost_its_disk_ends_once_a_member_of_its_cluster_calls(seed):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        await bucket.put("old", b"1", w=3)
        await start_without_disk_and_seed(sim, 1)
        for _ in range(100):
            # A client from before the loss never takes the second cluster for its own.
            with suppress(DynamoError):
                assert (await bucket.get("old")).exists
            await trio.sleep(0.1)
        error = sim.host(1).exit_error
        assert isinstance(error, WrongState)
        assert "Start it on an empty directory with --seed n" in error.message
        boots = sim.host(1).boots
        await trio.sleep(5)
        assert sim.host(1).boots > boots, "it ends again each time"
        assert 1 not in sim.nodes
        # What it has acknowledged can be read where no other node can reach it.
        sim.crash(1)
        sim.host(1).config = msgspec.structs.replace(sim.host(1).config, peer_listen=None)
        sim.restart(1)
        await trio.sleep(5)
        assert 1 in sim.nodes

    Simulation(nodes=3, seed=seed).run(main)


async def found_second_cluster(sim: Simulation) -> None:
    """Let n1 and n2 form a cluster on empty disks, before any other node reaches them."""
    sim.split([1, 2], range(3, len(sim.hosts) + 1))
    sim.crash(2)
    await start_without_disk_and_seed(sim, 1)
    sister = sim.host(2)
    sister.disk.wipe()
    sister.config = msgspec.structs.replace(sister.config, seeds=(seed_of(sim.host(1).config),))
    sister.start()
    await trio.sleep(2)
    assert sim.nodes[1].view.cluster_id == sister.cluster_id != sim.host(3).cluster_id
    sim.heal()


def test_all_nodes_of_a_machine_that_has_founded_a_second_cluster_exit():
    async def main(sim: Simulation) -> None:
        await found_second_cluster(sim)
        await trio.sleep(10)
        assert list(sim.nodes) == [3, 4]
        assert all("holds a second cluster" in str(sim.host(k).exit_error) for k in (1, 2))

    Simulation(machines={"a": 2, "b": 1, "c": 1}, partitions=8).run(main)


def test_a_sister_that_is_left_in_a_second_cluster_does_not_stop_the_first():
    async def main(sim: Simulation) -> None:
        founder = sim.host(1)
        snapshot = founder.disk.snapshot()
        await found_second_cluster(sim)
        sim.split([2], [3])
        founder.crash()
        founder.disk.roll_back(snapshot)
        founder.start()
        await trio.sleep(10)
        assert sim.nodes[1].view.cluster_id == sim.nodes[3].view.cluster_id

    Simulation(machines={"a": 3}, partitions=8).run(main)


async def start_all_on_empty_disks(
    sim: Simulation, generator: random.Random, *, expect: int
) -> None:
    """Start all nodes by one same line on empty disks, one after the other, with crashes."""
    seeds = tuple(host.config.peer_listen or "" for host in sim.hosts)
    for host in sim.hosts:
        host.crash()
    await trio.sleep(1)
    for host in sim.hosts:
        host.disk.wipe()
        host.config = msgspec.structs.replace(host.config, seeds=seeds, expect=expect)

    async def start(host: Host) -> None:
        for _ in range(generator.randrange(4)):
            await trio.sleep(generator.random() * 2)
            host.start()
            await trio.sleep(generator.expovariate(4))
            host.crash()
        await trio.sleep(generator.random() * 2)
        host.start()

    async with trio.open_nursery() as nursery:
        for host in sim.hosts:
            nursery.start_soon(start, host)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("nodes", "expect"), [(3, 3), (3, 2), (5, 3)])
def test_nodes_that_are_started_by_one_same_line_found_one_cluster(seed, nodes, expect):
    async def main(sim: Simulation) -> None:
        await start_all_on_empty_disks(sim, random.Random(seed), expect=expect)
        await sim.wait_converged()
        assert len(sim.nodes) == nodes
        assert len({node.view.cluster_id for node in sim.nodes.values()}) == 1
        async with sim.client("new") as store:
            await store.bucket("b").put("k", b"v", w=min(nodes, 3))

    Simulation(nodes=nodes, seed=seed, partitions=8).run(main)


@pytest.mark.parametrize("seed", [23, 31, 48, 59])
def test_a_disk_lost_while_the_founder_is_elected_keeps_nobody_waiting(seed):
    """The elected founder may be the one that is lost, or a busy proposer may outrun it."""

    async def main(sim: Simulation) -> None:
        generator = random.Random(seed)
        seeds = tuple(host.config.peer_listen or "" for host in sim.hosts)
        for host in sim.hosts:
            host.crash()
        await trio.sleep(1)
        for host in sim.hosts:
            host.disk.wipe()
            host.config = msgspec.structs.replace(host.config, seeds=seeds, expect=3)
            host.start()
        await trio.sleep(generator.random() * 2.5)
        lost = generator.choice(sim.hosts)
        lost.crash()
        await trio.sleep(generator.random())
        lost.disk.wipe()
        lost.start()
        await sim.wait_converged()
        assert len({node.view.cluster_id for node in sim.nodes.values()}) == 1

    Simulation(nodes=3, seed=seed, partitions=8).run(main)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_copied_directory_beside_its_original_is_refused_by_the_others(seed, caplog):
    async def main(sim: Simulation) -> None:
        original = sim.host(1)
        config = msgspec.structs.replace(
            original.config, listen="elsewhere:7700", peer_listen="elsewhere:7701"
        )
        copy = Host(config, sim._world, machine="elsewhere")
        copy.disk.roll_back(original.disk.snapshot())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy.run)
            copy.start()
            await trio.sleep(10)
            assert copy.node is not None
            assert not copy.node.is_ready
            addresses = {node.view.address_of(node.view.me) for node in sim.nodes.values()}
            for node in sim.nodes.values():
                assert set(node.view.peer_addresses.values()) < addresses
            await sim.store.bucket("b").put("k", b"v", w=3)
            # The original is gone: the copy is this member from now on.
            sim.crash(1)
            with trio.fail_after(60):
                await copy.node.wait_ready()
            nursery.cancel_scope.cancel()

    Simulation(nodes=3, seed=seed).run(main)
    assert "node n1 runs already, at n1:" in caplog.text


@pytest.mark.parametrize("seed", [4, 10, 32])
def test_a_node_that_took_a_copy_for_a_member_finds_the_member_again(seed):
    """It has no link to the member when the copy connects, and the copy is stopped at once."""

    async def main(sim: Simulation) -> None:
        generator = random.Random(seed)
        sim.crash(1)
        await trio.sleep(generator.uniform(0.3, 1.5))
        sim.restart(1)
        await trio.sleep(generator.uniform(0, 0.15))
        sim.pause(3)
        await trio.sleep(generator.uniform(0, 1))
        stop_copy = sim.start_copy(sim.host(1))
        await trio.sleep(generator.uniform(0.05, 0.6))
        sim.resume(3)
        stop_copy()
        await trio.sleep(5)
        member = sim.nodes[1].view.me
        assert {node.view.address_of(member) for node in sim.nodes.values()} == {"n1:7701"}

    Simulation(nodes=3, seed=seed, partitions=8).run(main)


def test_a_member_without_disk_goes_on_with_the_copy_that_took_its_place():
    """The others know it at the address of the copy, and refuse an empty directory elsewhere."""

    async def main(sim: Simulation) -> None:
        host, member = sim.host(1), sim.nodes[1].view.me
        stop_copy = sim.start_copy(host)
        await sim.store.bucket("b").put("k", b"v", w=3)
        await trio.sleep(2)
        sim.crash(1)
        host.disk.wipe()
        sim.crash(4)  # The copy lacks a value, and cannot be filled from there: it does not vote.
        await trio.sleep(10)
        stop_copy()
        sim.restart(1)
        await trio.sleep(10)
        assert sim.nodes[1].view.me == member

    Simulation(nodes=4, seed=0, partitions=8).run(main)


@pytest.mark.parametrize("seed", SEEDS)
def test_members_find_one_that_comes_back_at_another_address(seed):
    async def main(sim: Simulation) -> None:
        host = sim.host(1)
        sim.crash(1)
        await trio.sleep(seed * 4)
        host.config = msgspec.structs.replace(host.config, listen="n1:8800", peer_listen="n1:8801")
        sim.restart(1)
        await sim.wait_converged()
        assert {n.view.address_of(host.node.view.me) for n in sim.nodes.values()} == {"n1:8801"}
        await sim.store.bucket("b").put("k", b"v", w=3)

    Simulation(nodes=3, seed=seed).run(main)


def test_a_node_at_the_address_of_one_that_is_down_does_not_answer_for_it():
    """Else one disk would count as two. Addresses of machines that are gone are given to others."""

    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        for k in (2, 3):
            sim.crash(k)
        sim.host(2).move("n3", CLIENT_PORT)
        sim.restart(2)
        await trio.sleep(5)
        assert sorted((await bucket.put("k", b"v")).acked) == ["n1", "n2"]
        with pytest.raises(QuorumNotMet, match="since n3 is down"):
            await bucket.put("k", b"v", w="all")

    Simulation(nodes=3, partitions=8).run(main)
