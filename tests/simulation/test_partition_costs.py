"""A node's own work depends on its data, and not on the number of partitions in the ring."""

from __future__ import annotations

from collections import Counter
from unittest.mock import patch

import pytest
import trio

from dynamo_py.background.ownership_transfer import joint_moves, receiver
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.repair.anti_entropy.root_sums import answer_root_sums
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.server.clients import tasks
from dynamo_py.server.peers.exchange_requests import ExchangeRequests
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_MANY_PARTITIONS
from dynamo_py.wire.peer.anti_entropy import BLOCK_PARTITIONS, GetRootSums

pytestmark = pytest.mark.slow


@pytest.fixture
def calls(monkeypatch) -> Counter[str]:
    """The numbers of reads, of requests for roots, and of requests to copy a partition."""
    counts = Counter[str]()

    def count(owner, name):
        method = getattr(owner, name)

        def counted(*arguments):
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count(SimulatedEngine, "scan")
    count(SimulatedEngine, "get")
    count(ExchangeRequests, "roots")
    count(TransferReceiver, "copy_partition")
    return counts


def test_equal_blocks_are_skipped_and_a_difference_is_repaired_in_one_round(calls):
    async def main(sim):
        assert not calls["copy_partition"], "empty nodes form a cluster without transfers"
        await sim.store.bucket("b").put("k", b"v", w=3)
        await trio.sleep(11)
        calls.clear()
        await trio.sleep(11)
        assert not calls["roots"]

        node, key = sim.nodes[2], routing_key("b", "k")
        partition = node.view.partition_of(key)
        node.replica.drop(partition, node.replica.scan(partition, b"", 1))
        await trio.sleep(11)
        assert node.replica.get(partition, key)
        assert 0 < calls["roots"] < 1024 // BLOCK_PARTITIONS
        assert node.background.throttle.permits < 1024 // 4, "small trees share permits"

        placement, trees = node.view.placement, node.copies.trees
        assert all(tree.hashes.is_sparse for tree in trees.by_partition.values())
        assert answer_root_sums(GetRootSums([(0, 5)], 1), placement, trees).sums == []
        for run in ((1020, 5), (0, 2**60)):
            with pytest.raises(InvalidRequest):
                answer_root_sums(GetRootSums([run], 1), placement, trees)

    Simulation(nodes=3, partitions=1024).run(main)


def test_a_node_reads_nothing_of_the_partitions_that_it_does_not_hold(calls):
    async def main(sim):
        await sim.store.bucket("b", codec="json").put("k", {"a": 1})
        await trio.sleep(11)
        calls.clear()
        await sim.store.admin.set_bucket("b", codec="json", index="a")
        await trio.sleep(21)
        assert not any(
            node.background.index_builder.partitions_left() for node in sim.nodes.values()
        )
        assert calls["scan"] < 50
        calls.clear()
        sim.crash(2)
        sim.restart(2)
        await trio.sleep(5)
        assert calls["scan"] + calls["get"] < 5 * len(sim.nodes[2].in_sync_replicas.held())

    Simulation(nodes=4, replicas=1, partitions=1024).run(main)


def test_a_ring_that_earlier_releases_cannot_serve_locks_them_out():
    async def main(sim):
        return sim.nodes[1].connections.handshakes.identity().peer_level_min

    with patch("dynamo_py.cluster.joining.handshakes.EARLIER_PARTITIONS_MAX", 4):
        assert Simulation(nodes=1, partitions=4).run(main) < LEVEL_WITH_MANY_PARTITIONS
        assert Simulation(nodes=1, partitions=8).run(main) == LEVEL_WITH_MANY_PARTITIONS


def test_an_earlier_client_is_told_that_it_cannot_read_the_feed_of_such_a_ring():
    async def read(sim):
        return [change async for change in sim.store.bucket("b").changes(follow=False)]

    async def main(sim):
        with patch.object(tasks, "EARLIER_PARTITIONS_MAX", 2):
            assert await read(sim) == []
            with (
                patch.object(tasks, "LEVEL_WITH_MANY_PARTITIONS", LEVEL + 1),
                pytest.raises(WrongState, match="upgrade this client"),
            ):
                await read(sim)

    Simulation(nodes=1, partitions=4).run(main)


def test_growing_from_one_node_and_shrinking_keep_the_preference_lists_short(calls, monkeypatch):
    monkeypatch.setattr(joint_moves, "SEPARATE_TOKENS_MAX", 4)
    monkeypatch.setattr(receiver, "PROMPT_COPIES_MAX", 4)
    walks = []

    async def main(sim):
        bucket, first = sim.store.bucket("b"), sim.nodes[1]
        await bucket.overwrite_many({f"k{number}": b"v" for number in range(300)})
        first.membership.on_placement.subscribe(
            lambda before: walks.extend(len(each.walked) for each in before.preference_lists)
        )
        started_s = sim.now
        sim.slow(sim.add(), delay_s=0.1)
        await sim.wait_converged(timeout_s=200)
        assert sim.now - started_s > receiver.KEEP_S, "the first copies had to be kept"
        assert calls["copy_partition"] < 2 * 128
        assert sim.nodes[2].committer.stats().records == 300
        sim.heal()
        await sim.store.admin.leave("n2", force=True)
        await trio.sleep(10)
        assert len(first.view.ring.nodes) == 1
        assert await bucket.count() == 300

    Simulation(nodes=1, partitions=128).run(main)
    assert max(walks) <= 4
