"""Inline reads of an engine's files, compared with a dictionary."""

from __future__ import annotations

import errno
import mmap
import os
import random
import shutil
import sqlite3
from contextlib import ExitStack, closing, suppress
from itertools import product

import pytest

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.storage.engine import ALL_KEYS, Erasure, RowChange, Space
from dynamo_py.storage.engines import logged
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.inline_reads import index_file, publisher, reader, table_file
from dynamo_py.storage.inline_reads.index_file import UNKNOWN
from dynamo_py.storage.inline_reads.publisher import IndexPublisher
from dynamo_py.storage.inline_reads.reader import StoreReader

RING = 7
ZEROED, FLIPPED = bytes(256), bytes(byte ^ 4 for byte in range(256))


def rows(values):
    return [RowChange(Space.RECORDS, 0, key, value) for key, value in values.items()]


class Store(ExitStack):
    """An engine with one partition, its index and a reader."""

    def __init__(self, directory, durability="none"):
        super().__init__()
        self.path, self._durability = directory / "store.sqlite3", durability
        self.now_s = 0.0
        self.restart()

    def restart(self):
        self.close()
        self.engine = self.enter_context(closing(LoggedEngine(self.path, self._durability)))
        self.engine.allow_large_table()
        self.index = self.enter_context(closing(IndexPublisher(self.path)))
        self.enter_context(self.engine.observed_by(self.index))
        self.index.describe("n", 1)
        self.index.admit(RING)
        self.reader = StoreReader(self.path, lambda: self.now_s)

    def write(self, values):
        self.engine.apply([RowChange(Space.META, 0, b"k", b"no record"), *rows(values)])

    def checkpoint(self):
        while self.engine.checkpoint() or self.engine.log_bytes:
            pass

    def read(self, key):
        return self.reader.read(key, RING)


@pytest.fixture
def store(tmp_path):
    with Store(tmp_path) as opened:
        yield opened


