"""Damage to the parts of the SQLite file that have no row checksum: numbers, sums and schema."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.scrub import WHOLE, Integrity
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.storage.salvage.rows import copy_rows

PARTITIONS = (2, 3, 4, 9, 20, 21, 22)


def opened(path):
    return closing(LoggedEngine(path))


@pytest.fixture
def path(tmp_path):
    """A store with five batches in its tables, and two in its log."""
    with opened(tmp_path / "store") as engine:
        for partition in PARTITIONS:
            engine.apply([RowChange(Space.RECORDS, partition, b"k", b"v")])
            while partition == 20 and engine.checkpoint():
                pass
    return tmp_path / "store"


def edit(path, statement):
    """Run a statement like damage would, without being counted as an earlier release."""
    with closing(sqlite3.connect(path)) as raw, raw:
        raw.execute(statement)
        raw.execute("UPDATE sums SET rows = 0 WHERE space = 0")


def flip(path, at, bit):
    content = bytearray(path.read_bytes())
    content[at] ^= 1 << bit
    path.write_bytes(content)


def damaged_parts(engine):
    return {part for part in engine.scrub.states() if any(engine.scrub.step([part], 1000))}


def assert_intact(path):
    with opened(path) as engine:
        assert engine.sequence == len(PARTITIONS)
        assert {engine.get(Space.RECORDS, each, b"k") for each in PARTITIONS} == {b"v"}
        assert not damaged_parts(engine)
        assert {part.partition for part in engine.scrub.states() if part.space} == {*PARTITIONS[:5]}
        assert engine.scrub.is_well_formed()


@pytest.mark.parametrize("wrong", [-118, 1, 4, 14, 74])
@pytest.mark.parametrize(
    "column", ["totals SET rows", "totals SET bytes", "sums SET checksums", "sums SET scrubbed_ms"]
)
def test_a_damaged_batch_number_loses_nothing_and_reports_no_loss(path, column, wrong):
    edit(path, f"UPDATE {column} = {wrong} WHERE space = 0")
    copied = copy_rows(path, path.with_name("new"), max, lambda _: None)
    assert (copied.batches, copied.lost_batches) == (2, 0)
    assert_intact(path)


def test_a_negative_batch_number_from_an_earlier_release_is_damage(tmp_path):
    LoggedEngine(tmp_path / "store").close()
    with closing(sqlite3.connect(tmp_path / "store")) as older, older:
        older.execute("UPDATE totals SET rows = -118 WHERE space = 0")
    with pytest.raises(DamagedStore):
        opened(tmp_path / "store")


@pytest.mark.parametrize("bit", [0, 7])
@pytest.mark.parametrize(
    "text", [b"verdict", b"scrubbed_ms", b"id INT", b"checksum INT", b"BLOB", b"rows ON", b"1 WHE"]
)
def test_a_flipped_bit_in_the_schema_is_damage(path, text, bit):
    with opened(path) as engine:
        flip(path, path.read_bytes().index(text), bit)
        assert engine.scrub.step([WHOLE], 1) == [Integrity.MALFORMED]
    with pytest.raises(DamagedStore):
        opened(path)


@pytest.mark.parametrize("bit", [0, 2, 6, 7])
@pytest.mark.parametrize("cell", [2, 4, 6])
def test_a_damaged_partition_number_in_the_sums_is_corrected(path, cell, bit):
    with closing(sqlite3.connect(path)) as raw:
        (page,) = raw.execute("SELECT rootpage FROM sqlite_master WHERE name = 'sums'").fetchone()
    content, start = path.read_bytes(), (page - 1) * PAGE_BYTES
    at = start + int.from_bytes(content[start + 8 + 2 * cell :][:2]) + 8
    assert content[at] == PARTITIONS[cell - 2]
    flip(path, at, bit)
    assert_intact(path)


@pytest.mark.parametrize("damage", ["DELETE FROM records", "UPDATE records SET partition = 8"])
def test_the_sums_of_a_partition_that_has_lost_all_its_rows_are_kept(path, damage):
    edit(path, f"{damage} WHERE partition = 9")
    with opened(path) as engine:
        assert (Space.RECORDS, 9) in damaged_parts(engine)


def test_a_space_in_the_sums_that_is_no_longer_a_number_is_not_scrubbed(path):
    with closing(sqlite3.connect(path)) as raw:
        (page,) = raw.execute("SELECT rootpage FROM sqlite_master WHERE name = 'sums'").fetchone()
    content, start = path.read_bytes(), (page - 1) * PAGE_BYTES
    flip(path, start + int.from_bytes(content[start + 10 :][:2]) + 2, 2)
    with opened(path) as engine:
        assert {type(part.space) for part in engine.scrub.states()} == {int}
