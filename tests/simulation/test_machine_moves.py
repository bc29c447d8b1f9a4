"""The records that transfers copy when a machine joins or leaves, and the claim in an upgrade."""

from __future__ import annotations

import pytest
import trio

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
