"""Status, ring, the explanation of a key, and metrics of a whole cluster."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.server.admin.metrics import LEGACY_NAMES
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.cluster import GetRing, GetStatus, Ring
from dynamo_py.wire.keys import routing_key

BUCKET = "bucket"


def test_the_status_shows_stored_keys_and_what_the_cluster_waits_for():
    async def main(sim: Simulation) -> None:
        status = await sim.store.admin.status()
        assert (status.converged, status.waiting_for) == (True, [])
        assert [node.name for node in status.nodes] == ["n1", "n2", "n3"]
        assert sum(node.tokens for node in status.nodes) == status.partitions == 32
        assert {node.state for node in status.nodes} == {"up"}
        assert {(node.keys, node.hints, node.incomplete) for node in status.nodes} == {(0, 0, 0)}
        await sim.store.bucket(BUCKET).put("k", b"v", w="all")
        sim.crash(3)
        await sim.wait_converged()
        status = await sim.store.admin.status()
        assert [node.keys for node in status.nodes] == [1, 1, -1]
        assert status.nodes[2].state == "down"
        assert status.waiting_for == ["n3 is down"]
        assert status.converged, "the nodes that are up agree"

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_cluster_is_converged_only_once_all_nodes_have_heard_from_the_new_members(seed):
    async def main(sim: Simulation) -> None:
        for _ in range(5):
            sim.add()
        while True:
            status = await sim.store.admin.status()
            if status.converged and [node.state for node in status.nodes] == ["up"] * 6:
                break
            await trio.sleep(0.01)
        addresses = {host.config.listen for host in sim.hosts}
        for node in sim.nodes.values():
            assert {seen.client_address for seen in node.view.nodes.values()} == addresses

    Simulation(seed=seed, nodes=1).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_a_node_that_has_just_joined_is_not_converged_while_the_others_seem_down(seed):
    async def watch(sim: Simulation, number: int) -> None:
        while True:
            with suppress(KeyError, NodeUnavailable, WrongState):  # The node is still starting.
                status = await sim.nodes[number].requests.ask(GetStatus(), timeout_s=5)
                if status.converged:
                    assert {node.state for node in status.nodes} == {"up"}
                    return
            await trio.sleep(0.01)

    async def main(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            for number in (4, 5, 6):
                sim.add()
                nursery.start_soon(watch, sim, number)

    Simulation(seed=seed, nodes=3, partitions=8).run(main)


def test_clients_get_the_same_ring_from_every_node():
    async def main(sim: Simulation) -> None:
        rings = [await node.requests.ask(GetRing(), timeout_s=5) for node in sim.nodes.values()]
        times = [ring.now_ms for ring in rings]
        assert max(times) - min(times) <= 1  # Each node reads its own clock.
        assert [replace(ring, now_ms=times[0]) for ring in rings] == [rings[0]] * 3
        (ring, *_) = rings
        assert isinstance(ring, Ring)
        assert ring.digest == sim.nodes[1].view.table.digest
        assert {n.client_address for n in ring.nodes} == {h.config.listen for h in sim.hosts}

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_explain_shows_what_each_node_holds_of_a_key_and_for_whom():
    async def main(sim: Simulation) -> None:
        view = sim.nodes[1].view
        partition = view.partition_of(routing_key(BUCKET, "k"))
        primaries = [view.name_of(node) for node in view.preference_list(partition).primaries]
        down = primaries[-1]
        sim.crash(int(down[1:]))
        await sim.store.bucket(BUCKET).put("k", b"v", w=3)
        found = await sim.store.admin.explain(BUCKET, "k")
        assert (found.partition, found.primaries) == (partition, primaries)
        assert set(found.fallbacks) == {f"n{k}" for k in range(1, 6)} - set(primaries)
        assert [h.node for h in found.holdings] == [*found.primaries, *found.fallbacks]
        first = found.holdings[0]
        assert (first.role, first.answer) == ("primary", "record")
        assert len(first.dots) == first.siblings == 1
        (hint,) = [holding for holding in found.holdings if holding.answer == "hint"]
        assert (hint.role, hint.hinted_for) == ("fallback", [down])
        assert found.holdings[2].answer not in ("record", "hint", "nothing")

    Simulation(seed=1, nodes=5).run(main)


def test_every_metric_is_explained_in_the_operators_manual():
    async def main(sim: Simulation) -> set[str]:
        await sim.store.bucket(BUCKET).put("k", b"v")
        await sim.nodes[1].background.throttle.permit()
        return sim.nodes[1].metrics().keys() - LEGACY_NAMES.keys()

    metrics = Simulation(seed=1, nodes=1).run(main)
    document = (Path(__file__).parents[2] / "docs/reference/metrics.md").read_text(encoding="utf-8")
    rows = [line.split("|")[1] for line in document.splitlines() if line.startswith("| `")]
    assert metrics <= {name for row in rows for name in re.findall(r"`(\w+)`", row)}
