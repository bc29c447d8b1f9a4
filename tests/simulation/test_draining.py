"""A drained node can be stopped without anybody noticing, and serves again after its restart."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError, NodeUnavailable, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.members import Drained, HintsLeft

BUCKET = "bucket"


class Traffic:
    """A client that puts and gets until it is stopped; any error ends the test."""

    def __init__(self, store: Store) -> None:
        self._bucket = store.bucket(BUCKET)
        self.put: dict[str, bytes] = {}
        self.slowest_s = 0.0
        """The longest time that a put and a get took together."""

    async def run(self) -> None:
        while True:
            key, value = f"k{len(self.put)}", b"v%d" % len(self.put)
            began_s = trio.current_time()
            await self._bucket.put(key, value)
            self.put[key] = value
            assert (await self._bucket.get(key)).one() == value
            self.slowest_s = max(self.slowest_s, trio.current_time() - began_s)
            await trio.sleep(0.05)


@pytest.mark.slow
def test_no_request_fails_and_no_write_is_lost_while_a_node_is_drained_cut_off_and_restarted():
    async def main(sim: Simulation) -> None:
        traffic = Traffic(sim.store)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(traffic.run)
            await trio.sleep(2)
            assert await sim.store.admin.drain("n2") == Drained(False, 0, [])
            await trio.sleep(2)
            sim.pause(2)  # As at a power cut: nobody is told.
            await trio.sleep(5)
            assert traffic.slowest_s < 0.2, "nobody has waited for it"
            sim.crash(2)
            sim.restart(2)
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
        await sim.wait_converged()
        assert not sim.nodes[2].is_drained
        assert {node.state for node in (await sim.store.admin.status()).nodes} == {"up"}
        found = await sim.store.bucket(BUCKET).get_many(traffic.put, r=3)
        assert {key: each.one() for key, each in found.items()} == traffic.put

    Simulation(seed=1, nodes=3).run(main)


def test_a_drained_node_refuses_clients_by_a_retryable_error_and_is_asked_last():
    async def main(sim: Simulation) -> None:
        await sim.store.admin.drain("n2")
        status = await sim.store.admin.status()
        assert [node.state for node in status.nodes] == ["up", "drained", "up"]
        assert status.waiting_for == ["n2 is drained: it serves clients again once it is restarted"]
        assert sim.nodes[2].why_not_serving().startswith("node n2 is drained")
        await trio.sleep(2)
        view = sim.nodes[1].view
        assert view.drained == {sim.nodes[2].view.me}
        assert all(view.route(p).nearest_first[-1] in view.drained for p in range(32))
        assert (await sim.store.admin.drain("n2")).already
        refused = sim.nodes[2].requests
        assert not refused.shed, "clients know the ring, and ask the others"

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_hints_are_handed_over_and_those_for_a_node_that_is_down_are_named_and_stay():
    async def main(sim: Simulation) -> None:
        sim.crash(1)
        sim.crash(2)
        await sim.wait_converged()
        for number in range(60):
            await sim.store.bucket(BUCKET).put(f"k{number}", b"v", w=3)
        holder = max(sim.nodes, key=lambda k: sim.nodes[k].committer.stats().hints)
        sim.restart(1)
        with trio.fail_after(60):
            while len(sim.nodes[holder].view.up) < 5:  # noqa: ASYNC110
                await trio.sleep(0.01)
        done = await sim.store.admin.drain(f"n{holder}", force=True)
        ((target, hints, reason),) = done.left
        assert (target, reason) == ("n2", "is down")
        kept = (await sim.store.admin.hints()).kept
        assert [HintsLeft(k.target, k.hints, reason) for k in kept if k.holder == f"n{holder}"] == [
            HintsLeft(target, hints, reason)
        ]

    Simulation(seed=1, nodes=6).run(main)


@pytest.mark.slow
def test_a_node_is_not_drained_if_the_others_are_too_few_for_quorums():
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        await admin.set_bucket("carts", w="all")
        await sim.wait_converged()  # The node that is drained has to know it.
        with pytest.raises(WrongState, match="bucket carts would fail, which has w=all"):
            await admin.drain("n1")
        await admin.set_bucket("carts", w=None)
        await sim.wait_converged()
        await admin.drain("n1")
        with pytest.raises(WrongState, match="too few replicas for a quorum, since n1 is drained"):
            await admin.drain("n2")
        await sim.store.bucket(BUCKET).put("k", b"v")
        await admin.drain("n2", force=True)
        await sim.store.bucket(BUCKET).put("k", b"v")

    Simulation(seed=1, nodes=3).run(main)


def test_of_two_nodes_that_are_drained_at_once_one_at_most_is():
    async def main(sim: Simulation) -> None:
        async def drain(node: str) -> None:
            with suppress(WrongState):
                await sim.store.admin.drain(node)

        async with trio.open_nursery() as nursery:
            for node in ("n1", "n2"):
                nursery.start_soon(drain, node)
        assert sum(node.is_drained for node in sim.nodes.values()) <= 1

    Simulation(seed=1, nodes=3).run(main)


def test_the_only_node_is_drained_by_force_alone():
    async def main(sim: Simulation) -> None:
        with pytest.raises(WrongState, match="the only node"):
            await sim.store.admin.drain("n1")
        await sim.store.admin.drain("n1", force=True)
        with pytest.raises(NodeUnavailable, match="n1 is drained") as caught:
            await sim.store.bucket(BUCKET).put("k", b"v", timeout=1)
        assert isinstance(caught.value, DynamoError)
        assert caught.value.retryable
        assert caught.value.outcome == "not_applied"

    Simulation(seed=1, nodes=1).run(main)
