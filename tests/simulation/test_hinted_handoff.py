"""Hinted handoff in whole clusters: hints are kept while a node is down, and delivered to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import trio

from dynamo_py.background.repair.anti_entropy.scheduler import ExchangeScheduler
from dynamo_py.client.bucket import Store
from dynamo_py.errors import QuorumNotMet, StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.client.cluster import HintFigures
from dynamo_py.wire.peer.membership import TableEntry

pytestmark = pytest.mark.slow

BUCKET = "bucket"
AWAY = 4
KEYS = [f"key{number}" for number in range(40)]
DELIVERED_S = 20.0


@pytest.fixture(autouse=True)
def _no_anti_entropy(monkeypatch) -> None:
    """Copies are repaired by hints alone."""

    async def run(self) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(ExchangeScheduler, "run", run)


def hints_of(sim: Simulation) -> int:
    """Hints on the disks of all nodes that run."""
    return sum(node.committer.stats().hints for node in sim.nodes.values())


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(DELIVERED_S):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


async def wait_delivered(sim: Simulation) -> None:
    await wait_until(lambda: not hints_of(sim))


def away_id(sim: Simulation) -> bytes:
    view = sim.nodes[1].view
    return next(node for node in view.nodes if view.name_of(node) == f"n{AWAY}")


def hold_delivery(sim: Simulation) -> None:
    """Let no node deliver its hints to `AWAY` before `release_delivery`."""
    for node in sim.nodes.values():
        node.background.hint_delivery._running.add(away_id(sim))


def release_delivery(sim: Simulation) -> None:
    for node in sim.nodes.values():
        node.background.hint_delivery._running.discard(away_id(sim))
        node.background.hint_delivery.notify()


async def crash_and_put(sim: Simulation, keys=KEYS) -> list[str]:
    """Crash node `AWAY`, and put each key; return those for which a hint is kept."""
    sim.crash(AWAY)
    await sim.wait_converged()
    stored = {key: await sim.store.bucket(BUCKET).put(key, key.encode(), w="all") for key in keys}
    hinted = [key for key, one in stored.items() if one.hinted]
    assert {hint.target for one in stored.values() for hint in one.hinted} == {f"n{AWAY}"}
    assert len(hinted) > 10
    return hinted


async def held(store: Store, keys: list[str], node: int) -> list[str]:
    """Those of the keys that ``node`` has in its own copy."""
    bucket = store.bucket(BUCKET)
    found = {key: await bucket.get(key, node=f"n{node}") for key in keys}
    return [key for key in keys if found[key].values == (key.encode(),)]


def test_a_node_that_was_down_gets_what_it_missed_while_clients_go_on():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        assert hints_of(sim) == len(hinted)
        found = await sim.store.admin.hints()
        assert sum(kept.hints for kept in found.kept) == len(hinted)
        assert {kept.target for kept in found.kept} == set(found.silent) == {f"n{AWAY}"}
        assert all(kept.bytes and kept.eta_s == -1 for kept in found.kept)
        sim.restart(AWAY)
        puts = 0
        while hints_of(sim):
            await sim.store.bucket(BUCKET).put(f"other{puts}", b"v")
            puts += 1
        assert puts > 10
        assert await held(sim.store, hinted, AWAY) == hinted
        await sim.wait_converged()
        assert await sim.store.admin.hints() == HintFigures([], 0, [], [])

    Simulation(nodes=4).run(main)


def test_reads_are_degraded_while_one_of_their_voters_misses_hints():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        hold_delivery(sim)
        sim.restart(AWAY)
        await sim.wait_converged()
        bucket = sim.store.bucket(BUCKET)
        assert (await bucket.get(hinted[0], r="all")).degraded
        release_delivery(sim)
        await wait_delivered(sim)
        await wait_until(lambda: not any(node.view.hinted for node in sim.nodes.values()))
        assert not (await bucket.get(hinted[0], r="all")).degraded

    Simulation(nodes=4).run(main)


def test_a_holder_that_was_restarted_delivers_its_hints():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        for k in (1, 2, 3):
            sim.crash(k)
            sim.restart(k)
            await sim.wait_converged()
        assert hints_of(sim) == len(hinted)
        sim.restart(AWAY)
        await wait_delivered(sim)
        assert await held(sim.store, hinted, AWAY) == hinted

    Simulation(nodes=4).run(main)


def test_a_target_whose_commit_fails_gets_the_hints_again():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        hold_delivery(sim)
        sim.restart(AWAY)
        await sim.wait_converged()
        engine: Any = sim.nodes[AWAY].committer.engine
        failures = []
        apply = engine.apply

        def fail_once(batch) -> None:
            if any(change.space is Space.RECORDS for change in batch) and not failures:
                failures.append(batch)
                raise StorageError("the disk failed once")
            apply(batch)

        engine.apply = fail_once
        release_delivery(sim)
        await wait_delivered(sim)
        assert failures
        assert await held(sim.store, hinted, AWAY) == hinted

    Simulation(nodes=4).run(main)


def test_hints_for_a_node_without_tokens_go_to_the_current_primaries():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        state = sim.nodes[1].membership.state
        others = [node.view.me for node in sim.nodes.values()]
        await state.decide(
            [
                TableEntry(token, 1, 1, others[token % len(others)])
                for token, owner in enumerate(state.table.owners)
                if owner not in others
            ]
        )
        await wait_until(lambda: len({n.view.table.digest for n in sim.nodes.values()}) == 1)
        await wait_delivered(sim)
        view = sim.nodes[1].view
        nodes = {node.view.me: node for node in sim.nodes.values()}
        for key in (f"{BUCKET}\0{key}".encode() for key in hinted):
            partition = view.partition_of(key)
            for primary in view.preference_list(partition).primaries:
                assert nodes[primary].replica.get(partition, key) is not None, key

    Simulation(nodes=5).run(main)


def test_a_put_fails_once_the_only_fallback_has_a_full_hint_store():
    async def main(sim: Simulation) -> None:
        hinted = await crash_and_put(sim)
        bucket = sim.store.bucket(BUCKET)
        value = bytes(200_000)
        outcomes = []
        for key in hinted:
            try:
                await bucket.put(key, value, w=3, timeout=0.3)
                outcomes.append("kept")
            except QuorumNotMet:
                outcomes.append("refused")
                stored = await bucket.put(key, value, w=2)
                assert (stored.primaries, stored.hinted) == (2, ())
        assert outcomes.count("kept") >= 5, "as many fit into one holder"
        assert outcomes.count("refused") >= 3
        nodes = sim.nodes.values()
        assert sum(node.replica.hints.refused for node in nodes) >= outcomes.count("refused")
        assert all(node.replica.hints.size_bytes <= 1024**2 for node in nodes)

    Simulation(nodes=4, hint_bytes=1024**2).run(main)
