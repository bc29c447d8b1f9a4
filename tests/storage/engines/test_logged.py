"""The default engine: killed processes, reads beside commits and checkpoints, and counts."""

from __future__ import annotations

import errno
import os
import tempfile
import threading
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.commit_log import FOUND_MAX, SPARE_MAX, CommitLog
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.memtable import Memtable
from killed_stores import copy_as_killed

keys = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
changes = st.builds(
    RowChange, st.sampled_from(Space), st.integers(0, 2), keys, st.none() | st.binary(max_size=4)
)
CHECKPOINT = "a step of a checkpoint"

# A killed process leaves what the operating system has: a file system in memory shows that as well,
# and syncs at once.
IN_MEMORY = "/dev/shm" if os.path.isdir("/dev/shm") else None


@pytest.mark.slow
@pytest.mark.parametrize("store", ["store", "store.rocksdb"])
@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(changes, min_size=1, max_size=6) | st.just(CHECKPOINT), max_size=12))
def test_a_process_that_is_killed_at_any_moment_leaves_all_that_it_applied(
    store: str, steps: list[list[RowChange] | str]
):
    if store != "store":
        pytest.importorskip("rocksdict")
    with tempfile.TemporaryDirectory(dir=IN_MEMORY) as name:
        running, killed = Path(name, "running"), Path(name, "killed")
        running.mkdir()
        rows: dict[tuple[Space, int, bytes], bytes | None] = {}
        with closing(LoggedEngine(running / store)) as engine:
            for step in steps:
                if isinstance(step, str):
                    engine.checkpoint()
                else:
                    engine.apply(step)
                    rows.update({(c.space, c.partition, c.key): c.value for c in step})
            copy_as_killed(running, killed)
        with closing(LoggedEngine(killed / store)) as found:
            assert found.sequence == len(steps) - steps.count(CHECKPOINT)
            for (space, partition, key), value in rows.items():
                assert found.get(space, partition, key) == value
            while found.checkpoint():
                pass
            found._check()
            hints = [
                row for row, value in rows.items() if row[0] is Space.HINTS and value is not None
            ]
            assert found.stats().hints == len(hints)


@pytest.mark.slow
def test_processes_that_are_killed_again_and_again_leave_few_files(tmp_path: Path):
    for number in range(25):
        # Closing moves nothing into the tables, as if the process were killed.
        with closing(LoggedEngine(tmp_path / "store")) as engine:
            found = [engine.get(Space.RECORDS, 0, b"%d" % before) for before in range(number)]
            assert found == [b"v"] * number
            engine.apply([RowChange(Space.RECORDS, 0, b"%d" % number, b"v")])
        assert len(list(tmp_path.glob("store.log.*"))) <= FOUND_MAX + SPARE_MAX + 1
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        while engine.checkpoint():
            pass
        assert len(list(tmp_path.glob("store.log.*"))) <= SPARE_MAX + 1
        engine._check()


def test_after_a_lost_batch_the_store_has_come_no_further_and_keeps_the_rest(tmp_path: Path):
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        for number in range(1, 9):
            engine.apply([RowChange(Space.HINTS, 1, b"%d" % number, b"before")])
    path = next(path for path in tmp_path.glob("store.log.*") if any(path.read_bytes()))
    path.write_bytes(path.read_bytes().replace(b"4", b"x", 1))
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        assert engine.sequence == 3
        assert engine.stats().hints == 7
        assert not engine.log_bytes
        engine._check()
        engine.apply([RowChange(Space.HINTS, 1, b"5", b"after")])
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        found = [engine.get(Space.HINTS, 1, b"%d" % number) for number in range(3, 7)]
        assert found == [b"before", None, b"after", b"before"]
        assert engine.sequence == 4


