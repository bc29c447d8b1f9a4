"""A machine that knows no other machine stops if it was rolled back to before a join.

The *stranger* is a member that the machine's directories do not list.
"""

from __future__ import annotations

import sys

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.errors import DynamoError
from dynamo_py.testing import Simulation
from dynamo_py.testing.simulation import seed_of
from dynamo_py.wire.handshake import PEER, PROTOCOL_VERSION
from dynamo_py.wire.levels import encode_terms
from dynamo_py.wire.messages import Hello
from tests.simulation.test_inherited_watermarks import KEYS, is_serving, returned_keys, until
from tests.simulation.test_retries import embedded

pytestmark = pytest.mark.slow


async def settle(sim):
    await trio.sleep(2)
    await until(lambda: sim.is_converged() and sim.has_tokens_in_place())


async def snapshot_with_keys(sim):
    """Write the keys, and return the snapshots of the running nodes of machine a."""
    for name in ("b", "strong/b"):
        await sim.store.bucket(name).overwrite_many(dict.fromkeys(KEYS, b"old"))
    await trio.sleep(2)
    return {k: sim.host(k).disk.snapshot() for k in sim.numbers_on("a") if k in sim.nodes}


async def add_machines(sim, *names):
    for name in names:
        sim.add_machine(name, 1)
    await settle(sim)


async def change_keys(sim, *, is_purged=True):
    await sim.store.bucket("strong/b").overwrite_many(dict.fromkeys(KEYS, b"new"))
    bucket = sim.store.bucket("b")
    for key in KEYS:
        await bucket.delete(key, context=(await bucket.get(key)).context)
    await trio.sleep(15 if is_purged else 2)
    assert is_purged == all(n.copies.watermarks.of(n.view.me) for n in sim.nodes.values())


def roll_back(sim, snapshots):
    sim.power_off("a")
    for k, snapshot in snapshots.items():
        sim.host(k).disk.roll_back(snapshot)
        sim.restart(k)


def have_stopped(sim, numbers):
    errors = [str(sim.host(k).exit_error) for k in numbers]
    return all("was the only member" in each for each in errors) and not sim.nodes.keys() & numbers


async def assert_keys_are_current(sim):
    assert await returned_keys(sim) == []
    async with sim.client("checker") as store:
        results = await store.bucket("strong/b").get_many(KEYS)
    assert all(results[key].values == (b"new",) for key in KEYS)


async def assert_stops_and_rejoins_empty(sim, numbers):
    await trio.sleep(15)
    if not have_stopped(sim, numbers):
        await assert_keys_are_current(sim)  # This shows the damage.
    assert have_stopped(sim, numbers)
    sim.wipe("a")
    for k in numbers:
        sim.host(k).config = replace(sim.host(k).config, seeds=(seed_of(sim.hosts[-1].config),))
        sim.restart(k)
    await until(lambda: sim.nodes.keys() >= set(numbers))
    await assert_keys_are_current(sim)


# --- rollbacks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("sisters", [2, 3])
@pytest.mark.parametrize("reached", ["all", "one"])
def test_all_sisters_stop_if_their_directories_predate_the_other_machines(sisters, reached):
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        await add_machines(sim, "b", "c")
        await change_keys(sim)
        others = sim.numbers_on("b", "c")
        sim.split(snapshots, others)
        roll_back(sim, snapshots)
        await trio.sleep(5)
        sim.heal()
        if reached == "one":
            sim.split(range(2, sisters + 1), others)
        await trio.sleep(15)
        sim.heal()
        await assert_stops_and_rejoins_empty(sim, list(snapshots))

    Simulation(machines={"a": sisters}, partitions=8, forget_after_s=2.0).run(main)


@pytest.mark.parametrize("delay_s", [0, 20])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_deleted_key_returns_if_one_sister_starts_empty_with_a_seed(seed, delay_s):
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        await add_machines(sim, "b", "c")
        await change_keys(sim)
        roll_back(sim, snapshots)
        sim.crash(1)
        await trio.sleep(delay_s)
        sim.host(1).disk.wipe()
        sim.host(1).config = replace(sim.host(1).config, seeds=(seed_of(sim.host(4).config),))
        sim.restart(1)
        await trio.sleep(60)
        # A sister stops if a stranger reaches it before it learns of the other machines from n1.
        for k in (2, 3):
            if have_stopped(sim, [k]):
                sim.crash(k)
                sim.host(k).disk.wipe()
                sim.host(k).config = replace(sim.host(k).config, seeds=sim.host(1).config.seeds)
                sim.restart(k)
        await assert_keys_are_current(sim)

    Simulation(seed, machines={"a": 3}, partitions=8, forget_after_s=2.0).run(main)


