"""Histories of interrupted commits that random seeds rarely produce are strictly serializable."""

from __future__ import annotations

import math
from functools import partial

import trio

from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.requests.strong.transactions.sweeper import PATIENCE_S
from dynamo_py.testing import Simulation
from dynamo_py.testing.checkers.serializability import ListCall, check_serializable
from dynamo_py.testing.history import Outcome
from stalled_commits import half_applied, write_all

BUCKET = "strong/lists"
WRITTEN = {"anchor": [1], "other": [2]}


class ListHistory:
    """The calls of one reader, and of one transaction that writes `WRITTEN`."""

    def __init__(self, sim):
        self._sim, self.bucket = sim, sim.store.bucket(BUCKET, codec="json")
        appends = [(key, element) for key, (element,) in WRITTEN.items()]
        self._calls = [ListCall("writer", sim.now, math.inf, Outcome.UNKNOWN, appends=appends)]

    async def get(self, key):
        await trio.sleep(0.001)  # The checker treats calls that touch in time as concurrent.
        began_s = self._sim.now
        seen = (await self.bucket.get(key, timeout=10)).one([])
        call = ListCall("reader", began_s, self._sim.now, Outcome.ACKNOWLEDGED, [(key, seen)])
        self._calls.append(call)
        return seen

    async def check(self):
        final = {key: await self.get(key) for key in WRITTEN}
        assert check_serializable(self._calls, final) == []
        assert final == WRITTEN


def test_gets_between_the_decision_and_the_release_see_the_whole_commit():
    async def main(sim):
        history = ListHistory(sim)
        async with trio.open_nursery() as nursery, half_applied(sim.store, history.bucket, WRITTEN):
            assert await history.get("anchor")
            nursery.start_soon(history.get, "other")
            await trio.sleep(0.1)
        await history.check()

    Simulation(nodes=3, partitions=4).run(main)


def test_a_committed_intent_is_applied_if_it_is_swept_before_its_mark(monkeypatch):
    run, committers, decided = StepRunner.run, [], trio.Event()

    async def deciding_late(runner, step, deadline):
        if step.kind != "decide":
            return await run(runner, step, deadline)
        # Otherwise, the mark is as old as the intent, and its sweep usually applies the intent.
        await trio.sleep(0.8 * PATIENCE_S)
        await run(runner, step, deadline)
        committers.append(runner._coordinator)
        decided.set()
        return await trio.sleep_forever()

    async def main(sim):
        history = ListHistory(sim)
        async with sim.client("writer") as store, trio.open_nursery() as nursery:
            nursery.start_soon(write_all, store, store.bucket(BUCKET, codec="json"), WRITTEN)
            await decided.wait()
            nursery.cancel_scope.cancel()
        sim.crash(next(k for k, node in sim.nodes.items() if node.coordinators.main in committers))
        await history.get("other")
        await history.check()

    monkeypatch.setattr(StepRunner, "run", deciding_late)
    Simulation(nodes=3, partitions=4).run(main)


def test_a_stale_reader_cannot_share_the_hold_of_a_current_reader(monkeypatch):
    run, has_read, is_held = StepRunner.run, trio.Event(), trio.Event()

    async def stalling(runner, step, deadline):
        if step.kind == "decide" and step.key.endswith(b"current"):
            is_held.set()
            await trio.sleep(PATIENCE_S / 2)
        await run(runner, step, deadline)

    async def main(sim):
        bucket = sim.store.bucket(BUCKET, codec="json")

        async def copy_to(key, transaction):
            transaction.write(bucket, key, await transaction.read(bucket, "shared", "old"))
            if key == "stale":
                has_read.set()
                await is_held.wait()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sim.store.transaction, partial(copy_to, "stale"))
            await has_read.wait()
            await write_all(sim.store, bucket, {"shared": "new"})
            await sim.store.transaction(partial(copy_to, "current"))
        assert (await bucket.get("stale")).one() == "new"

    monkeypatch.setattr(StepRunner, "run", stalling)
    Simulation(nodes=3, partitions=4).run(main)
