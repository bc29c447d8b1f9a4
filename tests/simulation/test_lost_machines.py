"""A machine never gets a second replica of a key because other machines have been removed."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager, suppress
from itertools import count

import pytest
import trio

from dyn_cli.cluster.repair import _check
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.runtime.lifetimes import background
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.examination import examine
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.members import REMOVE, ChangeMachine
from dynamo_py.wire.levels import LEVEL, RELEASES

pytestmark = pytest.mark.slow

BUCKETS = ("plain", "strong/s")
OLDER = RELEASES.index("0.6")


def cluster(machines: str = "abc", processes: int = 2, **options) -> Simulation:
    sizes = dict.fromkeys(machines, processes)
    return Simulation(**{"seed": 1, **options}, machines=sizes, partitions=16, is_formed=True)


class Writes:
    """Writes new keys, and remembers those that were acknowledged."""

    def __init__(self, sim: Simulation) -> None:
        self._buckets = [sim.store.bucket(name) for name in BUCKETS]
        self._numbers = count()
        self._acknowledged: list[list[str]] = [[] for _ in BUCKETS]

    async def add(self, keys: int = 12) -> None:
        for _ in range(keys):
            for bucket, acknowledged in zip(self._buckets, self._acknowledged, strict=True):
                key = f"k{next(self._numbers)}"
                await bucket.put(key, b"v")
                acknowledged.append(key)

    @asynccontextmanager
    async def continuing(self):
        async def write() -> None:
            while True:
                with suppress(DynamoError):
                    await self.add(1)
                await trio.sleep(0.2)

        async with background() as nursery:
            nursery.start_soon(write)
            yield

    async def check(self) -> None:
        for bucket, acknowledged in zip(self._buckets, self._acknowledged, strict=True):
            keys = acknowledged[:]  # The writer may add keys during the read.
            found = await bucket.get_many(keys)
            assert [key for key in keys if not found[key].values] == []


async def until(condition) -> None:
    with trio.fail_after(120):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.2)


async def lose(sim: Simulation, machines: str) -> None:
    sim.power_off(*machines)
    await until(lambda: all(len(node.view.up) == len(sim.nodes) for node in sim.nodes.values()))


def partitions_on(sim: Simulation, machine: str) -> list[frozenset[int]]:
    views = [sim.nodes[k].view for k in sim.numbers_on(machine) if k in sim.nodes]
    return [view.placement.partitions_of(view.me) for view in views]


async def settles_with(sim: Simulation, replicas: int) -> None:
    """Wait until nothing moves, and all nodes have this many primaries for each partition."""
    await until(lambda: {n.view.ring.replicas_in_force for n in sim.nodes.values()} == {replicas})
    admin = sim.store.admin
    with trio.fail_after(120):
        while (await admin.status()).waiting_for or (await admin.plan(sized=False)).moves:  # noqa: ASYNC110
            await trio.sleep(1)
    assert {node.view.ring.replicas_in_force for node in sim.nodes.values()} == {replicas}


def restart_at(sim: Simulation, numbers: list[int], level: int) -> None:
    for k in numbers:
        sim.crash(k)
        sim.host(k).level = level
        sim.restart(k)


@pytest.mark.parametrize("how", ["by machine", "by node", "after a restart"])
def test_the_last_machine_keeps_its_replicas_and_new_machines_restore_the_others(how):
    async def main(sim: Simulation) -> None:
        admin, writes = sim.store.admin, Writes(sim)
        await writes.add()
        held = partitions_on(sim, "a")
        await lose(sim, "bc")
        if how == "after a restart":
            restart_at(sim, sim.numbers_on("a"), LEVEL)
            await trio.sleep(5)  # A starting node accepts no removal sooner.
        for machine in "bc":
            if how == "by node":
                for k in sim.numbers_on(machine):
                    await admin.remove(f"n{k}", force=True)
                    await trio.sleep(6)  # The operator's pause, in which tokens are taken over.
            else:
                await admin.remove_machine(machine, force=True)
        await writes.add()
        await settles_with(sim, 1)
        assert partitions_on(sim, "a") == held
        await writes.check()
        async with writes.continuing():
            for replicas, machine in enumerate("de", start=2):
                sim.add_machine(machine, 2)
                await settles_with(sim, replicas)
        assert (await admin.status()).warnings == []
        await lose(sim, "a")
        await writes.check()

    cluster().run(main)


def test_the_last_machine_serves_restarts_grows_and_says_what_it_lacks():
    async def main(sim: Simulation) -> None:
        admin, writes = sim.store.admin, Writes(sim)
        await writes.add()
        await lose(sim, "bc")
        for machine in "bc":
            await admin.remove_machine(machine, force=True)

        async def write_both(tx) -> None:
            for key in "xy":
                tx.write(sim.store.bucket("strong/t"), key, b"v")

        async with sim.store.lock("job", ttl=30):
            await sim.store.transaction(write_both)
        restart_at(sim, sim.numbers_on("a"), LEVEL)
        async with writes.continuing():
            sim.add_machine("a", 1)
            await until(lambda: [bool(each) for each in partitions_on(sim, "a")] == [True] * 4)
            await settles_with(sim, 1)
        await writes.check()

        assert (await admin.status()).warnings == [
            "each key has only 1 of its 3 replicas, because machines have been removed:"
            " add 2 machines"
        ]
        findings = diagnose(await examine(sim.store.low_level.requests, 5))
        assert "add 2 machines so that every key can have 3 replicas" in str(findings)
        assert (await admin.ring()).replicas == 1
        assert "n1 has the only replica of some keys" in (await _check(sim.store, "n1", 1)).reasons
        with pytest.raises(WrongState, match="add machines first"):
            await admin.set_replicas(4)
        sim.crash(1)
        await lose(sim, "")
        with pytest.raises(WrongState, match="n1 may have the only copies"):
            await admin.remove("n1")

    cluster(processes=3).run(main)


@pytest.mark.parametrize("zones", [(), ("x", "y")])
def test_machines_that_leave_move_no_replica_of_the_others(zones):
    async def main(sim: Simulation) -> None:
        admin, writes = sim.store.admin, Writes(sim)
        await settles_with(sim, 3)
        held = partitions_on(sim, "a")
        async with writes.continuing():
            for replicas, machine in ((2, "b"), (1, "c")):
                await admin.leave_machine(machine, staged=True, force=True)
                plan = await admin.plan(sized=False)
                assert (plan.replicas, plan.copies) == (replicas, 0)
                await admin.commit(force=True)
                await until(lambda machine=machine: not any(partitions_on(sim, machine)))
                await until(lambda left=replicas: len(sim.nodes[1].view.nodes) == 2 * left)
                for k in sim.numbers_on(machine):
                    sim.host(k).retire()
                await settles_with(sim, replicas)
                assert partitions_on(sim, "a") == held
        await writes.check()

    cluster(zones=zones).run(main)


@pytest.mark.parametrize(("machines", "replicas"), [("ab", 2), ("ab", 3), ("abc", 3), ("abc", 5)])
def test_a_new_machine_restores_the_replicas_from_before_the_removal(machines, replicas):
    async def main(sim: Simulation) -> None:
        writes = Writes(sim)
        await writes.add()
        async with writes.continuing():
            await lose(sim, "b")
            await sim.store.admin.remove_machine("b", force=True)
            await settles_with(sim, len(machines) - 1)
            await writes.check()
            sim.add_machine("d", 2)
            await settles_with(sim, replicas)
        await writes.check()

    cluster(machines, replicas=replicas).run(main)


def test_concurrent_removals_through_different_nodes_add_no_replica():
    async def main(sim: Simulation) -> None:
        await lose(sim, "cd")
        sim.split(sim.numbers_on("a"), sim.numbers_on("b"))
        for k, machine in ((1, "c"), (3, "d")):
            administration = sim.nodes[k].client_service.administration
            await administration.answer(ChangeMachine(REMOVE, machine, force=True), math.inf)
        sim.heal()
        await settles_with(sim, 2)

    cluster("abcd").run(main)


def test_a_cluster_on_one_machine_keeps_three_replicas():
    async def main(sim: Simulation) -> None:
        sim.crash(4)
        await lose(sim, "")
        await sim.store.admin.remove("n4", force=True)
        await settles_with(sim, 3)
        assert not sim.nodes[1].view.regions.entries

    cluster("a", processes=4).run(main)


def test_only_the_region_that_has_lost_machines_has_fewer_replicas():
    async def main(sim: Simulation) -> None:
        writes = Writes(sim)
        await writes.add()
        sim.crash_machine(4)
        await lose(sim, "")
        await sim.store.admin.remove_machine("n4", force=True)

        def counts() -> set[tuple[int, ...]]:
            views = [node.view for node in sim.nodes.values()]
            rings = [[v.placement_in(e.id).ring for e in v.regions.present] for v in views]
            return {tuple(ring.replicas_in_force for ring in each) for each in rings}

        await until(lambda: counts() == {(1, 3)})
        assert (await sim.store.admin.status()).machines_left == {"eu": 1}
        await writes.add()
        await writes.check()

    Simulation(seed=1, regions={"eu": 6, "us": 3}, processes=3, partitions=16).run(main)


def test_an_older_member_keeps_the_earlier_placement_and_its_upgrade_changes_nothing():
    async def main(sim: Simulation) -> None:
        writes = Writes(sim)
        restart_at(sim, [2], OLDER)
        await sim.wait_converged()
        await writes.add()
        await lose(sim, "c")
        changed = await sim.store.admin.remove_machine("c", force=True)
        assert "because n2 did not run release 0.7" in changed.done[-1]
        await settles_with(sim, 3)
        digest = sim.nodes[1].view.placement.whole_digest
        restart_at(sim, [2], LEVEL)
        await sim.wait_converged()
        await settles_with(sim, 3)
        assert {node.view.placement.whole_digest for node in sim.nodes.values()} == {digest}
        await writes.check()

    cluster().run(main)


def test_after_a_removal_an_older_node_is_rejected():
    async def main(sim: Simulation) -> None:
        await lose(sim, "c")
        await sim.store.admin.remove_machine("c", force=True)
        await settles_with(sim, 2)
        older, newer = sim.add_machine("d", 2)
        sim.host(older).level = OLDER
        await until(lambda: sim.nodes[1].view.ring.replicas_in_force == 3)
        names = {node.name for node in (await sim.store.admin.status()).nodes}
        assert (f"n{older}" in names, f"n{newer}" in names) == (False, True)

    cluster().run(main)


@pytest.mark.parametrize("lost", ["c", "bc"])
def test_a_numeric_quorum_means_all_machines_that_are_left(lost):
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("b", r=3, w=3)
        await lose(sim, lost)
        for machine in lost:
            await sim.store.admin.remove_machine(machine, force=True)
        await settles_with(sim, 3 - len(lost))
        await sim.store.admin.set_bucket("b", r=3, w=3)  # As at each start of a program.
        bucket = sim.store.bucket("b")
        assert len((await bucket.put("k", b"v", pw=3)).acked) == 3 - len(lost)
        assert (await bucket.get("k")).values == (await bucket.get_many(["k"]))["k"].values
        assert await bucket.counter("n").add(1) == 1
        assert await bucket.count() == 2

    cluster().run(main)


def test_one_of_two_remaining_machines_serves_quorums_of_one():
    async def main(sim: Simulation) -> None:
        await lose(sim, "c")
        await sim.store.admin.remove_machine("c", force=True)
        await settles_with(sim, 2)
        await lose(sim, "b")
        await sim.store.bucket("b").put("k", b"v", w=1)
        assert (await sim.store.bucket("b").get("k", r=1)).one() == b"v"

    cluster().run(main)
