"""Losing the home or a majority can leave a transaction half applied, but leaves no key held."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.cluster.changes.loss import HALF_APPLIED_WARNING
from dynamo_py.requests.strong.transactions import steps
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key

BUCKET = "strong/b"


@pytest.fixture
def logged(monkeypatch) -> list[str]:
    """The keys that the nodes log as half applied."""
    keys = []

    class Log:
        def error(self, event, *, key, anchor):
            keys.append(key)

    monkeypatch.setattr(steps, "log", Log())
    return keys


async def write(store, keys, value: bytes) -> None:
    async def write_all(tx):
        for key in keys:
            tx.write(store.bucket(BUCKET), key, value)

    await store.transaction(write_all)


async def commit_until(sim: Simulation, keys, kind: str, lose) -> None:
    """Stop a commit before its steps of this kind, and call ``lose`` while nothing is swept."""
    run, reached, is_lost = steps.StepRunner.run, trio.Event(), trio.Event()

    async def stalling(self, step, deadline):
        if step.kind == kind or reached.is_set():
            reached.set()
            await is_lost.wait()
        await run(self, step, deadline)

    await write(sim.store, keys, b"old")
    await trio.sleep(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps.StepRunner, "run", stalling)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, sim.store, keys, b"new")
            await reached.wait()
            nursery.cancel_scope.cancel()
        await trio.sleep(2)
        lose()
    is_lost.set()


async def values_when_free(sim: Simulation, store, keys) -> list[bytes | None]:
    with trio.fail_after(60):
        while any(node.proposals.unfinished.by_key for node in sim.nodes.values()):  # noqa: ASYNC110
            await trio.sleep(0.5)
    values = [(await store.bucket(BUCKET).get(key, timeout=30)).one() for key in keys]
    await write(store, keys, b"later")
    return values


@pytest.mark.parametrize(("kind", "value"), [("decide", b"old"), ("apply", b"new")])
def test_a_new_home_finishes_the_transactions_of_a_lost_home(kind, value, logged):
    async def main(sim):
        await commit_until(sim, "ab", kind, lambda: sim.crash(1))
        assert sim.nodes[2].proposals.unfinished.is_held(routing_key(BUCKET, "b"))
        async with sim.client("survivor", region="us") as store:
            assert HALF_APPLIED_WARNING in (await store.admin.remove_region("eu", force=True)).done
            assert await values_when_free(sim, store, "ab") == [value, value]
        assert not logged

    Simulation(regions={"eu": 1, "us": 1}, replicas=1, partitions=8).run(main)


@pytest.mark.parametrize(("lost", "values"), [(0, [None, b"old"]), (1, [b"new", None])])
def test_no_key_stays_held_if_all_replicas_of_another_key_are_removed(lost, values, logged):
    async def main(sim):
        def key_on(k: int) -> str:
            view = sim.nodes[k].view
            found = ((key, routing_key(BUCKET, key)) for key in (f"{k}-{n}" for n in range(99)))
            return next(key for key, at in found if view.is_primary(view.partition_of(at), view.me))

        keys = [key_on(2), key_on(3)]
        await commit_until(sim, keys, "apply", lambda: sim.crash(2 + lost))
        changed = await sim.store.admin.remove(f"n{2 + lost}", force=True)
        assert HALF_APPLIED_WARNING in changed.done
        assert await values_when_free(sim, sim.store, keys) == values
        assert set(logged) == ({f"{keys[1]!r} in {BUCKET!r}"} if lost else set())

    Simulation(nodes=3, replicas=1, partitions=8).run(main)


@pytest.mark.parametrize("lost", [(3,), (2, 3)])
def test_only_the_removal_of_a_majority_warns(lost, logged):
    async def main(sim):
        await commit_until(sim, "ab", "apply", lambda: [sim.crash(k) for k in lost])
        await sim.wait_converged()
        for k in lost:
            changed = await sim.store.admin.remove(f"n{k}", force=True)
            if k == lost[0]:
                assert (HALF_APPLIED_WARNING in changed.done) == (len(lost) == 2)
        assert await values_when_free(sim, sim.store, "ab") == [b"new", b"new"]
        assert not logged

    Simulation(nodes=3, partitions=8).run(main)
