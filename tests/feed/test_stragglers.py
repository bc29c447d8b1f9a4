"""A round waits long for a slow node only if one of its partitions has no majority without it."""

from __future__ import annotations

from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
import trio

from dynamo_py.client.changes.reader import FeedReader, ReaderLimits
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.feed.rounds import ROUND_SHARE, STRAGGLER_S, Rounds
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.change_log import GetLogTime, ListChanges

LEFT_S = 4.0


def test_a_silent_node_makes_a_round_wait_only_for_nodes_that_share_a_partition_with_it():
    async def main(sim):
        view = sim.nodes[1].view
        bitmaps, waits_s = view.placement.bitmaps, {}

        def ask(view, node, message, *, wait_s, on_reply):
            if node != slow:
                on_reply(Done())

        for slow in sorted(bitmaps.keys() - {view.me}):
            rounds, started_s = Rounds(SimpleNamespace(ask=ask), view, lambda: LEFT_S), sim.now
            rounds.silent.add(view.me)
            await rounds.ask(dict.fromkeys(bitmaps, Done()), Done)
            assert rounds.silent == {view.me, slow}
            waits_s[bool(bitmaps[slow] & bitmaps[view.me])] = sim.now - started_s
        assert waits_s == pytest.approx({False: STRAGGLER_S, True: LEFT_S * ROUND_SHARE}, abs=0.01)

    Simulation(1, 8, partitions=8, is_formed=True).run(main)


@pytest.mark.slow
def test_a_slow_node_beside_a_dead_node_delays_only_their_common_partitions(monkeypatch):
    async def main(sim):
        view, bucket, real_ask = sim.nodes[1].view, sim.store.bucket("b"), Peers.ask
        keys = (f"k{n}" for n in range(50))
        held = {key: view.route(view.partition_of(routing_key("b", key))).primaries for key in keys}
        dead, slow, _ = held["k0"]
        other = next(key for key in held if dead not in held[key])
        sim.crash(next(k for k, node in sim.nodes.items() if node.view.me == dead))
        await sim.wait_converged()
        timers, delay_s = next(iter(sim.nodes.values())).timers, None

        def ask(peers, view, node, message, **options):
            if node != slow or not isinstance(message, GetLogTime | ListChanges):
                real_ask(peers, view, node, message, **options)
            elif delay_s:
                timers.set(delay_s, lambda: real_ask(peers, view, node, message, **options))

        await bucket.overwrite(other, b"0")
        changes = aiter(bucket.changes())
        await anext(changes)
        monkeypatch.setattr(Peers, "ask", ask)
        await bucket.overwrite("k0", b"v")
        for value in (b"1", b"2", b"3"):
            await bucket.overwrite(other, value)
            with trio.fail_after(2):
                assert (await anext(changes)).key == other
        delay_s = 1.0
        with trio.fail_after(20):
            assert (await anext(changes)).key == "k0"

    Simulation(1, 8, partitions=8, is_formed=True).run(main)


def delay_requests(sim, monkeypatch, delay_s):
    """Delay each request between nodes by ``delay_s(node, message)``."""
    real_ask, timers = Peers.ask, next(iter(sim.nodes.values())).timers

    def ask(peers, view, node, message, **options):
        send = partial(real_ask, peers, view, node, message, **options)
        if seconds := delay_s(node, message):
            timers.set(seconds, send)
        else:
            send()

    monkeypatch.setattr(Peers, "ask", ask)


async def crash_beside(sim):
    """Crash a node, and return two nodes that each share a different partition with it."""
    view = sim.nodes[1].view
    dead, bitmaps = view.route(0).primaries[-1], view.placement.bitmaps
    sim.crash(next(k for k, node in sim.nodes.items() if node.view.me == dead))
    await sim.wait_converged()
    return [node for node in bitmaps if (bitmaps[node] & bitmaps[dead]).bit_count() == 1]


async def keys_until_caught_up(sim, cursor, timeout_s):
    requests, limits = sim.store.low_level.requests, ReaderLimits(page_keys=1)
    reader = FeedReader(
        requests, routing_key("b", "k"), cursor, follow=False, timeout_s=timeout_s, limits=limits
    )
    keys = set()
    while not reader.is_caught_up:
        await reader.fill()
        keys.update(change.key for change in iter(reader.take, None))
    return keys


@pytest.mark.slow
def test_one_late_reply_beside_a_dead_node_does_not_fail_a_long_sweep(monkeypatch):
    async def main(sim):
        for n in range(30):
            await sim.store.bucket("b").put(f"k{n}", b"v")
        late_s = dict.fromkeys(await crash_beside(sim), 0.5)

        def delay_s(node, message):
            return late_s.pop(node, 0.2) if isinstance(message, ListChanges) else 0

        delay_requests(sim, monkeypatch, delay_s)
        assert len(await keys_until_caught_up(sim, None, timeout_s=4)) == 30

    Simulation(1, 8, partitions=8, is_formed=True).run(main)


@pytest.mark.slow
def test_two_slow_nodes_beside_a_dead_node_do_not_take_turns_in_being_deferred(monkeypatch):
    async def main(sim):
        await sim.store.bucket("b").put("k", b"v")
        (change,) = [each async for each in sim.store.bucket("b").changes(None, "k", follow=False)]
        first, second = await crash_beside(sim)
        delays_s = {
            (first, GetLogTime): repeat(0.4),
            (second, ListChanges): chain([0], repeat(0.4)),
        }
        delay_requests(sim, monkeypatch, lambda n, m: next(delays_s.get((n, type(m)), repeat(0))))
        with trio.fail_after(20):
            assert not await keys_until_caught_up(sim, change.cursor, timeout_s=10)

    Simulation(1, 8, partitions=8, is_formed=True).run(main)