@pytest.mark.parametrize(("sisters", "seed"), [(1, 1), (1, 2), (2, 1)])
@pytest.mark.parametrize("is_purged", [False, True])
def test_a_machine_stops_if_all_others_were_removed_before_its_snapshot(sisters, seed, is_purged):
    """With seed 2, the first stranger calls without naming the member that it expects."""

    async def main(sim):
        await sim.store.admin.leave(f"n{sisters + 1}", force=True)
        await until(lambda: sisters + 1 not in sim.nodes)
        snapshots = await snapshot_with_keys(sim)
        await add_machines(sim, "c", "d")
        await change_keys(sim, is_purged=is_purged)
        roll_back(sim, snapshots)
        await assert_stops_and_rejoins_empty(sim, list(snapshots))

    forget_after_s = 2.0 if is_purged else 3600.0
    machines = {"a": sisters, "b": 1}
    Simulation(seed, machines=machines, partitions=8, forget_after_s=forget_after_s).run(main)


def test_all_sisters_stop_if_their_old_directories_differ_in_age():
    async def main(sim):
        snapshots = {}
        for k in (1, 2, 3):
            snapshots[k] = (await snapshot_with_keys(sim))[k]
            await trio.sleep(3)
        await add_machines(sim, "b", "c")
        await change_keys(sim)
        sim.split(snapshots, sim.numbers_on("b", "c"))
        roll_back(sim, snapshots)
        await trio.sleep(5)
        sim.heal()
        await assert_stops_and_rejoins_empty(sim, [1, 2, 3])

    Simulation(machines={"a": 3}, partitions=8, forget_after_s=2.0).run(main)


def test_all_sisters_stop_if_their_directories_predate_the_second_region():
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        sim.add_machine("b", 1, region="us")
        await trio.sleep(2)
        await sim.store.admin.add_region("us", replicas=1)
        await settle(sim)
        roll_back(sim, snapshots)
        await until(lambda: have_stopped(sim, [1, 2]))

    Simulation(machines={"a": 2}, partitions=8).run(main)


def test_sisters_that_outnumber_a_second_machine_learn_of_their_rollback_from_a_third():
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        await add_machines(sim, "c", "d")
        await sim.store.admin.leave("n4")
        await until(lambda: 4 not in sim.nodes)
        await change_keys(sim)
        roll_back(sim, snapshots)
        await trio.sleep(15)
        assert all(sim.nodes[k].background.rollback_detection.was_too_old for k in snapshots)
        await assert_keys_are_current(sim)

    Simulation(machines={"a": 3, "b": 1}, partitions=8, forget_after_s=2.0).run(main)


@pytest.mark.parametrize("sisters", [1, 3])
def test_a_rolled_back_machine_with_a_seed_on_another_machine_never_serves(sisters):
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        await add_machines(sim, "b", "c")
        for k in snapshots:
            sim.host(k).config = replace(sim.host(k).config, seeds=(seed_of(sim.hosts[-1].config),))
            for other in sim.numbers_on("b", "c"):
                sim.slow((k, other), delay_s=0.02)
        roll_back(sim, snapshots)
        with trio.fail_after(10):
            while not have_stopped(sim, list(snapshots)):
                assert not sim.nodes.keys() & snapshots
                await trio.sleep(0.005)

    Simulation(machines={"a": sisters}, partitions=8).run(main)


# --- healthy machines -----------------------------------------------------------------------------


async def join_through_node_1(sim, machine="b"):
    [k] = sim.add_machine(machine, 1)
    await until(lambda: k in sim.nodes)
    return k


async def assert_all_serve(sim, numbers):
    await until(lambda: all(k in sim.nodes and is_serving(sim.nodes[k]) for k in numbers))
    await sim.wait_converged()
    assert all(len(sim.nodes[k].view.nodes) == len(numbers) for k in numbers)
    assert not any(sim.host(k).exit_error for k in numbers)


@pytest.mark.parametrize("machine", ["a", "b"])
@pytest.mark.parametrize("fault", ["crash", "pause", "split", "slow"])
def test_sisters_that_have_missed_a_join_keep_running(machine, fault):
    async def main(sim):
        sim.crash(2), sim.crash(3)
        await join_through_node_1(sim, machine)
        await trio.sleep(3)
        match fault:
            case "crash":
                sim.crash(1, lose="all")
            case "pause":
                sim.pause(1)
            case "split":
                sim.split([1], [2, 3])
            case "slow":
                sim.slow((1, 2), delay_s=2.0), sim.slow((1, 3), delay_s=2.0)
        sim.restart(2), sim.restart(3)
        await trio.sleep(30)
        assert sim.nodes.keys() >= {2, 3}
        sim.heal(), sim.resume(1), sim.restart(1)
        await assert_all_serve(sim, [1, 2, 3, 4])

    Simulation(machines={"a": 3}, partitions=8).run(main)


