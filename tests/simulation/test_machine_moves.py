"""The records that transfers copy when a machine joins or leaves, and the claim in an upgrade."""

from __future__ import annotations

from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from dyn_cli.cluster.transfers import pending_changes
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.ownership_transfer.target_ring import EXPECT_S, GATHER_S
from dynamo_py.cluster.changes.planning import ClaimRules
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_MACHINE_CLAIM

pytestmark = pytest.mark.slow

KEYS = 200


async def until(condition) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110  # No event signals it.
            await trio.sleep(0.5)


def test_a_machine_that_joins_or_leaves_copies_little_more_than_its_share(monkeypatch):
    stored, copied, apply = set(), [], SimulatedEngine.apply

    def counting(engine, batch):
        for row in batch:
            if row.space is Space.RECORDS and not row.value:
                stored.discard((engine, row.key))
            elif row.space is Space.RECORDS and (engine, row.key) not in stored:
                stored.add((engine, row.key))
                copied.append(row.key)
        apply(engine, batch)

    monkeypatch.setattr(SimulatedEngine, "apply", counting)

    async def shares_copied(sim: Simulation) -> float:
        await until(lambda: copied and sim.has_tokens_in_place() and len(stored) == 3 * KEYS)
        count = len(copied)
        copied.clear()
        return count / (3 * KEYS / 4)

    async def main(sim: Simulation) -> None:
        await sim.store.bucket("b").overwrite_many({str(key): b"v" for key in range(KEYS)})
        assert await shares_copied(sim) == 4
        sim.add_machine("d", 3)
        assert 0.8 <= await shares_copied(sim) <= 1.5
        for number in sim.numbers_on("b"):
            await sim.store.admin.leave(f"n{number}")
        assert 0.8 <= await shares_copied(sim) <= 1.5

    Simulation(machines=dict.fromkeys("abc", 3), partitions=64, is_formed=True).run(main)


@pytest.fixture
def calls(monkeypatch) -> Counter[str]:
    """The numbers of changes of the ring, and of requests to copy a partition."""
    counts = Counter[str]()

    def count(owner, name):
        method = getattr(owner, name)

        def counted(*arguments, **options):
            counts[name] += 1
            return method(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    count(TransferSender, "_store")
    count(TransferReceiver, "copy_partition")
    return counts


async def until_placed(sim: Simulation, owners: int) -> None:
    await until(lambda: len(sim.nodes[1].view.ring.nodes) == owners and sim.has_tokens_in_place())


@pytest.mark.parametrize(("pause_s", "changes_max"), [(0, 1), (5, 1 + 3 + 6)])
def test_empty_machines_form_a_cluster_without_transfers(calls, pause_s, changes_max):
    async def main(sim: Simulation) -> None:
        calls.clear()
        for machine, processes in ("a", 2), ("b", 3), ("c", 3):
            sim.add_machine(machine, processes)
            await trio.sleep(0.5 + pause_s)
        await until_placed(sim, 9)
        assert not calls["copy_partition"]
        assert 0 < calls["_store"] <= changes_max

    Simulation(machines={"a": 1}, partitions=128).run(main)


@pytest.mark.parametrize("processes", [3, 4])
def test_tokens_wait_a_limited_time_for_all_processes_of_a_machine(calls, monkeypatch, processes):
    async def main(sim: Simulation) -> None:
        config_of = sim._next_config
        monkeypatch.setattr(
            sim, "_next_config", lambda *given: replace(config_of(*given), processes=processes)
        )
        for _ in range(3):
            await trio.sleep(2 * GATHER_S)
            sim.add_machine("b", 1)
        joined_s = trio.current_time()
        await until_placed(sim, 4)
        assert calls["_store"] == 1
        assert (trio.current_time() - joined_s >= EXPECT_S) == (processes > 3)

    Simulation(machines={"a": 1}, partitions=16).run(main)


def test_waiting_for_transfers_covers_the_time_before_the_claim():
    async def main(sim: Simulation) -> None:
        # The plan now describes the staged change, and says nothing about the committed join.
        await sim.store.admin.leave("n2", staged=True, force=True)
        sim.add_machine("c", 1)
        await until(lambda: len(sim.nodes[1].view.up) == 3)
        assert len(sim.nodes[1].view.ring.nodes) == 2
        pending = await pending_changes(sim.store, await sim.store.admin.status())
        assert pending == ["the nodes have yet to decide which tokens move"]
        await until_placed(sim, 3)
        assert not (await sim.store.admin.transfers()).planning

    Simulation(machines={"a": 1, "b": 1}, partitions=16).run(main)


def test_the_third_machine_joins_and_leaves_in_few_changes_of_the_ring(calls):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        await bucket.overwrite_many({str(key): b"v" for key in range(KEYS)})
        calls.clear()
        added = sim.add_machine("c", 3)
        await until_placed(sim, 9)
        assert calls["_store"] <= 2 * 6
        assert 64 <= calls["copy_partition"] <= 3.5 * 64
        for number in added:
            await sim.store.admin.leave(f"n{number}", force=True)
        calls.clear()
        await until_placed(sim, 6)
        assert calls["_store"] <= 9
        assert await bucket.count() == KEYS

    Simulation(machines={"a": 3, "b": 3}, partitions=64).run(main)


def test_the_rule_follows_the_last_reported_release_of_a_member_that_is_down():
    async def main(sim: Simulation) -> None:
        def rules() -> set[bool]:
            views = (node.membership.view for node in sim.nodes.values())
            return {ClaimRules.of(view).balances_machines for view in views}

        for level in (LEVEL_WITH_MACHINE_CLAIM - 1, LEVEL):
            sim.crash(4)
            sim.host(4).level = level
            sim.restart(4)
            await sim.wait_converged()
            await trio.sleep(5)  # The nodes store the levels.
            sim.power_off("a", "b", "c")
            sim.power_on("a")
            await until(lambda: len(sim.nodes) == 2)
            assert rules() == {level == LEVEL}
            sim.power_on("b", "c")
            await sim.wait_converged()

    Simulation(machines={"a": 2, "b": 1, "c": 1}, partitions=16).run(main)
