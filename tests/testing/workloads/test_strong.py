"""The workloads of strong buckets find nothing where a node is right, and a lie where it lies.

What their checkers refuse is in `tests/testing/checkers`.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.errors import DeadlineExceeded
from dynamo_py.testing.checkers import WITHIN_BOUNDS
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads.locks import Locks
from dynamo_py.testing.workloads.strong import StrongCounters, StrongRegisters
from dynamo_py.testing.workloads.workload import Client
from dynamo_py.wire.client import values as wire


@pytest.mark.slow
@pytest.mark.parametrize("kind", [StrongRegisters, StrongCounters])
async def test_clients_at_once_see_one_order(world, kind) -> None:
    workload = kind()
    await world.run_at_once(workload, rounds=25)
    assert workload.violations(WITHIN_BOUNDS, is_lossless=True) == []
    assert workload.statistics.acknowledged > 50


@pytest.mark.slow
async def test_registers_are_changed_in_every_way(world) -> None:
    workload = StrongRegisters()
    await world.run_at_once(workload, rounds=40)
    kinds = Counter(
        (write.outcome, write.is_delete, write.is_forced, write.found is not None)
        for write in workload.history.writes
    )
    for is_delete in (True, False):
        assert kinds[Outcome.ACKNOWLEDGED, is_delete, True, False] >= 3, "whatever was there"
        assert kinds[Outcome.ACKNOWLEDGED, is_delete, False, False] >= 3, "with a context"
        assert kinds[Outcome.NOT_APPLIED, is_delete, False, True] >= 3, "refused"


@pytest.mark.slow
async def test_a_condition_that_is_ignored_is_found(world) -> None:
    def overwriting(message: wire.Message) -> wire.Message:
        if isinstance(message, wire.Put):
            return replace(message, context=b"", if_unchanged=False, replaces_all=True)
        return message

    world.spoiled.sent = overwriting
    workload = StrongRegisters()
    await world.run_at_once(workload, rounds=25)
    assert workload.violations(WITHIN_BOUNDS, is_lossless=True)


async def test_only_the_last_attempt_of_an_update_may_have_happened(world) -> None:
    calls = 0

    def lose_the_last(message: wire.Message) -> None:
        nonlocal calls
        if isinstance(message, wire.Put) and message.if_unchanged:
            calls += 1
            if calls > 1:
                raise DeadlineExceeded("late")

    workload = StrongRegisters(keys_count=1)
    (client,) = world.clients(1)
    world.spoiled.spoil = lose_the_last
    await workload._update(client, "register-0")
    await workload._update(client, "register-0")
    assert [write.outcome for write in workload.history.writes] == [
        Outcome.ACKNOWLEDGED,
        Outcome.UNKNOWN,
    ]


async def test_a_number_that_is_given_twice_is_found(world) -> None:
    workload = StrongCounters(keys_count=1)

    def same(message: wire.Message) -> wire.Message | None:
        is_put = isinstance(message, wire.Put)
        return wire.Stored(b"", ["data"], [], False, 1, 1, amount=1) if is_put else None

    world.spoiled.spoil = same
    await world.run_at_once(workload, rounds=5)
    assert workload.violations(WITHIN_BOUNDS, is_lossless=True)


@pytest.mark.slow
def test_a_lock_has_one_holder_at_a_time() -> None:
    workload = Locks()

    async def use(sim: Simulation, name: str) -> None:
        async with sim.client(name) as store:
            client = Client(name, store, random.Random(name), trio.current_time)
            for _ in range(8):
                await workload.step(client)

    async def main(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(use, sim, f"c{number}")

    Simulation(nodes=3).run(main)
    assert workload.violations(WITHIN_BOUNDS, is_lossless=True) == []
    assert workload.statistics.acknowledged > 10
