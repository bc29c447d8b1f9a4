"""A round waits long for a slow node only if one of its partitions has no majority without it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.feed.rounds import ROUND_SHARE, STRAGGLER_S, Rounds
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
