"""Requests succeed while nodes are down, and copies that lack records do not vote meanwhile."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from dynamo_py.errors import QuorumNotMet
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.keys import routing_key

pytestmark = pytest.mark.slow

BUCKET, KEY = "bucket", "k"
ROUTING = routing_key(BUCKET, KEY)


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


def numbers_by_role(sim: Simulation) -> tuple[list[int], list[int]]:
    """The numbers of the primaries of `KEY`, and those of all other nodes."""
    view = sim.nodes[1].view
    primaries = view.preference_list(view.partition_of(ROUTING)).primaries
    numbers = {node.view.me: k for k, node in sim.nodes.items()}
    return [numbers[node] for node in primaries], sorted(
        k for node, k in numbers.items() if node not in primaries
    )


def test_a_node_that_is_no_primary_forwards_requests_and_stores_nothing():
    async def main(sim: Simulation) -> None:
        primaries, (outsider, _) = numbers_by_role(sim)
        names = {f"n{k}" for k in primaries}
        put = Put(ROUTING, b"v", b"", bytes(16), 0, Quorum(), 0)
        stored = await sim.nodes[outsider].requests.ask(put, timeout_s=5)
        assert isinstance(stored, Stored)
        assert set(stored.acked) <= names
        assert not stored.hinted
        assert sim.nodes[outsider].copies.is_empty()
        fetched = await sim.nodes[outsider].requests.ask(Get(ROUTING, Quorum(), 0), timeout_s=5)
        assert isinstance(fetched, Fetched)
        assert set(fetched.replied) <= names
        assert not fetched.degraded

    Simulation(seed=1, nodes=5).run(main)


def test_puts_go_to_fallbacks_while_some_or_all_primaries_are_down():
    async def main(sim: Simulation) -> None:
        (left, *down), fallbacks = numbers_by_role(sim)
        names = {f"n{k}" for k in fallbacks}
        bucket = sim.store.bucket(BUCKET)
        for k in down:
            sim.crash(k)
        done = await bucket.put(KEY, b"one", w=3)
        assert set(done.acked) == {f"n{left}", *names}
        assert {hint.holder for hint in done.hinted} == names
        assert {hint.target for hint in done.hinted} <= {f"n{k}" for k in down}
        assert (done.degraded, done.primaries) == (True, 1)
        found = await bucket.get(KEY)
        assert (found.values, found.degraded) == ((b"one",), True)
        sim.crash(left)
        done = await bucket.put(KEY, b"two", context=found)
        assert (set(done.acked), done.primaries) == (names, 0)
        assert (await bucket.get(KEY)).values == (b"two",)

    Simulation(seed=1, nodes=5).run(main)


def test_a_quorum_for_which_too_few_nodes_are_up_fails_once_that_is_known():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket(BUCKET)
        await bucket.put(KEY, b"v", w="all")
        sim.crash(3)
        requests = [
            lambda: bucket.put(KEY, b"v", w="all", timeout=60),
            lambda: bucket.put(KEY, b"v", pw="all", timeout=60),
            lambda: bucket.get(KEY, r="all", timeout=60),
        ]
        for request in requests:
            with (
                trio.fail_after(5),
                pytest.raises(QuorumNotMet, match="since n3 is down") as caught,
            ):
                await request()
            assert caught.value.down == ("n3",)
        sim.restart(3)
        await sim.wait_converged()
        await bucket.put(KEY, b"v", w="all")

    Simulation(seed=1, nodes=3).run(main)


def test_a_copy_that_lost_a_record_votes_again_once_all_sources_have_answered():
    async def main(sim: Simulation) -> None:
        bucket, loser = sim.store.bucket(BUCKET), sim.nodes[2]
        partition = loser.view.partition_of(ROUTING)
        await bucket.put(KEY, b"v", w="all")
        down = sim.nodes[3].view.me
        sim.crash(3)
        lost = RowChange(Space.RECORDS, partition, ROUTING, None)
        loser.committer.submit((lost,), lambda error: None)
        loser.background.bootstrap.on_damage(partition)
        await wait_until(lambda: loser.in_sync_replicas.sources(partition) == (down,))
        assert not loser.in_sync_replicas.is_voting(partition)
        assert (await bucket.get(KEY)).degraded
        sim.restart(3)
        await wait_until(lambda: loser.in_sync_replicas.is_voting(partition))
        assert (await bucket.get(KEY, node="n2")).values == (b"v",)

    Simulation(seed=1, nodes=3).run(main)