@pytest.mark.slow
def test_the_space_of_deleted_values_comes_back_in_steps(tmp_path: Path):
    def take_bytes() -> int:
        return sum(path.stat().st_size for path in tmp_path.iterdir())

    with closing(LoggedEngine(tmp_path / "store", "none")) as engine:
        rows = [(Space.RECORDS, number % 4, b"%d" % number) for number in range(100)]
        engine.apply([RowChange(*row, bytes(200_000)) for row in rows])
        while engine.checkpoint():
            pass
        assert take_bytes() > 20_000_000
        engine.apply([RowChange(*row, None) for row in rows[:-5]])
        sizes = []
        while engine.checkpoint():
            sizes.append((tmp_path / "store").stat().st_size)
        assert len(set(sizes)) > 2, "not all at once"
        assert take_bytes() < 6_000_000
        engine._check()
        assert all(engine.get(*row) for row in rows[-5:])


def test_a_log_that_cannot_be_read_is_an_error_and_no_file_stays_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        engine.apply([RowChange(Space.RECORDS, 1, b"a", b"1")])

    def fail(path: Path) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    files = len(os.listdir("/proc/self/fd"))
    monkeypatch.setattr(Path, "read_bytes", fail)
    with pytest.raises(StorageError, match="could not be read"):
        LoggedEngine(tmp_path / "store")
    assert len(os.listdir("/proc/self/fd")) == files
    monkeypatch.undo()
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        assert engine.get(Space.RECORDS, 1, b"a") == b"1"


def test_a_checkpoint_that_could_not_drop_its_log_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def fail(log: CommitLog) -> None:
        raise StorageError("the disk had a moment")

    with closing(LoggedEngine(tmp_path / "store")) as engine:
        engine.apply([RowChange(Space.HINTS, 1, b"key", b"value")])
        monkeypatch.setattr(CommitLog, "drop_full", fail)
        assert engine.checkpoint(), "moves the row"
        with pytest.raises(StorageError):
            engine.checkpoint()
        copy_as_killed(tmp_path, tmp_path / "killed")
        engine.apply([RowChange(Space.HINTS, 1, b"key", None)])
        monkeypatch.undo()
        while engine.checkpoint():
            pass
        assert engine.is_empty(Space.HINTS)
        while engine.checkpoint():
            pass
        engine._check()
    with closing(LoggedEngine(tmp_path / "killed" / "store")) as found:
        assert found.sequence == 1
        assert found.stats().hints == 1
        found._check()


@pytest.mark.slow
def test_reads_beside_commits_and_checkpoints_never_go_back_in_time(
    tmp_path: Path,
):
    pair = [(1, b"a"), (2, b"b")]
    with closing(LoggedEngine(tmp_path / "store", "none")) as engine:
        is_over = threading.Event()
        seen: set[bytes] = set()

        def commit() -> None:
            number = 0
            while number < 3000 or len(seen) <= 10:  # It is to be read meanwhile.
                number += 1
                value = b"%06d" % number
                others = [
                    RowChange(Space.RECORDS, partition, b"%d" % (number % 50), value)
                    for partition in (0, 3)
                ]
                engine.apply([*(RowChange(Space.RECORDS, *row, value) for row in pair), *others])
            is_over.set()

        def checkpoint() -> None:
            while not is_over.is_set():
                engine.checkpoint(rows=5)

        threads = [threading.Thread(target=work) for work in (commit, checkpoint)]
        for thread in threads:
            thread.start()
        last = b""
        while not is_over.is_set():
            alone = engine.get(Space.RECORDS, 1, b"a")
            (scanned,) = engine.scan(Space.RECORDS, 2, b"", 5).rows or ((b"b", None),)
            for value in (alone, scanned[1]):
                assert (value or b"") >= last
                last = value or b""
            seen.add(last)
        for thread in threads:
            thread.join()
        one, other = (engine.get(Space.RECORDS, *row) for row in pair)
        assert one == other is not None
        while engine.checkpoint():  # What is still in the log is counted by estimate.
            pass
        assert engine.stats().records == 2 + 2 * 50


def test_log_bytes_fall_with_each_step_of_a_checkpoint(tmp_path: Path):
    engine = LoggedEngine(tmp_path / "store")
    engine.apply(
        [RowChange(Space.RECORDS, number % 8, b"%d" % number, b"v") for number in range(1000)]
    )
    sizes = [engine.log_bytes]
    while engine.checkpoint(100):
        sizes.append(engine.log_bytes)
    assert [round(10 * size / sizes[0]) for size in sizes] == list(range(10, -1, -1))
    assert engine.log_bytes == 0
    engine.close()


