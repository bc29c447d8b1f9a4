"""Salvage of RocksDB stores with several versions of their rows, against a dictionary."""

from __future__ import annotations

import random
import shutil
from contextlib import closing

import pytest

from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from killed_stores import copy_as_killed

pytest.importorskip("rocksdict")

from dynamo_py.storage.salvage.rocksdb import copy_rocksdb_rows

NAME = "store.rocksdb"
BLOCK_ROWS = 40
_bytes = random.Random(1).randbytes
OLD = {b"%04d" % number: _bytes(100) for number in range(900)} | {b"large": _bytes(40_000)}
NEW = {b"%04d" % number: _bytes(100) if number % 4 else None for number in range(0, 900, 5)}
UNFLUSHED, LOGGED = {b"0101": _bytes(100)}, {b"0102": b"logged", b"0103": None}
MODEL = {key: value for key, value in (OLD | NEW | UNFLUSHED | LOGGED).items() if value}


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    """A store with rows in two SST files, in RocksDB's log and in the commit log."""
    directory = tmp_path_factory.mktemp("live")
    with closing(LoggedEngine(directory / NAME)) as engine:
        for rows in (OLD, NEW, UNFLUSHED, LOGGED):
            engine._tables.database._db.flush()
            engine._move_all()
            engine.apply([RowChange(Space.RECORDS, 1, *row) for row in rows.items()])
        return copy_as_killed(directory, tmp_path_factory.mktemp("killed") / "data")


@pytest.fixture
def store(healthy, tmp_path):
    return shutil.copytree(healthy, tmp_path / "old") / NAME


def contents(store):
    return {file: file.read_bytes() for file in store.parent.rglob("*") if file.is_file()}


def damage(store, value):
    for file, content in contents(store).items():
        file.write_bytes(content.replace(value[20:40], bytes(20)))


def salvaged(store, unlisted=False):
    before, new = contents(store), store.parent.with_name("new")
    new.mkdir()
    result = copy_rocksdb_rows(store, new / NAME, lambda share: None, copies_unlisted=unlisted)
    assert contents(store) == before
    assert all(file.name.startswith(NAME) for file in new.iterdir())
    with closing(LoggedEngine(new / NAME)) as engine:
        engine._check()
        rows = dict(engine.scan(Space.RECORDS, 1, b"", 9999).rows)
    shutil.rmtree(new)
    assert rows == MODEL or not result.is_complete
    return result, rows


def test_a_healthy_store_is_copied_completely(store):
    assert salvaged(store)[0].is_complete


@pytest.mark.parametrize("keys", [[b"0001"], [b"0301", b"0401", b"0701"], [b"large"]])
def test_only_the_rows_of_damaged_blocks_are_lost(store, keys):
    for key in keys:
        damage(store, OLD[key])
    result, rows = salvaged(store)
    lost = MODEL.keys() - rows.keys()
    assert rows.items() < MODEL.items()
    assert len(lost) <= BLOCK_ROWS * len(keys)
    assert not lost & NEW.keys()
    assert result.expected[Space.RECORDS].rows - result.copied[Space.RECORDS].rows == len(lost)


def test_versions_that_a_damaged_block_has_replaced_are_copied_only_on_request(store):
    damage(store, NEW[b"0405"])
    result, rows = salvaged(store)
    assert rows.items() < MODEL.items()
    assert len(MODEL) - len(rows) <= result.doubts < 2 * BLOCK_ROWS
    _, rows = salvaged(store, unlisted=True)
    assert rows[b"0405"] == OLD[b"0405"]
    assert rows.keys() > MODEL.keys()


@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*", "*.log", "*.sst"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_store_that_does_not_open_is_rebuilt_from_its_intact_files(store, pattern, is_removed):
    file = max(store.glob(pattern))
    file.write_bytes(file.read_bytes()[:10])
    if is_removed:
        file.unlink()
    result, rows = salvaged(store)
    lost = {"*.log": UNFLUSHED, "*.sst": NEW}.get(pattern, {})
    assert not result.is_complete
    assert rows == MODEL | {key: OLD[key] for key in lost}


def test_the_commit_log_is_salvaged_without_any_tables(store):
    shutil.rmtree(store)
    assert salvaged(store)[1] == {b"0102": b"logged"}


@pytest.mark.slow
def test_no_damaged_index_footer_or_manifest_causes_a_silent_loss(store):
    for file in [*store.glob("*.sst"), *store.glob("MANIFEST-*"), *store.glob("*.log")]:
        content = file.read_bytes()
        for at in (-(step**2) for step in range(1, 58, 7) if step**2 <= len(content)):
            flipped = bytearray(content)
            flipped[at] ^= 4
            file.write_bytes(flipped)
            assert salvaged(store)[1][b"0102"] == b"logged"
        file.write_bytes(content)


def test_a_manifest_that_has_lost_its_last_file_is_noticed(store):
    with closing(LoggedEngine(store)) as engine:
        engine._move_all()
        engine._tables.database._db.flush()
        manifest = max(store.glob("MANIFEST-*"))
        outdated = manifest.read_bytes()
        engine._tables.apply([RowChange(Space.RECORDS, 2, b"k", b"v")])
        engine._tables.database._db.flush()
        engine._tables.sync()
        killed = copy_as_killed(store.parent, store.parent.with_name("killed")) / NAME
    for log in sorted(killed.glob("*.log"))[:-1]:
        log.unlink()
    (killed / manifest.name).write_bytes(outdated)
    with pytest.raises(DamagedStore, match="not listed"):
        LoggedEngine(killed)
    assert salvaged(killed)[0].copied[Space.RECORDS].rows == len(MODEL) + 1