def no_space(*arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("is_cramped", [False, True])
def test_a_reader_agrees_with_a_dictionary(tmp_path, monkeypatch, is_cramped):
    monkeypatch.setattr(index_file, "SLOTS", 8)
    monkeypatch.setattr(index_file, "MAPPED_BYTES", 8 * (index_file.FIRST_SLOT + 8))
    if is_cramped:  # Entries are overwritten, tags collide, and starts skip the log.
        monkeypatch.setattr(index_file, "ENTRIES_MAX", 16)
        monkeypatch.setattr(index_file, "TAG_SHIFT", 62)
        monkeypatch.setattr(logged, "REPORTED_ROWS_MAX", 20)
        monkeypatch.setattr(reader, "CACHE_BYTES_MAX", 5000)
    choose, model, answered = random.Random(1), {}, 0
    keys = [b"k%d" % number for number in range(40)]
    with Store(tmp_path) as store:
        for _ in range(200):
            chosen = sorted(choose.sample(keys, choose.randint(1, 5)))
            values = {key: choose.randbytes(choose.choice((0, 9, 3000))) or None for key in chosen}
            steps = ["write", "checkpoint", "restart", "run", "erase", "full"]
            (step,) = choose.choices(steps, [40, 40, 2, *[2 * is_cramped] * 3])
            if step == "checkpoint":
                store.engine.checkpoint(choose.randint(1, 60))
            elif step == "restart":
                store.restart()
            elif step == "erase":
                store.engine.apply_erasure(Erasure(Space.RECORDS, 0, ALL_KEYS), [])
                model.clear()
            elif step == "run":
                store.engine.apply_run(rows(values), [])
                model |= values
            else:
                with monkeypatch.context() as patched:
                    if step == "full":
                        patched.setattr(store.index, "_write", no_space)
                    store.write(values)
                model |= values
            if store.engine.lacks_receipt:
                assert {store.read(key) for key in keys} == {UNKNOWN}
                store.engine.apply_with_receipt([])
            for key in choose.sample(keys, 10):
                found = store.read(key)
                assert found is UNKNOWN or found == model.get(key)
                answered += found is not UNKNOWN
    assert 1000 < answered < 2000 if is_cramped else answered == 2000


@pytest.mark.parametrize("error", [None, OSError(errno.EIO, "I/O error")])
def test_a_write_is_visible_after_its_sync_and_before_its_acknowledgement(tmp_path, error):
    with Store(tmp_path, "commit") as store:
        store.write({b"k": b"old"})
        seen = []

        def sync(file, end):
            seen.append(store.read(b"k"))
            end(error)

        batch = rows({b"k": b"new"})
        store.engine.begin_commit(batch, sync, lambda _: seen.append(store.read(b"k")))
    assert seen == [b"old", b"old" if error else b"new"]


def test_a_large_value_is_left_to_the_node(store):
    store.write({b"large": b"old", b"small": b"old"})
    store.write({b"small": b"new", b"large": bytes(LARGE_VALUE_BYTES)})
    assert (store.read(b"large"), store.read(b"small")) == (UNKNOWN, UNKNOWN)
    store.checkpoint()
    assert (store.read(b"large"), store.read(b"small")) == (UNKNOWN, b"new")


def test_a_read_that_overlaps_with_a_checkpoint_is_discarded(store, monkeypatch):
    look_up = table_file._Connection.look_up

    def overlapping(*arguments):
        store.checkpoint()
        return look_up(*arguments)

    store.write({b"other": b"value"})
    monkeypatch.setattr(table_file._Connection, "look_up", overlapping)
    assert store.read(b"k") is UNKNOWN


def test_rows_that_an_outside_reader_keeps_in_sqlites_log_are_left_to_the_node(store):
    with closing(sqlite3.connect(store.path, isolation_level=None)) as outside:
        outside.execute("BEGIN")
        outside.execute("SELECT count(*) FROM records").fetchall()
        store.write({b"k": b"value"})
        store.checkpoint()
        assert store.read(b"k") is UNKNOWN
    store.write({b"other": b"value"})
    store.checkpoint()
    assert store.read(b"k") == b"value"


@pytest.mark.parametrize("is_in_tables", [False, True])
@pytest.mark.parametrize("text", [b"middle", b"precious"])
def test_a_damaged_key_or_value_is_left_to_the_node(store, text, is_in_tables):
    store.write({b"first": b"1", b"middle": b"precious", b"z": b"3"})
    if is_in_tables:
        store.checkpoint()
    for path in [store.path] if is_in_tables else store.path.parent.glob("*.log.*"):
        path.write_bytes(path.read_bytes().replace(text, text[:-1] + b"!"))
    assert [store.read(key) for key in (b"a", b"first", b"middle")] == [None, b"1", UNKNOWN]


@pytest.mark.parametrize("start", [8 * index_file.FIRST_SLOT, index_file.MAPPED_BYTES])
@pytest.mark.parametrize("damage", [ZEROED, FLIPPED], ids=["zeroed", "flipped"])
def test_a_damaged_index_hides_no_write(store, start, damage):
    store.write({b"k": b"old"})
    store.checkpoint()
    store.write({b"k": b"new", b"added": b"new"})
    with store.path.with_name("log.index").open("r+b") as file:
        os.pwrite(file.fileno(), file.read()[start:].translate(damage), start)
    assert (store.read(b"k"), store.read(b"added")) == (UNKNOWN, UNKNOWN)


def test_no_flipped_bit_in_the_header_changes_a_read(store):
    store.write({b"k": b"old", b"moved": b"new"})
    store.checkpoint()
    store.write({b"k": b"new"})
    with store.path.with_name("log.index").open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        for offset, bit in product(range(index_file.NAME_OFFSET), (1, 128)):
            data[offset] ^= bit
            with suppress(OSError):
                fresh = reader.StoreReader(store.path, lambda: 0.0)
                assert {fresh.read(key, RING) for key in (b"k", b"moved")} <= {b"new", UNKNOWN}
            data[offset] ^= bit


@pytest.mark.parametrize("word", [index_file.GENERATION, index_file.TABLES_VERSION])
def test_no_flipped_bit_gives_a_valid_version(store, word):
    words = store.index._words
    for value, bit in product((0, words[word]), range(64)):
        words[word] = value ^ 1 << bit
        assert store.read(b"k") is UNKNOWN


def test_a_slow_disk_is_left_to_the_node_for_a_while(store, monkeypatch):
    def slow(*arguments):
        store.now_s += 1

    monkeypatch.setattr(table_file._Connection, "look_up", slow)
    assert [store.read(key) for key in (b"a", b"b", b"a")] == [None, UNKNOWN, None]
    store.now_s += reader.SLOW_DISK_S
    assert store.read(b"b") is None


def test_a_reader_needs_admission_the_ring_and_a_running_node(store):
    store.write({b"k": b"value"})
    assert (store.read(b"k"), store.reader.read(b"k", RING + 1)) == (b"value", UNKNOWN)
    store.index.admit(None)
    assert (store.read(b"k"), store.reader.is_current()) == (UNKNOWN, True)
    store.index.admit(RING)
    store.close()
    assert (store.read(b"k"), store.reader.is_current()) == (UNKNOWN, False)
    assert not store.path.with_name("log.index").exists()


def test_an_index_without_its_lock_is_not_trusted(store, tmp_path_factory):
    """A kill leaves such an index, and an older release that takes over does not remove it."""
    store.write({b"k": b"value"})
    copy = shutil.copytree(store.path.parent, tmp_path_factory.mktemp("copy"), dirs_exist_ok=True)
    assert StoreReader(copy / store.path.name, float).read(b"k", RING) is UNKNOWN


def test_a_new_node_invalidates_an_index_that_is_still_locked(store):
    publisher._retire(store.path.with_name("log.index"))
    assert (store.read(b"k"), store.reader.is_current()) == (UNKNOWN, False)


def test_the_index_has_neither_keys_nor_values(store):
    store.write({b"secret key": b"secret value"})
    assert b"secret" not in store.path.with_name("log.index").read_bytes()


def test_checkpoints_leak_no_descriptors_in_the_nodes_process(store):
    counts = []
    for number in range(6):
        store.write({b"k": b"%d" % number})
        store.checkpoint()
        assert store.read(b"k") == b"%d" % number
        counts.append(len(os.listdir("/dev/fd")))
    assert counts[-1] <= counts[1]
