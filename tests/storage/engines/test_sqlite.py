"""The SQLite tables: format, damage, errors, checkpoints and snapshots."""

from __future__ import annotations

import ctypes
import os
import random
import shutil
import sqlite3
import threading
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import pytest

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, DiskFull, DynamoError, StorageError, SyncFailed
from dynamo_py.storage.engine import SCAN_BYTES_MAX, DamagedStore, KeyRange, RowChange, Space
from dynamo_py.storage.engines import sqlite as sqlite_module
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite import (
    BULK_MIN,
    INLINE_BYTES_MAX,
    READ_ROWS_MAX,
    READ_VALUE_BYTES_MAX,
    WRITTEN_BYTES,
    SqliteTables,
    checksum,
)
from dynamo_py.storage.engines.sqlite_file import (
    APPLICATION_ID,
    BATCHES,
    CACHE_BYTES,
    FORMAT_VERSION,
    FORMAT_WITH_LARGE_TABLE,
    LARGE_TABLE,
    PAGE_BYTES,
    translated,
)


def put(key: bytes, value: bytes, partition: int = 1) -> RowChange:
    return RowChange(Space.RECORDS, partition, key, value)


def refused(path: Path) -> str:
    with pytest.raises(StorageError) as error:
        SqliteTables(path)
    assert "\n" not in error.value.message
    return error.value.message


def edit(path: Path, statement: str) -> None:
    """Change the file from outside."""
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(statement)


def write_batches(engine: SqliteTables, count: int) -> None:
    for number in range(count):
        engine.apply([put(b"%06d" % (number * 16 + row), bytes(200)) for row in range(16)])


def starts_its_log_over(engine: SqliteTables) -> bool:
    """Whether SQLite writes to the front of its log after a checkpoint."""

    def frames() -> int:
        _, count, _ = engine._writer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        assert isinstance(count, int)
        return count

    before = frames()
    engine.checkpoint()
    engine.apply([put(b"one more", b"")])
    return frames() < before


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "a store #1?.sqlite3"


def test_a_new_file_has_the_current_format(path: Path):
    with closing(SqliteTables(path)):
        pass
    with closing(sqlite3.connect(path)) as connection:
        settings = {
            name: connection.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("page_size", "journal_mode", "application_id", "user_version")
        }
    assert settings == {
        "page_size": PAGE_BYTES,
        "journal_mode": "wal",
        "application_id": APPLICATION_ID,
        "user_version": FORMAT_VERSION,
    }


