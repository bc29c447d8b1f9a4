"""A saved tree equals a scan of the committed records, or it is not used."""

from __future__ import annotations

import random

import pytest
import trio

from builders import build_committer
from dynamo_py.errors import DiskFull, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.bucket_sizes import BucketMeter
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.trees.saved_trees import SavedTrees
from dynamo_py.storage.replica.trees.tree_journal import HEAD, TREES
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.testing.small_bounds import small_bounds

PARTITIONS = [0, 1]


class Process:
    """The trees of a node that has just opened ``engine``. Each commit checks a restart."""

    def __init__(self, engine: MemoryEngine) -> None:
        self.engine, self.is_failing = engine, False
        self.store = build_committer(
            engine, self._offload, on_failure=lambda error: self.saved.roll_back()
        )
        self.trees = Trees(self.store, on_damage=lambda partition: None, wall_ms=int)
        self.sizes = BucketMeter(self.store)
        self.trees.on_page.subscribe(self.sizes.count_page)
        self.saved = SavedTrees(self.store, self.trees, self.sizes, lambda: None)

    async def _offload(self, work):
        await trio.lowlevel.checkpoint()
        if self.is_failing:
            self.is_failing = False
            raise DiskFull("no room")
        result = work()
        restored(self.engine)
        return result

    def put(self, partition: int, key: bytes, value: bytes | None, *, is_run: bool = False) -> None:
        before = self.store.get(Space.RECORDS, partition, key)
        changes = [RecordChange(partition, key, before, value, None)]
        self.store.submit([RowChange(Space.RECORDS, partition, key, value)], lambda error: None)
        self.sizes.note_changes(changes)
        if is_run and (before is None) != (value is None):
            self.trees.note_run(partition, [key], [value or before], 1 if value else -1)
        else:
            self.trees.note_changes(changes)

    async def fail_commit(self) -> None:
        """Lose all pending batches, and wait until the disk accepts writes again."""
        self.is_failing = True
        self.put(0, b"b\0lost", b"v")
        with pytest.raises(DiskFull):
            await self.store.drain()
        self.trees._check()
        for partition in filter(self.trees.is_built, PARTITIONS):
            assert sum(self.sizes.of_partition(partition).values()) == self.trees.size(partition)[1]
        await trio.sleep(5)

    async def settle(self) -> None:
        for partition in PARTITIONS:
            while self.trees.tree(partition) is None:
                self.trees.build_page(partition)
        await self.store.drain()
        while self.saved.step((commits := Commits()).add()):
            await commits.wait()


def rows_in(engine: MemoryEngine, space: Space, partition: int) -> dict[bytes, bytes]:
    return dict(engine.scan(space, partition, b"", 10_000).rows)


def restored(engine: MemoryEngine) -> list[int]:
    """Check the trees that a restart would load, and return their partitions."""
    process = Process(engine)
    for partition in process.trees.partitions:
        while process.trees.unhashed(partition):
            process.trees.build_page(partition)
        assert process.trees.is_built(partition)
        sizes = process.sizes.of_partition(partition)
        assert sum(sizes.values()) == process.trees.size(partition)[1]
    process.trees._check()
    process.saved._check()
    return process.trees.partitions


@pytest.fixture
async def process(nursery):
    with small_bounds():
        process = Process(MemoryEngine())
        nursery.start_soon(process.store.run)
        for number in range(12):
            process.put(number % 2, b"b\0old%d" % number, b"v")
            await process.settle()
        assert restored(process.engine) == PARTITIONS
        yield process


@pytest.mark.parametrize("seed", range(4))
async def test_a_crash_after_any_batch_leaves_correct_trees(process, nursery, seed, autojump_clock):
    generator = random.Random(seed)
    for _ in range(300):
        partition, draw = generator.choice(PARTITIONS), generator.random()
        if draw < 0.5:
            value = generator.randbytes(generator.choice([0, 0, 5, 9, 3000])) or None
            process.put(partition, b"b\0%d" % generator.randrange(20), value, is_run=draw < 0.02)
        elif draw < 0.6:
            process.trees.read_range(partition)
        elif draw < 0.7:
            process.trees.build_page(partition)
        elif draw < 0.8:
            process.saved.step(lambda error: None)
        elif draw < 0.81:
            process.trees.mark_dirty(partition)
        elif draw < 0.82:
            process.saved.discard_all()
        elif draw < 0.84:
            await process.store.aclose()
            process = Process(process.engine)
            nursery.start_soon(process.store.run)
            await process.settle()
        elif draw < 0.88:
            await process.fail_commit()
        else:
            await trio.lowlevel.checkpoint()
        process.saved._check()
    await process.settle()
    assert restored(process.engine) == PARTITIONS


async def test_trees_stay_saved_during_writes_and_the_journal_stays_short(process):
    for number in range(100):
        process.put(0, b"b\0k", b"%d" % number)
        await process.store.drain()
        assert restored(process.engine) == PARTITIONS
        await process.settle()
    assert len(rows_in(process.engine, Space.META, TREES)) < 12


async def test_no_tree_is_used_after_an_earlier_release_has_written(process, nursery):
    process.engine.apply([RowChange(Space.RECORDS, 0, b"b\0new", b"v")])
    assert restored(process.engine) == []
    upgraded = Process(process.engine)
    nursery.start_soon(upgraded.store.run)
    upgraded.put(1, b"b\0k", b"v")
    await upgraded.store.drain()
    assert restored(process.engine) == []
    await upgraded.settle()
    assert restored(process.engine) == PARTITIONS
    assert len(rows_in(process.engine, Space.META, TREES)) == 3, "the old journal is removed"


@pytest.mark.parametrize("value", [None, b"\x90"])
@pytest.mark.parametrize(("prefix", "left"), [(b"j", []), (b"t", [1])])
async def test_a_missing_or_outdated_row_is_noticed(process, prefix, left, value):
    key = min(key for key in rows_in(process.engine, Space.META, TREES) if key[:1] == prefix)
    process.store.submit([RowChange(Space.META, TREES, key, value)], None)
    await process.store.drain()
    assert restored(process.engine) == left


async def test_a_tree_that_must_be_rebuilt_does_not_return_after_a_restart(process):
    process.trees.mark_dirty(0)
    await process.store.drain()
    assert restored(process.engine) == [1]


async def test_a_failed_commit_leaves_no_edit_behind(process, autojump_clock):
    for _ in range(2):
        await process.fail_commit()
        assert process.trees.unbuilt() == []
        assert restored(process.engine) == PARTITIONS
    await process.settle()
    assert restored(process.engine) == PARTITIONS


async def test_a_failed_commit_brings_no_discarded_tree_back(process, autojump_clock):
    process.trees.mark_dirty(1)
    await process.fail_commit()
    assert process.trees.unbuilt() == [1]
    process.put(1, b"b\0new", b"v")
    await process.store.drain()
    assert restored(process.engine) == [0]


@pytest.mark.parametrize("is_all", [False, True])
async def test_rejected_removals_leave_no_rows_behind(process, is_all):
    process.store.disk.freeze("the store rejects writes")
    if is_all:
        process.trees.mark_all_dirty()
    for partition in PARTITIONS:
        process.trees.drop(partition)
    with pytest.raises(StorageError):
        process.saved.step(lambda error: None)
    process.store.disk.unfreeze()
    while process.saved.step((commits := Commits()).add()):
        await commits.wait()
    assert list(rows_in(process.engine, Space.META, TREES)) == [HEAD]
