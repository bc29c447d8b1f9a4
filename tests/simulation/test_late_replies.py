"""A node that answers late, but is up, is not treated as if it had failed."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import trio

from dynamo_py.errors import DeadlineExceeded
from dynamo_py.net.links.links import Links
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.testing import Simulation
from dynamo_py.testing.spikes.measurement import slowed
from dynamo_py.wire.peer.membership import GetNodeFacts, Table

pytestmark = pytest.mark.slow


def requests_of_a_join(monkeypatch, late_s):
    """Count the requests of a join in which all replies are late, except those of gossip."""
    counts, ask = Counter(), Peers.ask

    async def main(sim):
        def asking_late(peers, view, node, message, *, wait_s, on_reply):
            send = partial(ask, peers, view, node, message, wait_s=wait_s, on_reply=on_reply)
            if node == view.me:
                return send()
            counts[type(message).__name__] += 1
            # The operator's command has short timeouts, but does not repeat its requests.
            counts["timed out"] += wait_s <= late_s and type(message) not in (GetNodeFacts, Table)
            time_out = partial(on_reply, DeadlineExceeded("no reply"))
            timers = next(each.timers for each in sim.nodes.values() if each.view.me == view.me)
            return timers.set(min(wait_s, late_s), send if wait_s > late_s else time_out)

        added = [sim.add(is_staged=True) for _ in range(3)]
        await trio.sleep(3)
        for number in added:
            await sim.store.admin.join(f"n{number}", staged=True)
        with monkeypatch.context() as patch:
            patch.setattr(Peers, "ask", asking_late)
            await sim.store.admin.commit(timeout=60)
            await sim.wait_converged(timeout_s=200)

    Simulation(nodes=3, partitions=16).run(main)
    return counts


def test_late_replies_add_few_requests_to_a_join(monkeypatch):
    prompt, late = (requests_of_a_join(monkeypatch, late_s) for late_s in (0.01, 2.2))
    assert not late["timed out"]
    assert late["ShareDisplaced"] <= 1.1 * prompt["ShareDisplaced"]  # The order of moves varies.
    assert late["GetHistories"] < late["ShareDisplaced"]


def test_repeated_stalls_of_a_node_cost_a_client_only_one_test_of_its_link(monkeypatch):
    dials, connect = [], Links._connect

    async def counting(links, address, endpoint):
        dials.append(address)
        return await connect(links, address, endpoint)

    async def main(sim):
        monkeypatch.setattr(Links, "_connect", counting)
        for _ in range(4):
            sim.pause(1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(sim.store.bucket("b").get, "k", timeout=30))
                await trio.sleep(2)
                sim.resume(1)
            await trio.sleep(0.3)
        assert len(dials) == 1

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.long
def test_a_large_join_settles_on_slow_processors():
    async def main(sim):
        added = [sim.add(is_staged=True) for _ in range(13)]
        await trio.sleep(4)
        for number in added:
            await sim.store.admin.join(f"n{number}", staged=True)
        await trio.sleep(2)
        with slowed(sim.hosts, 120):
            await sim.store.admin.commit(timeout=60)
            await sim.wait_converged(timeout_s=90)

    Simulation(nodes=3, partitions=64).run(main)