def test_rows_and_counts_survive_closing_and_opening(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1"), put(b"b", b"22"), RowChange(Space.HINTS, 2, b"h", b"333")])
        before = engine.stats()
    with closing(SqliteTables(path)) as engine:
        assert engine.get(Space.RECORDS, 1, b"b") == b"22"
        after = engine.stats()
        engine._check()
    assert (after.records, after.hints, after.bytes) == (2, 1, 9)
    assert (after.records, after.hints, after.bytes) == (
        before.records,
        before.hints,
        before.bytes,
    )


def test_the_number_of_batches_survives_later_syncs_and_restarts(path: Path):
    for number in range(3):
        with closing(SqliteTables(path)) as engine:
            assert engine.sequence == 5 * number
            engine.apply([put(b"a", b"1")])
            engine.sync(5 * (number + 1))
            engine.apply([put(b"a", b"2")])
            engine.sync()
            assert engine.sequence == 5 * (number + 1)
            engine._check()


def test_an_older_copy_of_the_file_has_a_lower_number_of_batches(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.sync(1)
    copy = path.read_bytes()
    with closing(SqliteTables(path)) as engine:
        engine.sync(2)
    path.write_bytes(copy)
    with closing(SqliteTables(path)) as engine:
        assert engine.sequence == 1


def test_a_write_without_memory_is_an_error_of_the_store(path: Path):
    with (
        closing(SqliteTables(path)) as engine,
        pytest.raises(StorageError, match="not read or written: out of memory: ulimit -v is"),
        engine._translating(),
    ):
        raise MemoryError


def test_a_damaged_row_is_named_and_the_others_are_read(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(key, b"value") for key in (b"a", b"b", b"c")])
    edit(path, "UPDATE records SET value = CAST('vaLue' AS BLOB) WHERE key = CAST('b' AS BLOB)")
    with closing(SqliteTables(path)) as engine:
        assert engine.get(Space.RECORDS, 1, b"a") == b"value"
        with pytest.raises(Damaged, match="b'b'"):
            engine.get(Space.RECORDS, 1, b"b")
        found = engine.get_records([(1, key) for key in (b"a", b"b", b"b", b"d")])
        assert found == {(1, b"a"): b"value", (1, b"d"): None}
        page = engine.scan(Space.RECORDS, 1, b"", 10)
        assert [key for key, _ in page.rows] == [b"a", b"c"]
        assert page.damaged_keys == (b"b",)
        assert engine.scan(Space.RECORDS, 1, b"", 2).next_start == b"b"

        engine.apply([put(b"b", b"whole again")])
        assert engine.get(Space.RECORDS, 1, b"b") == b"whole again"
        assert engine.scan(Space.RECORDS, 1, b"", 10).damaged_keys == ()


@pytest.mark.parametrize("has_large_table", [False, True])
def test_reading_many_records_omits_large_ones_and_stops_at_a_total_size(path, has_large_table):
    value = bytes(READ_VALUE_BYTES_MAX)
    addresses = [(1, b"%03d" % number) for number in range(READ_ROWS_MAX + 1)]
    with closing(SqliteTables(path)) as engine:
        engine.allows_large_table = has_large_table
        engine.apply([put(b"large", value + b"!"), *(put(key, value) for _, key in addresses)])
        assert engine.get_records([(1, b"large"), addresses[0]]) == {addresses[0]: value}
        found = engine.get_records(addresses)
        assert found == dict.fromkeys(addresses[: SCAN_BYTES_MAX // len(value)], value)


def test_a_changed_byte_on_the_disk_is_noticed(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"the first value"), put(b"b", b"the second value")])
    content = path.read_bytes()
    assert content.count(b"the second value") == 1
    path.write_bytes(content.replace(b"the second value", b"the sebond value"))
    with closing(SqliteTables(path)) as engine:
        assert engine.get(Space.RECORDS, 1, b"a") == b"the first value"
        with pytest.raises(Damaged):
            engine.get(Space.RECORDS, 1, b"b")


@pytest.mark.parametrize("number", [BATCHES, *Space])
def test_a_missing_total_is_noticed_when_the_file_is_opened(path: Path, number: int):
    with closing(SqliteTables(path)):
        pass
    edit(path, f"DELETE FROM totals WHERE space = {int(number)}")
    assert "damaged" in refused(path)


def test_a_file_of_format_1_is_upgraded(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
        engine.sync(1)
    edit(path, "CREATE TABLE syncs (count INTEGER NOT NULL)")
    edit(path, f"INSERT INTO syncs SELECT rows FROM totals WHERE space = {BATCHES}")
    edit(path, f"DELETE FROM totals WHERE space = {BATCHES}")
    edit(path, "PRAGMA user_version = 1")
    for batches in (1, 2):
        with closing(SqliteTables(path)) as engine:
            assert engine.sequence == batches
            assert engine.get(Space.RECORDS, 1, b"a") == b"1"
            engine.sync(batches + 1)
            engine._check()


@pytest.mark.parametrize(
    "change",
    [
        "value = 'text'",
        "value = 7",
        "value = x''",
        "value = value || x'00'",  # This makes it text that cannot be decoded.
        "checksum = checksum + 1",
        "checksum = 'x'",
        "key = CAST('k2' AS BLOB)",
    ],
)
def test_damage_of_any_column_is_noticed(path: Path, change: str):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"k", b"\xff\xfe is no text")])
    edit(path, f"UPDATE records SET {change}")
    with closing(SqliteTables(path)) as engine:
        damaged = [
            key
            for partition in (1, 2)
            for key in engine.scan(Space.RECORDS, partition, b"", 10).damaged_keys
        ]
        assert len(damaged) == 1


def test_a_row_that_has_left_its_partition_is_noticed_in_both(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"k", b"v")])
    edit(path, "UPDATE records SET partition = 2")
    with closing(SqliteTables(path)) as engine:
        assert engine.scan(Space.RECORDS, 2, b"", 10).damaged_keys == (b"k",)
        with pytest.raises(DamagedStore, match="wrong partition"):
            engine.scan(Space.RECORDS, 1, b"", 10)


