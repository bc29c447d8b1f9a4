"""Anti-entropy in whole clusters: copies that have come to differ become equal by themselves."""

from __future__ import annotations

import pytest
import trio

from dyn_cli.cluster.in_sync import InSync
from dynamo_py.node.node import Node
from dynamo_py.replica.changes import RecordChange
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing.simulation import Simulation

KEYS = 40
LOST = 9
SYNC_S = 20.0


def lose(node: Node, key: bytes) -> None:
    """Remove a record from a node's store, as if it had never arrived."""
    partition = node.view.partition_of(key)
    record = node.replica.get(partition, key)
    assert record is not None
    node.committer.submit([RowChange(Space.RECORDS, partition, key, None)], lambda error: None)
    node.trees.note_changes([RecordChange(partition, key, record, None, None)])


def rows_of(node: Node) -> dict[tuple[int, bytes], bytes]:
    rows = {}
    for partition in range(node.view.ring.partitions):
        page = node.committer.scan(Space.RECORDS, partition, b"", 1000)
        rows.update({(partition, key): record for key, record in page.rows})
    return rows


@pytest.mark.slow
def test_lost_records_are_back_once_all_copies_are_reported_in_sync():
    async def main(sim: Simulation) -> None:
        for number in range(KEYS):
            await sim.store.bucket("b").put(f"k{number}", b"v", w="all")
        nodes = list(sim.nodes.values())
        for number in range(LOST):
            lose(nodes[number % 3], b"b\0k%d" % number)
        assert rows_of(nodes[0]) != rows_of(nodes[1])
        condition = InSync()
        with trio.fail_after(SYNC_S):
            while await condition.pending(sim.store, await sim.store.admin.status()):  # noqa: ASYNC110
                await trio.sleep(0.02)
        assert (condition.pairs, condition.left) == (32 * 3, [])
        assert rows_of(nodes[0]) == rows_of(nodes[1]) == rows_of(nodes[2])
        figures = [node.metrics() for node in nodes]
        assert sum(each["exchanged_records_total"] for each in figures) >= LOST
        assert all(each["dot_clashes_total"] == 0 for each in figures)

    Simulation(nodes=3).run(main)