def test_a_large_value_makes_a_step_of_its_own(tmp_path: Path):
    """A step of 64 values of 3 MB held up all commits of a node for 1.4 s."""
    engine = LoggedEngine(tmp_path / "store")
    engine.apply([RowChange(Space.RECORDS, number, b"key", b"v" * 300_000) for number in range(10)])
    engine.apply([RowChange(Space.RECORDS, 100 + number, b"key", b"v") for number in range(10)])
    sizes = [engine.log_bytes]
    while engine.checkpoint(256):
        sizes.append(engine.log_bytes)
    assert len(sizes) == 1 + 10 + 1
    assert all(engine.get(Space.RECORDS, number, b"key") for number in range(10))
    engine.close()


def test_the_estimate_of_records_is_good_after_a_load_in_the_order_of_partitions(tmp_path: Path):
    """Few partitions have all the new rows: 1,000,000 keys were once counted as 1,855,069."""
    engine = LoggedEngine(tmp_path / "store", "none")

    def put(partition: int, numbers: range) -> None:
        keys = [b"%d" % number for number in numbers]
        engine.apply([RowChange(Space.RECORDS, partition, key, b"value") for key in keys])

    for partition in range(64):
        put(partition, range(200))
    while engine.checkpoint():
        pass
    assert engine.stats().records == 64 * 200
    for partition in range(64):
        put(partition, range(5))
    for partition in (62, 63):
        put(partition, range(200, 1700))
    assert engine.stats().records == pytest.approx(64 * 200 + 2 * 1500, rel=0.02)
    engine.close()


def test_a_few_keys_are_counted_exactly_beside_many_other_rows(tmp_path: Path):
    engine = LoggedEngine(tmp_path / "store")
    engine.apply([RowChange(Space.META, partition, b"copy", b"1") for partition in range(1024)])
    engine.apply([RowChange(Space.RECORDS, 7, b"key", b"value")])
    stats = engine.stats()
    assert (stats.records, stats.bytes) == (1, 1024 * len(b"copy1") + len(b"keyvalue"))
    engine.close()


def test_a_sample_has_its_size_even_if_one_partition_has_all_rows():
    memtable = Memtable()
    memtable.put([RowChange(Space.RECORDS, 7, b"%d" % number, b"") for number in range(10_000)])
    memtable.put([RowChange(Space.RECORDS, number, b"0", b"") for number in range(100)])
    assert len(memtable.sample(Space.RECORDS, 1)) == len(memtable) == 10_099
    sample = memtable.sample(Space.RECORDS, 101)
    assert len(sample) == len(set(sample)) == 10_099 // 101


def test_rows_of_a_large_partition_leave_the_memory_with_each_step(tmp_path: Path):
    changes = [RowChange(Space.RECORDS, 7, b"%04d" % number, b"v") for number in range(1000)]
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        engine.apply(changes)
        engine.scan(Space.RECORDS, 7, b"", 10)  # From here on they are kept in order, too.
        for moved in range(1, 10):
            engine.checkpoint(100)
            assert len(engine._full) == 1000 - 100 * moved
            assert len(engine.scan(Space.RECORDS, 7, b"", 2000).rows) == 1000
        assert engine.get(Space.RECORDS, 7, b"0000") == b"v"


@pytest.mark.parametrize("durability", ["interval", "none"])
def test_no_row_reaches_the_tables_before_its_batch_is_on_disk(tmp_path, monkeypatch, durability):
    def fail(file: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with closing(LoggedEngine(tmp_path / "store", durability)) as engine:
        engine.apply([RowChange(Space.RECORDS, 0, b"k", b"v")])
        monkeypatch.setattr(CommitLog, "prepare_segment", lambda self: None)
        monkeypatch.setattr("dynamo_py.storage.engines.commit_log.sync_data", fail)
        with pytest.raises(StorageError):
            engine.checkpoint()
        assert engine._tables.get(Space.RECORDS, 0, b"k") is None