@pytest.mark.parametrize("flipped", [b"jey", b"oey"])
@pytest.mark.parametrize("position", [9, 19, 49])
@pytest.mark.parametrize("limit", [1, 2, 10])
def test_a_scan_does_not_resume_from_a_damaged_key(path: Path, limit, position, flipped):
    keys = [b"key%03d" % number for number in range(50)]
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(key, b"value") for key in keys])
    lost = keys.pop(position)
    path.write_bytes(path.read_bytes().replace(lost, flipped + lost[3:]))
    found, start = [], b""
    with closing(SqliteTables(path)) as engine:
        while start is not None and len(found) <= len(keys):
            page = engine.scan(Space.RECORDS, 1, start, limit)
            found, start = [*found, *dict(page.rows)], page.next_start
    assert found == keys


@pytest.mark.parametrize(("flipped", "is_reversed"), [(b"oey", False), (b"jey", True)])
@pytest.mark.parametrize("position", [9, 24, 40])
def test_a_damaged_key_does_not_end_a_range_early(path: Path, position, flipped, is_reversed):
    keys = sorted((b"key%03d" % number for number in range(50)), reverse=is_reversed)
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(key, b"value") for key in [b"a", *keys, b"z"]])
    lost = keys.pop(position)
    path.write_bytes(path.read_bytes().replace(lost, flipped + lost[3:]))
    within = KeyRange(b"key", b"kez", is_reversed)
    with closing(LoggedEngine(path)) as engine:
        for limit in (1, 10, 100):
            found, damaged, start = [], set(), b""
            for _ in range(2 * len(keys)):
                page = engine.scan(Space.RECORDS, 1, start, limit, within)
                found += dict(page.rows)
                damaged.update(page.damaged_keys)
                if (start := page.next_start) is None:
                    break
            assert (found, damaged, start) == (keys, {flipped + lost[3:]}, None)


@pytest.mark.parametrize("has_newer_row", [False, True])
def test_a_damaged_key_at_the_end_of_a_page_is_reported(path: Path, has_newer_row):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"key%03d" % number, b"value") for number in range(50)])
    path.write_bytes(path.read_bytes().replace(b"key009", b"oey009"))
    with closing(LoggedEngine(path)) as engine:
        if has_newer_row:
            engine.apply([put(b"key000", b"newer")])
        assert engine.scan(Space.RECORDS, 1, b"", 10).damaged_keys == (b"oey009",)


@pytest.mark.slow
@pytest.mark.parametrize("is_only_replica", [True, False])
def test_the_cheaper_scan_hides_no_flipped_bit_of_a_row(path: Path, is_only_replica):
    def undamaged(scan, *arguments):
        with suppress(DamagedStore):
            page = scan(Space.RECORDS, 2, *arguments)
            return None if page.damaged_keys else page
        return None

    keys, within = [b"i-row", b"k1row", b"k2row", b"k3row", b"m-row"], KeyRange(b"k", b"l")
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(key, b"value", 2) for key in keys])
    intact, noticed = path.read_bytes(), 0
    # Flip each row's header, partition and first bytes of the key, and the pointers to the rows.
    places = [intact.index(key) + offset for key in keys for offset in range(-6, 2)]
    pointers = places[0] // PAGE_BYTES * PAGE_BYTES + 8
    flips = list(product([*places, *range(pointers, pointers + 2 * len(keys))], (1, 4)))
    for at, mask in flips:
        content = bytearray(intact)
        content[at] ^= mask
        flipped = path.with_name(f"{at}-{mask}")
        flipped.write_bytes(content)
        with closing(SqliteTables(flipped)) as engine:
            engine.is_only_replica = is_only_replica
            page = undamaged(engine.scan, b"", 10, within)
            assert page in (None, undamaged(engine._scan_any, within, 10)), (at, mask)
            noticed += page is None
    assert 0 < noticed < len(flips)


