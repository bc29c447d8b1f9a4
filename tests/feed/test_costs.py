"""The work that a waiting reader causes, counted in requests between nodes."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dynamo_py.errors import NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.feed.sharing import EMPTY_S_MAX, PAUSE_S_MAX
from dynamo_py.runtime.lifetimes import background
from dynamo_py.wire.peer.change_log import GetLogTime, ListChanges, ReadStates, WatchLog
from simulated_feeds import simulated

NODES, REPLICAS = 12, 3
on_many_nodes = simulated(nodes=NODES, partitions=64, is_formed=True)


@pytest.fixture
def asked(monkeypatch):
    """The number of requests of each type, including those that a node sends to itself."""
    counts, ask = Counter(), Peers.ask

    def count(peers, view, node, message, **options):
        counts[type(message)] += 1
        ask(peers, view, node, message, **options)

    monkeypatch.setattr(Peers, "ask", count)
    return counts


@asynccontextmanager
async def following(bucket, stall_s=0):
    """Run a reader that has caught up, and yield the list of the keys that it receives."""
    seen = []

    async def read():
        async for change in bucket.changes("now"):
            seen.append(change.key)
            await trio.sleep(stall_s)

    async with background() as nursery:
        nursery.start_soon(read)
        await trio.sleep(1)
        yield seen


async def write(bucket, seen, count, pause_s):
    """Write keys one by one. Each must arrive because of a watch, long before a wait ends."""
    for number in range(count):
        await bucket.overwrite(f"k{number}", 1)
        await trio.sleep(pause_s)
        assert seen[-1:] == [f"k{number}"]


@pytest.mark.slow
@on_many_nodes
async def test_a_change_renews_only_the_watches_of_its_replicas(sim, bucket, asked):
    async with following(bucket) as seen:
        asked.clear()
        await write(bucket, seen, 60, 0.1)  # This outlasts a watch.
    sweeps = asked[GetLogTime] // NODES
    assert sweeps <= 1.25 * 60  # A write may reach a replica after the first sweep.
    assert asked[ListChanges] == sweeps * NODES
    assert asked[ReadStates] <= sweeps * REPLICAS
    assert asked[WatchLog] <= sweeps * REPLICAS + 2 * NODES


@pytest.mark.slow
@on_many_nodes
async def test_an_idle_reader_causes_one_sweep_for_each_request(sim, bucket, asked):
    async with following(bucket) as seen:
        await write(bucket, seen, 10, 0.3)  # The nodes now have watches of different ages.
        await trio.sleep(5)
        asked.clear()
        await trio.sleep(20)  # A request waits for 4 s.
    assert 0 < asked[ListChanges] <= 5 * NODES
    assert asked[WatchLog] <= 5 * NODES


@simulated(nodes=1)
async def test_the_end_of_a_watch_causes_no_sweep_between_rare_changes(sim, bucket, asked):
    async with following(bucket) as seen:
        asked.clear()
        await write(bucket, seen, 8, 3)
    assert asked[ListChanges] == 8


@simulated(nodes=1)
async def test_a_slow_reader_causes_no_sweep_when_it_returns(sim, bucket, asked):
    stall_s = 2 * PAUSE_S_MAX
    assert stall_s < EMPTY_S_MAX
    async with following(bucket, stall_s) as seen:
        asked.clear()
        await write(bucket, seen, 3, 2 * stall_s)
    assert asked[ListChanges] == 3


@simulated(nodes=5, is_formed=True)
async def test_a_change_while_the_reader_is_away_wakes_it_when_it_returns(sim, bucket):
    async with following(bucket, stall_s=0.5) as seen:
        for key in "abcd":
            await bucket.overwrite(key, 1)
            await trio.sleep(0.2)
            await bucket.overwrite(2 * key, 1)
            await trio.sleep(1)
            assert seen[-2:] == [key, 2 * key]


@simulated(nodes=3, replicas=1, is_formed=True)
async def test_a_node_whose_watch_has_failed_is_asked_again(sim, bucket):
    async with following(bucket) as seen:
        await write(bucket, seen, 3, 0.1)
        waiting = {k: node.metrics()["change_readers_waiting"] for k, node in sim.nodes.items()}
        other = min(waiting, key=waiting.get)
        sim.crash(other)
        sim.restart(other)
        await sim.wait_converged()
        await trio.sleep(10)
        await write(bucket, seen, 12, 0.3)


@simulated(nodes=3, replicas=1, is_formed=True)
async def test_a_returning_reader_renews_a_watch_that_has_failed_in_its_absence(
    sim, bucket, monkeypatch
):
    ask, held = Peers.ask, []

    def hold(peers, view, node, message, **options):
        if isinstance(message, WatchLog):
            held.append(options["on_reply"])
        else:
            ask(peers, view, node, message, **options)

    feed = bucket.changes("now")
    await feed.start()
    with monkeypatch.context() as patch:
        patch.setattr(Peers, "ask", hold)
        for _ in range(3):
            assert await feed.poll(0.3) is None
    assert held
    for on_reply in held:
        on_reply(NodeUnavailable("the link was closed"))
    await trio.sleep(2 * PAUSE_S_MAX)
    async with background() as nursery:
        nursery.start_soon(bucket.overwrite, "k", 1)
        with trio.fail_after(1):
            assert (await feed.poll(2)).key == "k"


@pytest.mark.slow
@simulated(nodes=3, partitions=8, is_formed=True)
async def test_short_polls_never_renew_a_watch_that_has_ended(sim, bucket, monkeypatch):
    """A negative wait is an invalid message, for which a node closes the link."""
    waits_ms, ask = [], Peers.ask

    def record(peers, view, node, message, **options):
        if isinstance(message, WatchLog):
            waits_ms.append(message.wait_ms)
        ask(peers, view, node, message, **options)

    monkeypatch.setattr(Peers, "ask", record)
    random = Random(1)

    async def read():
        changes = bucket.changes("now")
        while True:
            await changes.poll(0.02)
            await trio.sleep(random.random() * 0.05)

    async with background() as nursery:
        nursery.start_soon(read)
        for number in range(600):
            await trio.sleep(random.random() * 0.3)
            await bucket.overwrite(f"k{number % 99}", 1)
    assert min(waits_ms) >= 0
