"""Copying the rows of a store whose files are damaged."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.commit_log import segment_paths
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.storage.salvage.pages import (
    INDEX_INTERIOR,
    INDEX_LEAF,
    SECTOR_BYTES,
    TABLE_LEAF,
    read_sectors,
)
from dynamo_py.storage.salvage.rows import copy_rows

PARTITIONS = range(-1, 3)


def rows_in(engine):
    return {
        (space, partition, key): value
        for space in Space
        for partition in PARTITIONS
        for key, value in engine.scan(space, partition, b"", 10_000).rows
    }


def write(engine, random, count, *, deleted_share=0.0):
    changes = []
    for number in random.sample(range(500), count):
        space = Space.RECORDS if number % 8 else random.choice(list(Space))
        value = random.randbytes(random.choice([0, 5, 40, 200, 200, 200, 1950, 200, 200, 40]))
        value = random.randbytes(20_000) if number % 97 == 0 else value
        value = None if random.random() < deleted_share else value
        changes.append(RowChange(space, PARTITIONS[number % 4], b"key-%03d" % number, value))
    engine.apply(changes)


def checkpoint(engine):
    while engine.checkpoint():
        pass


@pytest.fixture(scope="module", params=["inline", "large table"])
def healthy(request, tmp_path_factory):
    """A store with free pages that still contain overwritten and deleted rows, and its rows."""
    path, random = tmp_path_factory.mktemp("healthy") / "store", Random(1)
    with closing(LoggedEngine(path, "none")) as engine:
        if request.param == "large table":
            engine.allow_large_table()
        for deleted_share in (0, 0.1, 0.7):
            write(engine, random, 400, deleted_share=deleted_share)
            checkpoint(engine)
        rows = rows_in(engine)
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA freelist_count").fetchone()[0] > 3
    for segment in segment_paths(path):
        segment.unlink()
    return path, rows


@pytest.fixture
def store(healthy, tmp_path):
    return shutil.copy(healthy[0], tmp_path / "store")


def salvaged(store, merge=max, **options):
    """Return the result of salvaging a store, and the rows of the copy."""
    shutil.rmtree(directory := store.parent / "new", ignore_errors=True)
    directory.mkdir()
    result = copy_rows(store, directory / "store", merge, lambda share: None, **options)
    with closing(LoggedEngine(directory / "store", "none")) as engine:
        engine._check()
        return result, rows_in(engine)


def check_damage(store, rows, content, start, replacement):
    """Check that only the rows on the damaged page are lost, and that their loss is reported."""
    store.write_bytes(content[:start] + replacement + content[start + len(replacement) :])
    result, found = salvaged(store)
    assert found.items() <= rows.items()
    assert not result.is_complete or found == rows
    page = content[start // PAGE_BYTES * PAGE_BYTES :][:PAGE_BYTES]
    for address in rows.keys() - found.keys():
        value = rows[address]
        parts = [value[at : at + 8] for at in range(0, len(value), 500)] + [value[-8:]]
        assert address[2] in page or (len(value) > 1000 and any(each in page for each in parts))
    return len(rows) - len(found)


def test_a_healthy_store_is_copied_without_the_rows_of_free_pages(healthy, store):
    result, found = salvaged(store)
    assert (result.is_complete, found) == (True, healthy[1])


def test_a_row_is_copied_if_sqlite_ignores_the_damaged_bit_of_its_offset(healthy, store):
    content = bytearray(store.read_bytes())
    for start in range(2 * PAGE_BYTES, len(content), PAGE_BYTES):
        if content[start] == 10:  # A leaf, whose first offset follows a header of 8 bytes.
            content[start + 8] |= 0x40
    store.write_bytes(content)
    assert salvaged(store)[1] == healthy[1]


@pytest.mark.slow
def test_a_zeroed_page_costs_only_its_own_rows(healthy, store):
    content = store.read_bytes()
    for start in range(0, len(content), PAGE_BYTES):
        check_damage(store, healthy[1], content, start, bytes(PAGE_BYTES))


@pytest.mark.slow
def test_a_flipped_bit_costs_at_most_one_row_unless_it_hits_the_count_of_rows(healthy, store):
    content, random = store.read_bytes(), Random(2)
    for _ in range(40):
        within = random.choice([0, 8, 9, 13, random.randrange(5, PAGE_BYTES)])
        start = random.randrange(len(content) // PAGE_BYTES) * PAGE_BYTES + within
        flipped = bytes([content[start] ^ 1 << random.randrange(8)])
        assert check_damage(store, healthy[1], content, start, flipped) <= 1


def test_an_unreadable_sector_is_skipped(healthy, store, monkeypatch):
    address, value = next(row for row in healthy[1].items() if len(row[1]) == 200)
    content, read = store.read_bytes(), os.pread
    bad = [at for at in range(len(content)) if content.startswith(value, at)]

    def pread(file, size_bytes, at):
        if any(at <= each < at + size_bytes for each in bad):
            raise OSError(errno.EIO, "Input/output error")
        return read(file, size_bytes, at)

    monkeypatch.setattr(os, "pread", pread)
    result, found = salvaged(store)
    assert (result.is_complete, address in found) == (False, False)
    assert len(found) > len(healthy[1]) // 2


def test_the_files_of_a_killed_process_are_complete(store, tmp_path):
    random = Random(3)
    (killed := tmp_path / "killed").mkdir()
    with closing(LoggedEngine(store)) as engine, closing(sqlite3.connect(store)) as reader:
        # The open snapshot keeps the pages in SQLite's write-ahead log.
        reader.executescript("BEGIN; SELECT count(*) FROM totals")
        write(engine, random, 100, deleted_share=0.3)
        checkpoint(engine)
        write(engine, random, 100, deleted_share=0.3)
        for path in tmp_path.glob("store*"):
            shutil.copy(path, killed)
        rows = rows_in(engine)
    result, found = salvaged(killed / "store")
    assert (result.is_complete, result.batches, found) == (True, 1, rows)


@pytest.mark.parametrize("lost", range(3))
def test_a_damaged_batch_of_the_log_is_counted_and_the_others_are_applied(healthy, store, lost):
    batches = [RowChange(Space.RECORDS, 0, b"late-%d" % number, b"v") for number in range(3)]
    with closing(LoggedEngine(store)) as engine:
        for change in batches:
            engine.apply([change])
    for segment in segment_paths(store):
        segment.write_bytes(segment.read_bytes().replace(b"late-%d" % lost, b"broken"))
    result, found = salvaged(store)
    assert (result.is_complete, result.batches, result.lost_batches) == (False, 2, 1)
    del batches[lost]
    assert found == healthy[1] | {(Space.RECORDS, 0, each.key): b"v" for each in batches}


def break_lists_of_records(store):
    content = bytearray(store.read_bytes())
    for start in range(0, len(content), PAGE_BYTES):
        if b"key-" in content[start : start + PAGE_BYTES]:
            content[start : start + 8] = bytes(8)
    store.write_bytes(content)


def test_unlisted_records_count_as_complete_only_if_the_sums_confirm_them(tmp_path):
    with closing(LoggedEngine(store := tmp_path / "store", "none")) as engine:
        engine.apply([RowChange(Space.RECORDS, 0, b"key-1", b"v")])
        checkpoint(engine)
    with closing(sqlite3.connect(without_sums := shutil.copy(store, tmp_path / "old"))) as old, old:
        old.execute("DELETE FROM sums")
    for each in (store, without_sums):
        break_lists_of_records(each)
        result, found = salvaged(each, copies_unlisted=True)
        assert (len(found), result.is_complete) == (1, each is store)


@pytest.mark.parametrize("are_unlisted", [False, True])
def test_two_versions_of_a_record_are_merged(tmp_path, are_unlisted):
    store, keys = tmp_path / "store", [b"key-%03d" % number for number in range(100)]
    versions = []
    for value in (b"a" * 100, b"b" * 400):  # Longer values move most rows to new pages.
        with closing(LoggedEngine(store)) as engine:
            engine.apply([RowChange(Space.RECORDS, 0, key, value) for key in keys])
            checkpoint(engine)
        versions.append(store.read_bytes())
    old, new = versions
    start = old.rindex(keys[1]) // PAGE_BYTES * PAGE_BYTES
    end = start + PAGE_BYTES
    store.write_bytes(new[:start] + old[start:end] + new[end:])
    if are_unlisted:
        listed = salvaged(store)[1]
        break_lists_of_records(store)
        assert salvaged(store, copies_unlisted=True)[1].items() >= listed.items()
    result, found = salvaged(store, lambda *values: b"merged", copies_unlisted=are_unlisted)
    assert (result.differs, result.is_complete) == (True, False)
    assert b"merged" in found.values()


@pytest.mark.slow
def test_the_records_of_a_page_without_its_list_are_copied_only_on_request(healthy, store):
    content, gained = store.read_bytes(), 0
    records = {each for each in healthy[1] if each[0] is Space.RECORDS}
    for start in range(2 * PAGE_BYTES, len(content), PAGE_BYTES):
        if content[start] in (INDEX_LEAF, INDEX_INTERIOR):
            store.write_bytes(content[:start] + bytes(12) + content[start + 12 :])
            listed = salvaged(store)[1]
            result, found = salvaged(store, copies_unlisted=True)
            assert listed.items() <= found.items()
            assert records <= found.keys()
            assert found == healthy[1] or not result.is_complete
            gained += len(found) - len(listed)
    assert gained >= len(records)


@pytest.mark.parametrize("page_bytes", [4096, 16384])
def test_a_wrong_page_size_in_the_header_costs_no_row(healthy, store, page_bytes):
    assert check_damage(store, healthy[1], store.read_bytes(), 16, page_bytes.to_bytes(2)) == 0


def test_a_lowered_count_of_rows_costs_no_row(healthy, store):
    content = bytearray(store.read_bytes())
    for start in range(2 * PAGE_BYTES, len(content), PAGE_BYTES):
        if content[start] in (INDEX_LEAF, INDEX_INTERIOR, TABLE_LEAF):
            content[start + 4] //= 2
    store.write_bytes(content)
    result, found = salvaged(store)
    assert (result.is_complete, found) == (True, healthy[1])


def test_a_read_that_ends_before_a_bad_sector_continues_after_it(monkeypatch):
    def pread(file, size_bytes, at):
        if at // SECTOR_BYTES == 1:
            raise OSError(errno.EIO, "Input/output error")
        return b"x" * (min(size_bytes, SECTOR_BYTES - at) if at < SECTOR_BYTES else size_bytes)

    monkeypatch.setattr(os, "pread", pread)
    found = read_sectors(0, SECTOR_BYTES - 1, SECTOR_BYTES + 2)
    assert found == b"x" + bytes(SECTOR_BYTES) + b"x"


@pytest.mark.parametrize("bit", [8, 64])
def test_a_raised_count_of_batches_discards_no_batch_of_the_log(store, bit):
    with closing(LoggedEngine(store, "none")) as engine:
        for number in range(6):
            engine.apply([RowChange(Space.RECORDS, 0, b"late-%d" % number, b"v")])
        rows = rows_in(engine)
    with closing(sqlite3.connect(store)) as connection:
        count, last = connection.execute("SELECT rows, bytes FROM totals").fetchone()
    old, new = (bytes([4, 0, 1, 1, each, last]) for each in (count, count | bit))
    content = store.read_bytes()
    assert old in content
    store.write_bytes(content.replace(old, new))
    assert salvaged(store)[1] == rows
    with closing(LoggedEngine(store, "none")) as engine:
        assert rows_in(engine) == rows


def test_a_run_is_not_lost_with_the_totals(store):
    with closing(LoggedEngine(store)) as engine:
        engine.apply_run([RowChange(Space.RECORDS, 1, key, b"v") for key in (b"a", b"b")], [])
        engine.apply_with_receipt([])
    with closing(sqlite3.connect(store)) as connection, connection:
        connection.execute("DELETE FROM totals")
    assert salvaged(store)[0].lost_batches == 0