@pytest.mark.slow
@pytest.mark.parametrize("is_only_replica", [True, False])
def test_a_scan_across_partitions_hides_no_damage_that_a_scan_finds(path: Path, is_only_replica):
    within, partitions = KeyRange(b"k", b"l"), [2, 3, 4, 5, 6]
    stored = {2: b"ikkm", 3: b"im", 4: b"k", 6: b"kkm"}
    rows = [
        put(b"%c%d%drow" % (first, partition, number), b"value", partition)
        for partition, firsts in stored.items()
        for number, first in enumerate(firsts)
    ]
    with closing(SqliteTables(path)) as engine:
        engine.apply(rows)
    intact, doubted = path.read_bytes(), 0
    # Flip each row's header, partition and first bytes of the key, and the pointers to the rows.
    places = [intact.index(row.key) + offset for row in rows for offset in range(-7, 2)]
    pointers = places[0] // PAGE_BYTES * PAGE_BYTES + 8
    flips = list(product([*places, *range(pointers, pointers + 2 * len(rows))], (1, 4)))
    for at, mask in flips:
        content = bytearray(intact)
        content[at] ^= mask
        flipped = path.with_name(f"{at}-{mask}")
        flipped.write_bytes(content)
        with closing(SqliteTables(flipped)) as engine:
            engine.is_only_replica = is_only_replica
            try:
                found = engine.scan_across(partitions, within, 10).rows
            except DamagedStore:
                found = dict.fromkeys(partitions)
            doubted += None in found.values()
            for partition in partitions:
                if (across := found.get(partition, [])) is not None:
                    page = engine.scan(Space.RECORDS, partition, b"", 10, within)
                    assert (list(page.rows), page.damaged_keys) == (across, ()), (at, mask)
    assert 0 < doubted < len(flips)


def test_a_long_missing_key_is_verified_once_and_is_not_kept(path: Path, monkeypatch):
    keys, verified = [b"k" * 1000 + end for end in (b"a", b"b")], []
    with closing(SqliteTables(path)) as engine:
        engine.is_only_replica = True
        monkeypatch.setattr(engine, "_damaged_at", lambda *address: verified.append(address[2]))
        assert [engine.get(Space.RECORDS, 2, key) for key in keys * 2] == [None] * 4
        assert verified == keys
        assert all(len(key) < 1000 for _, key in engine._verified)


def test_a_malformed_row_does_not_fail_the_next_read(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"broken", b"v", 2), RowChange(Space.META, 2, b"intact", b"v")])
    content = bytearray(path.read_bytes())
    content[content.index(b"broken") - 3] ^= 0x40  # The length of the value.
    path.write_bytes(content)
    with closing(SqliteTables(path)) as engine:
        with pytest.raises(DamagedStore):
            engine.scan(Space.RECORDS, 2, b"", 10)
        assert engine.get(Space.META, 2, b"intact") == b"v"


def test_a_checksum_covers_space_partition_and_the_length_of_the_key():
    sums = {
        checksum(Space.RECORDS, 1, b"ab", b"c"),
        checksum(Space.RECORDS, 1, b"a", b"bc"),
        checksum(Space.RECORDS, 2, b"ab", b"c"),
        checksum(Space.HINTS, 1, b"ab", b"c"),
    }
    assert len(sums) == 4


def test_a_file_that_is_no_database_is_refused_and_left_as_it_is(path: Path):
    content = b"these are not the bytes you are looking for" * 400
    path.write_bytes(content)
    assert "is damaged" in refused(path)
    assert path.read_bytes() == content


def test_a_database_of_another_program_is_refused_and_left_as_it_is(path: Path):
    edit(path, "CREATE TABLE addresses (name TEXT)")
    content = path.read_bytes()
    assert "another program" in refused(path)
    assert path.read_bytes() == content


def test_a_file_of_a_newer_format_is_refused(path: Path):
    with closing(SqliteTables(path)):
        pass
    later = FORMAT_WITH_LARGE_TABLE + 1
    edit(path, f"PRAGMA user_version = {later}")
    assert f"has format {later}" in refused(path)


def format_and_large_values(path: Path) -> tuple[int, int]:
    """The format of the file, and how many values are in the table of large ones."""
    with closing(sqlite3.connect(path)) as connection:
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        (count,) = connection.execute(f"SELECT count(*) FROM {LARGE_TABLE}").fetchone()
    return version, count