def test_a_node_keeps_running_if_it_has_missed_two_joins():
    async def main(sim):
        sim.crash(2)
        await join_through_node_1(sim, "a")
        await trio.sleep(3)
        sim.split([1, 2], [3])
        [k] = sim.add_machine("b", 1)
        sim.host(k).config = replace(sim.host(k).config, seeds=(seed_of(sim.host(3).config),))
        sim.split([1], [k])
        await until(lambda: k in sim.nodes)
        sim.restart(2)
        await trio.sleep(20)
        assert sim.nodes.keys() == {1, 2, 3, 4}
        sim.heal()
        await assert_all_serve(sim, [1, 2, 3, 4])

    Simulation(machines={"a": 2}, partitions=8).run(main)


@pytest.mark.parametrize("machines", [{"a": 3}, {"a": 1, "z": 1}, {"a": 1, "z": 2}])
def test_a_node_is_accepted_after_the_only_member_that_knew_it_was_removed(machines):
    async def main(sim):
        others = list(sim.nodes)[1:]
        sim.split([1], others)
        k = sim.add_machine("b", 1)[0]
        sim.split([k], others)
        await until(lambda: k in sim.nodes)
        await trio.sleep(10)
        sim.crash(1)
        await embedded(sim, 2).admin.remove("n1", force=True)
        sim.host(1).is_retired = True
        await trio.sleep(2)
        sim.heal()
        await assert_all_serve(sim, [*others, k])

    Simulation(machines=machines, partitions=8).run(main)


@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_sister_rejoins_if_the_sister_that_has_admitted_two_machines_is_lost(is_wiped):
    async def main(sim):
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"old"))
        sim.crash(2)
        await join_through_node_1(sim, "b"), await join_through_node_1(sim, "c")
        await trio.sleep(10)
        sim.crash(1)
        sim.restart(2)
        if is_wiped:
            sim.host(1).disk.wipe()
            seeds = tuple(seed_of(sim.host(k).config) for k in (2, 3, 4))
            sim.host(1).config = replace(sim.host(1).config, seeds=seeds)
            sim.restart(1)
        await trio.sleep(60)
        assert len(sim.nodes) == 3 + is_wiped
        assert len(sim.nodes[2].view.nodes) == 4
        async with sim.client("checker") as store:
            results = await store.bucket("b").get_many(KEYS)
        assert all(results[key].values == (b"old",) for key in KEYS)

    Simulation(machines={"a": 2}, partitions=8).run(main)


def test_a_removed_member_cannot_stop_a_survivor_that_was_restored_on_purpose():
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        for number in range(300):
            await sim.store.bucket("b").overwrite(f"later {number}", b"")
        await trio.sleep(6)
        sim.crash(2)
        roll_back(sim, snapshots)
        await trio.sleep(15)
        await embedded(sim, 1).admin.remove("n2", force=True)
        await until(lambda: is_serving(sim.nodes[1]))
        sim.crash(1), sim.restart(1)
        await trio.sleep(10)
        sim.restart(2)
        await trio.sleep(15)
        assert sim.nodes.keys() == {1}

    Simulation(machines={"a": 1, "b": 1}, partitions=8).run(main)


def test_a_peers_hello_at_the_client_port_cannot_stop_a_node(monkeypatch):
    async def main(sim):
        terms = encode_terms(member="n1", peer_address="other:1")
        hello = Hello(PROTOCOL_VERSION, PEER, "dynamo", b"c" * 16, b"n" * 16, "other", terms)
        with monkeypatch.context() as patch:
            for module in list(sys.modules.values()):
                if "hello_from_client" in getattr(module, "__dict__", ()):
                    patch.setattr(module, "hello_from_client", lambda *_, **__: hello)
            with pytest.raises(DynamoError):
                async with sim.client("other") as store:
                    await store.bucket("b").get("k")
        await trio.sleep(5)
        assert sim.nodes.keys() == {1}

    Simulation(nodes=1, partitions=8).run(main)


def test_a_seed_at_which_nothing_listens_does_not_delay_a_start():
    async def main(sim):
        await sim.store.admin.leave("n2", force=True)
        await until(lambda: 2 not in sim.nodes)
        sim.host(1).config = replace(sim.host(1).config, seeds=(seed_of(sim.host(2).config),))
        sim.crash(1)
        sim.restart(1)
        await trio.sleep(0.3)
        assert is_serving(sim.nodes[1])

    Simulation(nodes=2, partitions=8).run(main)
