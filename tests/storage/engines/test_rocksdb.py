"""The tables in RocksDB: crashes, damaged files, the scrub, and a full disk."""

from __future__ import annotations

import errno
import os
import random
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.engine import ALL_KEYS, DamagedStore, KeyRange, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.scrub import WHOLE, Integrity, StorePart
from few_descriptors import free_descriptors
from killed_stores import copy_as_killed
from small_disks import run_on_small_disk

pytest.importorskip("rocksdict")

RECORDS = Space.RECORDS
PART = StorePart(RECORDS, 1)
ROWS = {b"%04d" % number: random.Random(number).randbytes(100) for number in range(400)}
STORED_KEY = b"\x01\x80\0\0\0\0\0\0\x010007"
"""The key 0007 of `PART` in RocksDB. This is part of the disk format."""


def store(engine: LoggedEngine, rows: dict, partition: int = 1) -> None:
    engine.apply([RowChange(RECORDS, partition, key, value) for key, value in rows.items()])
    while engine.checkpoint():
        pass


def verdict(engine: LoggedEngine, part: StorePart = PART) -> Integrity:
    while not (verdicts := engine.scrub.step([part], 150)):
        pass
    return verdicts[0]


def flip(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A closed store with `ROWS`."""
    (tmp_path / "node").mkdir()
    with closing(LoggedEngine(path := tmp_path / "node/store.rocksdb")) as engine:
        store(engine, ROWS)
    return path


@pytest.fixture
def engine(path: Path) -> Iterator[LoggedEngine]:
    with closing(LoggedEngine(path)) as opened:
        yield opened


def test_random_changes_beside_a_scrub_match_a_dictionary(engine: LoggedEngine):
    generator, model = random.Random(1), dict(ROWS)
    for _ in range(15):
        values = [None, b"", *map(generator.randbytes, (9, 4096, 4097, 33_000))]
        changes = {key: generator.choice(values) for key in generator.sample([*ROWS], 70)}
        store(engine, changes)
        model |= changes
        assert not any(engine.scrub.step([PART], 150))
    rows = [row for row in model.items() if row[1] is not None]
    assert [*engine.scan(RECORDS, 1, b"", 999, KeyRange(is_reversed=True)).rows] == rows[::-1]
    fetched = engine.fetch_records([(1, key) for key in model])
    assert fetched == {(1, key): value for key, value in rows if len(value) <= 4096}
    engine._check()


def test_a_damaged_block_is_an_error_and_never_a_miss(path: Path):
    (file,) = path.glob("*.sst")
    with closing(LoggedEngine(path)) as engine:
        assert verdict(engine) is Integrity.INTACT  # The blocks are now cached.
        flip(file, at := file.read_bytes().index(ROWS[b"0200"][20:40]))
        assert verdict(engine) is verdict(engine, WHOLE) is Integrity.MALFORMED
        assert engine.get(RECORDS, 1, b"0001") == ROWS[b"0001"]
        with pytest.raises(DamagedStore):
            engine.get(RECORDS, 1, b"0200")
        with pytest.raises(DamagedStore):
            store(engine, {b"0200": b"new"})
        with pytest.raises(DamagedStore) as kept:
            engine.scan(RECORDS, 1, b"", 999)
    with pytest.raises(DamagedStore):
        LoggedEngine(path)
    LoggedEngine(path, opens_malformed=True).close()
    assert kept.tb, "a traceback does not keep the database locked"
    flip(file, at)
    with closing(LoggedEngine(path)) as engine:
        assert verdict(engine) is verdict(engine, WHOLE) is Integrity.INTACT


@pytest.mark.parametrize("pattern", ["*.log", "*.sst", "MANIFEST-*", "CURRENT", "*"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_store_that_has_lost_synced_writes_is_not_opened(
    engine: LoggedEngine, path: Path, tmp_path: Path, pattern: str, is_removed: bool
):
    store(engine, ROWS, partition=2)
    killed = copy_as_killed(path.parent, tmp_path / "killed") / path.name
    for file in killed.glob(pattern):
        if is_removed:
            file.unlink()
        else:
            os.truncate(file, file.stat().st_size // 2)
    data = {file: file.read_bytes() for file in killed.glob("0*")}
    with pytest.raises(DamagedStore):
        LoggedEngine(killed)
    assert data == {file: file.read_bytes() for file in killed.glob("0*")}


def test_runs_that_bypass_the_log_survive_a_kill(engine: LoggedEngine, path: Path, tmp_path: Path):
    engine.apply_run([RowChange(RECORDS, 2, *row) for row in ROWS.items()], [])
    engine.apply_run([RowChange(RECORDS, 1, key, None) for key in ROWS], [])
    killed = copy_as_killed(path.parent, tmp_path / "killed") / path.name
    with closing(LoggedEngine(killed)) as found:
        assert [dict(found.scan(RECORDS, each, b"", 999).rows) for each in (1, 2)] == [{}, ROWS]
        found._move_all()
        found._check()


def test_a_missing_row_is_reported_until_the_loss_is_accepted(path: Path):
    with closing(LoggedEngine(path)) as engine:
        engine._tables.database._db.delete(STORED_KEY)
        engine.scrub.record([(PART, verdict(engine))], 5)
    with closing(LoggedEngine(path)) as engine:
        assert engine.scrub.states()[PART] == (400, 5, Integrity.DIFFERS)
        assert verdict(engine) is Integrity.DIFFERS
        engine.scrub.accept(PART)
        assert (verdict(engine), engine.stats().records) == (Integrity.INTACT, 399)


def test_a_bad_row_in_an_intact_block_is_repaired_by_a_write(engine: LoggedEngine):
    database = engine._tables.database
    database._db.put(STORED_KEY, database.get(STORED_KEY)[:-2] + b"xx")
    with pytest.raises(Damaged):
        engine.get(RECORDS, 1, b"0007")
    assert engine.get_records([(1, b"0007")]) == engine.fetch_records([(1, b"0007")]) == {}
    assert verdict(engine) is Integrity.BAD_ROWS
    store(engine, {b"0007": b"new"})
    assert verdict(engine) is Integrity.INTACT


def test_a_lost_commit_log_is_reported(path: Path):
    with closing(LoggedEngine(path)) as engine:
        engine.apply([RowChange(RECORDS, 1, b"lost", b"v")])
    for segment in path.parent.glob("*.log.*"):
        segment.unlink()
    with closing(LoggedEngine(path)) as engine:
        assert verdict(engine, WHOLE) is Integrity.DIFFERS
        engine.scrub.accept(WHOLE)
        assert verdict(engine, WHOLE) is Integrity.INTACT


def test_a_newer_format_is_rejected(path: Path):
    with closing(LoggedEngine(path)) as engine:
        engine._tables.database._db.put(b"\xfe", b"\x02")
    with pytest.raises(StorageError, match="has format 2"):
        LoggedEngine(path)


def test_only_a_long_scan_reads_its_file_ahead(engine: LoggedEngine, monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.engines.rocksdb.database._load_file", load := Mock())
    for size_bytes, limit, reads in ((0, 100, 0), (600_000, 30, 0), (600_000, 100, 1)):
        engine._tables._long_scans.clear()
        store(engine, {b"last": bytes(size_bytes)})
        start = b""
        while start is not None:
            engine.warm(RECORDS, 1, ALL_KEYS.after(start), limit)
            start = engine.scan(RECORDS, 1, start, limit).next_start
        assert load.call_count == reads


def test_a_stalled_write_waits_outside_rocksdb(engine: LoggedEngine, monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.engines.rocksdb.database.STALL_POLLS_MAX", 2)
    database = engine._tables.database
    database._db.set_options({"write_buffer_size": "65536"})
    threads = sys.modules["rocksdict"].Env()
    threads.set_high_priority_background_threads(0)
    threads.set_low_priority_background_threads(0)
    try:
        with pytest.raises(StorageError, match="compactions are too slow"):
            store(engine, {b"%d" % number: bytes(1_100_000) for number in range(6)})
    finally:
        threads.set_high_priority_background_threads(1)
        threads.set_low_priority_background_threads(1)
    monkeypatch.undo()
    while engine.checkpoint():
        pass
    engine._check()


@pytest.mark.parametrize("free", [0, 1])
def test_writes_resume_after_a_shortage_of_file_descriptors(engine: LoggedEngine, free: int):
    engine._tables.database._db.set_options({"write_buffer_size": "65536"})
    engine.apply([RowChange(RECORDS, 2, b"%d" % number, bytes(1_100_000)) for number in range(6)])
    engine.checkpoint(1)
    with free_descriptors(free):
        for _ in range(2):
            with pytest.raises(StorageError, match="Too many open files"):
                engine._move_all()
            assert engine.get(RECORDS, 1, b"0001") == ROWS[b"0001"]
    engine._move_all()
    engine._check()
    assert engine.stats().records == len(ROWS) + 6


@pytest.mark.skipif(not os.path.exists("/proc/self/mem"), reason="needs a file that gives EIO")
def test_a_bad_sector_counts_as_damage(engine: LoggedEngine, path: Path):
    (file,) = path.resolve().glob("*.sst")
    (link,) = [each for each in Path("/proc/self/fd").iterdir() if each.resolve() == file]
    with open("/proc/self/mem", "rb") as unreadable:
        os.dup2(unreadable.fileno(), int(link.name), inheritable=False)
    assert verdict(engine) is Integrity.MALFORMED
    with pytest.raises(DamagedStore):
        engine.get(RECORDS, 1, b"0200")


@pytest.mark.parametrize("code", [errno.EDQUOT, errno.EFBIG])
def test_writes_resume_after_a_quota_has_ended(engine: LoggedEngine, code: int):
    database = engine._tables.database
    database._db = Stuck(database._db, f"IO error: While appending to file: {os.strerror(code)}")
    with pytest.raises(StorageError):
        store(engine, ROWS, partition=2)
    engine._move_all()
    engine._check()


class Stuck:
    """An instance of RocksDB after a failed write, whose error it repeats."""

    def __init__(self, instance, error: str) -> None:
        self._instance, self._error = instance, error

    def __getattr__(self, name: str):
        return getattr(self._instance, name)

    def write(self, batch, options) -> None:
        raise OSError(self._error)


def test_the_space_of_deleted_values_comes_back(engine: LoggedEngine, path: Path):
    store(engine, {b"large": os.urandom(3_000_000)})
    engine._tables.database._db.flush()
    store(engine, {b"large": b"a tombstone"})
    engine._tables.database._compaction.join()
    assert sum(file["size"] for file in engine._tables.database._db.live_files()) < 100_000


FULL_DISK = """
import contextlib, os, time, pytest
from dynamo_py.errors import DiskFull
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine

def move_all():
    while engine.checkpoint():
        pass

engine, value = LoggedEngine("store.rocksdb"), os.urandom(1_000_000)
engine.apply([RowChange(Space.RECORDS, 1, b"%d" % number, value) for number in range(45)])
engine.checkpoint()
with contextlib.suppress(OSError), open("ballast", "wb", buffering=0) as ballast:
    while True:
        ballast.write(value)
for _ in range(2):
    pytest.raises(DiskFull, move_all)
assert engine.get(Space.RECORDS, 1, b"0") == value
os.unlink("ballast")
while engine.log_bytes:  # RocksDB looks for free space every five seconds.
    with contextlib.suppress(DiskFull):
        move_all()
    time.sleep(0.1)
engine.close()
engine = LoggedEngine("store.rocksdb")
engine._check()
assert engine.stats().records == 45
engine.close()
"""


@pytest.mark.slow
def test_checkpoints_resume_after_a_full_disk(tmp_path: Path):
    run_on_small_disk(tmp_path, "250m", "-c", FULL_DISK)