def test_the_file_keeps_the_format_of_release_0_1_until_a_large_value_may_change_it(path: Path):
    large = bytes(INLINE_BYTES_MAX + 1)
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"before", large)])
        engine.allows_large_table = True
        engine.apply([put(b"small", large[1:])])
        assert format_and_large_values(path) == (FORMAT_VERSION, 0)
        engine.apply([put(b"after", large)])
        assert format_and_large_values(path) == (FORMAT_WITH_LARGE_TABLE, 1)


def test_large_values_of_release_0_1_are_moved_in_steps_that_a_restart_does_not_repeat(path: Path):
    rows = {b"%03d" % number: bytes([number]) * (number % 3 * 1500) for number in range(200)}
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(key, value) for key, value in rows.items()])
        engine.allows_large_table = True
        engine.apply([put(b"new", bytes(5000))])
    counts = []
    while True:
        with closing(SqliteTables(path)) as engine:
            assert {key: engine.get(Space.RECORDS, 1, key) for key in rows} == rows
            engine._check()
            if not engine.has_large_to_move:
                break
            engine.move_large(20)
        counts.append(format_and_large_values(path)[1])
    assert len(set(counts)) > 3, "not all at once"
    assert counts == sorted(counts)
    assert counts[-1] == 1 + sum(len(value) > INLINE_BYTES_MAX for value in rows.values())


def test_very_large_values_are_written_in_pieces_and_replaced_like_others(path: Path):
    # One piece, several, and a last one that is not whole.
    values = [os.urandom(size) for size in (LARGE_VALUE_BYTES, 2 * WRITTEN_BYTES + 1, 3, 5000)]
    with closing(SqliteTables(path)) as engine:
        engine.allows_large_table = True
        for value in (*values, *reversed(values)):
            engine.apply([put(b"a", b"small"), put(b"b", value), put(b"c", value)])
            engine.apply([RowChange(Space.RECORDS, 1, b"c", None)])
            assert engine.get(Space.RECORDS, 1, b"b") == value
            assert engine.get(Space.RECORDS, 1, b"c") is None
            engine._check()
        assert format_and_large_values(path)[1] == 1


def test_a_file_whose_creation_was_cut_short_is_completed(path: Path):
    edit(path, "PRAGMA journal_mode = WAL")
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
        assert engine.stats().records == 1


def test_a_missing_directory_is_an_error_of_one_line(tmp_path: Path):
    assert "could not be read or written" in refused(tmp_path / "missing" / "store")


def test_overwritten_pages_are_a_storage_error_and_no_wrong_answer(path: Path):
    with closing(SqliteTables(path)) as engine:
        write_batches(engine, 40)
    with path.open("r+b") as file:
        file.seek(PAGE_BYTES)
        file.write(random.Random(1).randbytes(path.stat().st_size - PAGE_BYTES))
    with pytest.raises(StorageError), closing(SqliteTables(path)) as engine:
        engine.get(Space.RECORDS, 1, b"000000")


def test_a_batch_that_does_not_fit_on_the_disk_is_not_stored_or_counted(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
        (pages,) = engine._writer.execute("PRAGMA page_count").fetchone()
        engine._writer.execute(f"PRAGMA max_page_count = {pages}")
        with pytest.raises(DiskFull, match="free some space") as full:
            engine.apply([put(b"b", b"2"), put(b"c", bytes(100_000))])
        assert full.value.retryable
        assert engine.get(Space.RECORDS, 1, b"b") is None
        assert engine.stats().records == 1
        engine._check()

        engine._writer.execute("PRAGMA max_page_count = 100000")
        engine.apply([put(b"b", b"2")])
        assert engine.stats().records == 2
        engine._check()


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (sqlite3.SQLITE_IOERR_FSYNC, SyncFailed),
        (sqlite3.SQLITE_IOERR_DIR_FSYNC, SyncFailed),
        (sqlite3.SQLITE_FULL, DiskFull),
        (sqlite3.SQLITE_IOERR_WRITE, StorageError),
        (sqlite3.SQLITE_CORRUPT, DamagedStore),
        (sqlite3.SQLITE_CORRUPT_INDEX, DamagedStore),
        (sqlite3.SQLITE_BUSY, StorageError),
        (None, StorageError),
    ],
)
def test_errors_of_sqlite_are_translated(path: Path, code: int | None, kind: type):
    error = sqlite3.OperationalError("it failed")
    if code is not None:
        error.sqlite_errorcode = code
    ours = translated(error, path)
    assert type(ours) is kind
    assert "it failed" in ours.message or kind is DiskFull


