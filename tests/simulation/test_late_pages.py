"""Late replies do not make finds, scans and counts ask for more."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext

import pytest

from dynamo_py.client.bucket import Store
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import QuorumNotMet
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.testing import Simulation
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.peer.replicas import GetArc, GetPage

pytestmark = pytest.mark.slow

KEYS = [f"g/{number:02}" for number in range(20)]


@pytest.fixture
def asked(monkeypatch):
    counts, ask = Counter(), Peers.ask

    def count(self, view, node, message, **options):
        if isinstance(message, GetEntries | GetArc | GetPage):
            counts[type(message)] += 1
        ask(self, view, node, message, **options)

    monkeypatch.setattr(Peers, "ask", count)
    return counts


async def with_late_replicas(sim):
    """Return a bucket at a node whose peers answer after 0.1 and 0.14 s."""
    bucket = Store(EmbeddedRequests(sim.nodes[1])).bucket("sorted/b", codec="json")
    await bucket.ensure_index("n")
    await bucket.overwrite_many({key: {"n": 1} for key in KEYS})
    await sim.wait_converged()
    first, second, third = (host.machine for host in sim.hosts)
    sim.network.slow({(second, first): 0.1, (third, first): 0.14})
    return bucket


@pytest.mark.parametrize("timeout_s", [0.08, 0.16])
def test_a_find_asks_late_replicas_only_once(asked, timeout_s):
    async def main(sim):
        bucket = await with_late_replicas(sim)
        asked.clear()
        with pytest.raises(QuorumNotMet, match="1 of the 2") if timeout_s < 0.1 else nullcontext():
            assert [each.key async for each in bucket.find("n", 1, timeout=timeout_s)] == KEYS
        assert asked == {GetEntries: 3}

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize(
    "read",
    [lambda b: b.find("n", 1), lambda b: b.scan("g/"), lambda b: b.scan()],
    ids=["find", "partition", "arc"],
)
def test_a_page_asks_only_a_quorum_if_all_replicas_are_usually_late(asked, read):
    async def main(sim):
        bucket = await with_late_replicas(sim)
        for _ in range(2):
            asked.clear()
            assert len([each async for each in read(bucket)]) == len(KEYS)
        assert asked.total() == 2

    Simulation(nodes=3, partitions=4).run(main)
