"""Anti-entropy in whole clusters: copies that have come to differ become equal by themselves."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import trio

from dyn_cli.cluster.in_sync import InSync
from dynamo_py.background.repair.anti_entropy import tree_builder
from dynamo_py.errors import DiskFull
from dynamo_py.node.node import Node
from dynamo_py.storage.disk_health import PROBE_REMOVAL
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.index.index import ENTRIES
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.small_bounds import SAVED_TREES, small_bounds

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


@pytest.fixture
def scanned(monkeypatch) -> list[tuple[Space, int, bytes]]:
    """The addresses of the rows that any node has scanned."""
    found, scan = [], SimulatedEngine.scan

    def counted(self, space, partition, *arguments):
        page = scan(self, space, partition, *arguments)
        found.extend((space, partition, key) for key, _ in page.rows)
        return page

    monkeypatch.setattr(SimulatedEngine, "scan", counted)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("is_downgraded", [False, True])
def test_a_restart_reads_the_records_only_if_another_release_has_written(scanned, is_downgraded):
    async def main(sim: Simulation) -> None:
        for pause_s in (12, 0):
            for number in range(KEYS):
                await sim.store.bucket("b").put(f"k{number}", b"v", w="all")
            await trio.sleep(pause_s)
        if is_downgraded:
            partition = sim.nodes[2].view.partition_of(b"b\0k0")
            sim.nodes[2].committer.engine.apply(
                [RowChange(Space.RECORDS, partition, b"b\0k0", None)]
            )
        sim.crash(2)
        scanned.clear()
        sim.restart(2)
        await trio.sleep(SYNC_S)
        records = sum(space is Space.RECORDS for space, _, _ in scanned)
        # The trees and the due index each need a scan.
        assert records >= 2 * KEYS if is_downgraded else records == 0
        assert rows_of(sim.nodes[1]) == rows_of(sim.nodes[2])

    with small_bounds(SAVED_TREES):
        Simulation(nodes=2, replicas=2, partitions=4).run(main)


@pytest.mark.slow
def test_removing_an_index_reads_and_removes_only_its_entries(scanned):
    async def main(sim: Simulation) -> None:
        for name in ("a", "b"):
            await sim.store.admin.set_bucket(name, codec="json", index="age,ages")
            await sim.store.bucket(name, codec="json").put(
                "k", {"age": [1, "2020-01-01"], "ages": 2}
            )
        await trio.sleep(5)
        before = dict(sim.nodes[1].committer.scan(Space.META, ENTRIES, b"", 99).rows).keys()
        scanned.clear()
        await sim.store.admin.set_bucket("a", index="ages")
        await trio.sleep(5)
        read = {key for _, partition, key in scanned if partition == ENTRIES}
        after = dict(sim.nodes[1].committer.scan(Space.META, ENTRIES, b"", 99).rows).keys()
        assert after == {key for key in before if key.startswith((b"b", b"a\0ages"))}
        assert read == before - after != set()

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
def test_restarts_do_not_postpone_the_rebuild_of_a_saved_tree(monkeypatch):
    monkeypatch.setattr(tree_builder, "RENEW_S", 60.0)
    monkeypatch.setattr(tree_builder, "RENEW_CHECK_S", 5.0)

    async def main(sim: Simulation) -> None:
        for number in range(KEYS):
            await sim.store.bucket("b").put(f"k{number}", b"v", w="all")
        await trio.sleep(12)
        unnoticed = RowChange(Space.RECORDS, *max(rows_of(sim.nodes[2])), None)
        await commit(sim.nodes[2].committer, [unnoticed])
        for _ in range(5):
            sim.crash(2)
            sim.restart(2)
            await trio.sleep(SYNC_S)
        assert rows_of(sim.nodes[1]) == rows_of(sim.nodes[2])

    with small_bounds(SAVED_TREES):
        Simulation(nodes=2, replicas=2, partitions=4).run(main)


@pytest.mark.slow
def test_an_index_is_built_again_if_a_failed_commit_resets_its_progress(monkeypatch):
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("a", codec="json", index="age")
        await trio.sleep(5)
        node = sim.nodes[1]
        for _ in range(2):
            with monkeypatch.context() as failing:
                failing.setattr(SimulatedEngine, "apply", Mock(side_effect=DiskFull("no room")))
                with pytest.raises(DiskFull):
                    await commit(node.committer, [PROBE_REMOVAL])
            await trio.sleep(1.1)
        await trio.sleep(SYNC_S)
        assert node.copies.index.parts.unbuilt() is None

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
def test_an_index_that_is_removed_and_added_again_misses_nothing():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("a", codec="json")
        await sim.store.admin.set_bucket("a", codec="json", index="age")
        await bucket.put("k", {"age": 1})
        for pause_s in (5, 0, 0.001, 0.003, 0.01, 5):
            await trio.sleep(pause_s)
            await sim.store.admin.set_bucket("a", index="x")
            await trio.sleep(pause_s)
            await sim.store.admin.set_bucket("a", index="age,age+x")
            await trio.sleep(2)
            assert [each.key async for each in bucket.find("age", 1)] == ["k"]

    Simulation(nodes=1, partitions=4).run(main)