def test_a_file_locked_by_another_program_is_an_error_and_nothing_is_lost(
    path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("dynamo_py.storage.engines.sqlite_file.BUSY_TIMEOUT_S", 0.01)
    with (
        closing(SqliteTables(path)) as engine,
        closing(sqlite3.connect(path, isolation_level=None)) as other,
    ):
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StorageError, match="held by another program"):
            engine.apply([put(b"a", b"1")])
        other.execute("ROLLBACK")
        engine.apply([put(b"a", b"1")])
        assert engine.get(Space.RECORDS, 1, b"a") == b"1"


@pytest.mark.parametrize("at", [0, 18, 28, 47, 60, 68, 71])
def test_damage_to_the_header_is_not_taken_for_another_format(path: Path, at: int):
    SqliteTables(path).close()
    content = bytearray(path.read_bytes())
    content[at] ^= 0x10
    path.write_bytes(content)
    with pytest.raises(DamagedStore, match="damaged"):
        SqliteTables(path)
    assert path.read_bytes() == content


def test_damage_that_is_found_in_use_is_looked_for_at_the_next_start(path: Path):
    with closing(SqliteTables(path)) as engine:
        write_batches(engine, 100)
    content = path.read_bytes()
    at = content.index(b"000801") // PAGE_BYTES * PAGE_BYTES
    path.write_bytes(content[:at] + bytes(PAGE_BYTES) + content[at + PAGE_BYTES :])
    with closing(SqliteTables(path)) as engine:
        assert engine.get(Space.RECORDS, 1, b"000000") is not None
        with pytest.raises(StorageError, match="is damaged"):
            engine.get(Space.RECORDS, 1, b"000801")
    with pytest.raises(DamagedStore, match="is damaged"):
        SqliteTables(path)
    path.write_bytes(content)
    for _ in range(2):
        with closing(SqliteTables(path)) as engine:
            assert engine.get(Space.RECORDS, 1, b"000801") is not None
    assert [each.name for each in path.parent.iterdir()] == [path.name]


@pytest.mark.parametrize("size_bytes", [50, 5000, 3 * PAGE_BYTES])
def test_a_file_that_was_cut_short_is_damaged(path: Path, size_bytes: int):
    SqliteTables(path).close()
    os.truncate(path, size_bytes)
    with pytest.raises(DamagedStore, match="damaged"):
        SqliteTables(path)


def test_a_small_file_of_an_earlier_version_is_made_able_to_shrink(path: Path):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA auto_vacuum = NONE")
        connection.execute("VACUUM")
        assert connection.execute("PRAGMA auto_vacuum").fetchone() == (0,)
    with closing(SqliteTables(path)) as engine:
        assert engine._writer.execute("PRAGMA auto_vacuum").fetchone() == (2,)
        assert engine.get(Space.RECORDS, 1, b"a") == b"1"
        engine._check()


def test_a_kept_snapshot_does_not_hold_back_a_checkpoint(path: Path):
    with closing(SqliteTables(path)) as engine:
        write_batches(engine, 10)
        assert engine.get(Space.RECORDS, 1, b"000003") is not None
        assert engine.get(Space.RECORDS, 1, b"missing") is None
        assert len(engine.scan(Space.RECORDS, 1, b"", 3).rows) == 3
        assert starts_its_log_over(engine)
        assert engine.get(Space.RECORDS, 1, b"000003") is not None


def test_a_checkpoint_does_not_wait_for_another_program_that_reads(
    path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("dynamo_py.storage.engines.sqlite_file.BUSY_TIMEOUT_S", 3600)
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
        with closing(sqlite3.connect(path, isolation_level=None)) as backup:
            backup.execute("BEGIN")
            backup.execute("SELECT * FROM records").fetchall()
            engine.apply([put(b"b", b"2")])
            checkpoint = threading.Thread(target=engine.checkpoint)
            checkpoint.start()
            checkpoint.join(30)
            is_waiting = checkpoint.is_alive()
            backup.execute("COMMIT")
        checkpoint.join()
        assert not is_waiting
        assert starts_its_log_over(engine)


def test_a_log_that_a_killed_process_has_left_is_rewritten(
    path: Path, monkeypatch: pytest.MonkeyPatch
):
    written: list[Path] = []
    monkeypatch.setattr("dynamo_py.storage.engines.sqlite_file.rewrite", written.append)
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1")])
        killed = shutil.copytree(path.parent, path.parent / "killed") / path.name
    written.clear()
    with closing(SqliteTables(killed)):
        assert written == [killed.with_name(f"{path.name}-wal")]


@pytest.mark.parametrize(
    "read",
    [
        lambda engine: engine.get(Space.RECORDS, 1, b"a"),
        lambda engine: engine.get(Space.RECORDS, 1, b"missing"),
        lambda engine: engine.scan(Space.RECORDS, 1, b"", 9),
    ],
    ids=["a get", "a get of nothing", "a scan"],
)
def test_a_read_during_a_checkpoint_does_not_hold_it_back(path: Path, read):
    with closing(SqliteTables(path)) as engine:
        engine.apply([put(b"a", b"1"), put(b"b", b"2")])
        with engine._reader.without_snapshot():
            read(engine)
            checkpointed = engine._writer.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
        assert checkpointed[0] == 0, "busy"


def test_a_scan_that_ends_early_does_not_hold_back_a_checkpoint(
    path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sqlite_module, "SCAN_BYTES_MAX", 300)
    with closing(SqliteTables(path)) as engine:
        write_batches(engine, 1)
        assert len(engine.scan(Space.RECORDS, 1, b"", 10).rows) == 2
        assert starts_its_log_over(engine)


def test_a_closed_file_is_an_error_of_ours(path: Path):
    engine = SqliteTables(path)
    engine.close()
    with pytest.raises(DynamoError):
        engine.get(Space.RECORDS, 1, b"a")
    with pytest.raises(DynamoError):
        engine.apply([put(b"a", b"1")])


@pytest.fixture
def sqlite() -> ctypes.CDLL:
    """Return the SQLite library, which can report its memory use."""
    try:
        sqlite = ctypes.CDLL("libsqlite3.so.0")
    except OSError:
        pytest.skip("this Python has its own SQLite, which cannot be asked")
    sqlite.sqlite3_memory_used.restype = ctypes.c_int64
    return sqlite


def test_sqlite_keeps_the_values_of_only_a_few_batches(path, sqlite):
    with closing(SqliteTables(path)) as tables:
        changes = [put(b"%02d" % number, bytes(4000)) for number in range(BULK_MIN)]
        tables.apply(changes)
        before = sqlite.sqlite3_memory_used()
        for count in range(1, len(changes)):  # Each count has its own statement.
            tables.apply(changes[:count])
        assert sqlite.sqlite3_memory_used() - before < 30 * len(changes) * 4000


@pytest.mark.slow
def test_sqlite_keeps_no_copies_of_large_values(tmp_path, sqlite):
    with closing(SqliteTables(tmp_path / "store")) as tables:
        for count in range(1, 12):
            small = [put(b"%d" % number, b"x") for number in range(count)]
            tables.apply([*small, put(b"large", bytes(8_000_000))])
        assert sqlite.sqlite3_memory_used() < 2 * CACHE_BYTES + 20_000_000


def test_many_new_records_are_stored_like_others(tmp_path: Path):
    tables = SqliteTables(tmp_path / "store")
    with closing(tables):
        for first in (0, 300, 150):  # The last ones are partly there already.
            numbers = range(first, first + 2 * BULK_MIN)
            tables.apply([put(b"%04d" % n, b"%d" % first, n // 100) for n in numbers])
            tables._check()
            assert tables.get(Space.RECORDS, first // 100, b"%04d" % first) == b"%d" % first
        tables.apply([put(b"%04d" % n, b"far apart", 100 + n) for n in range(600)])
        tables._check()
        assert tables.get(Space.RECORDS, 699, b"0599") == b"far apart"
        backwards = [put(b"%04d" % n, b"", 9) for n in range(2 * BULK_MIN, 0, -1)]
        tables.apply([*backwards, put(b"0001", b"last", 9)])
        tables._check()
        assert tables.get(Space.RECORDS, 9, b"0001") == b"last"


@pytest.mark.parametrize("has_large_table", [False, True])
def test_bulk_inserts_over_other_rows_keep_the_values_and_the_totals(path, has_large_table):
    choices, expected = random.Random(1), {}
    addresses = [(number % 100, b"%d" % number) for number in range(4 * BULK_MIN)]
    with closing(SqliteTables(path)) as tables:
        tables.allows_large_table = has_large_table
        for number in range(12):
            chosen = sorted(choices.sample(addresses, BULK_MIN + 8 * number))
            changes = [put(key, choices.randbytes(number), partition) for partition, key in chosen]
            partition, key = choices.choice(addresses)
            large = [put(key, bytes(INLINE_BYTES_MAX + 1), partition)]
            for batch in (changes, large) if number % 3 == 0 else (changes,):
                tables.apply(batch)
                expected |= {(each.partition, each.key): each.value for each in batch}
            tables._check()
            assert tables.get_records(list(expected)) == expected


@pytest.mark.parametrize("space", Space)
def test_bulk_changes_that_store_and_remove_rows_keep_the_values_and_the_totals(path, space):
    choices, expected = random.Random(1), {}
    addresses = [(number % 5 - 2, b"%d" % number) for number in range(4 * BULK_MIN)]
    with closing(SqliteTables(path)) as tables:
        tables.allows_large_table = True
        for number in range(12):
            values = [None, b"", b"value"] if number % 4 else [None]
            chosen = sorted(choices.sample(addresses, BULK_MIN + 8 * number))
            changes = [RowChange(space, *address, choices.choice(values)) for address in chosen]
            large = [RowChange(space, *choices.choice(addresses), bytes(INLINE_BYTES_MAX + 1))]
            for batch in (changes, large) if number % 3 == 0 else (changes,):
                tables.apply(batch)
                expected |= {(each.partition, each.key): each.value for each in batch}
            tables._check()
            assert {address: tables.get(space, *address) for address in expected} == expected


def test_the_cost_of_a_bulk_removal_does_not_grow_with_the_partition(path):
    def steps_to_remove(first: int) -> int:
        steps = []
        tables._writer.set_progress_handler(lambda: steps.append(1), 10)
        tables.apply([put(b"%05d" % number, None) for number in range(first, first + BULK_MIN)])
        tables._writer.set_progress_handler(None, 0)
        return len(steps)

    with closing(SqliteTables(path)) as tables:
        tables.apply([put(b"%05d" % number, b"") for number in range(BULK_MIN)])
        in_small = steps_to_remove(0)
        tables.apply([put(b"%05d" % number, b"") for number in range(4000)])
        assert steps_to_remove(1000) < 2 * in_small


def test_a_damaged_sum_does_not_make_a_partition_look_empty(tmp_path: Path):
    path = tmp_path / "store.db"
    with closing(SqliteTables(path)) as tables:
        tables.apply([put(b"k", b"v", partition) for partition in (1, 4, 9)])
        assert tables.occupied(Space.RECORDS) == {1, 4, 9}
    edit(path, "UPDATE sums SET partition = 5 WHERE partition = 4")
    with closing(SqliteTables(path)) as tables, pytest.raises(DamagedStore):
        tables.occupied(Space.RECORDS)


def test_an_outdated_page_never_adds_rows_from_outside_the_range(tmp_path):
    path, versions, errors = tmp_path / "store", [], 0
    for numbers in (range(0, 400, 4), range(1, 400, 2)):
        with closing(SqliteTables(path)) as engine:
            engine.apply([put(b"%03d" % number, bytes(400)) for number in numbers])
        versions.append(path.read_bytes())
    old, new = versions
    for at in range(PAGE_BYTES, len(old), PAGE_BYTES):
        path.write_bytes(new[:at] + old[at : at + PAGE_BYTES] + new[at + PAGE_BYTES :])
        with closing(SqliteTables(path)) as engine:
            for bound in (b"%03d" % number for number in range(10, 400, 20)):
                for within in (KeyRange(bound, b"z"), KeyRange(b"", bound, True)):
                    try:
                        page = engine.scan(Space.RECORDS, 1, b"", 200, within)
                    except DamagedStore:
                        errors += 1
                    else:
                        assert all(key in within for key, _ in page.rows)
    assert errors
