"""The scrub of the SQLite tables, and the sums that it relies on."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing, suppress
from random import Random

import pytest

from dynamo_py.errors import Damaged
from dynamo_py.storage.engine import DamagedStore, Erasure, KeyRange, RowChange, Space
from dynamo_py.storage.engines.commit_log import segment_paths
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.scrub import WHOLE, Integrity, StorePart
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.storage.engines.sqlite_rows import checksum

FIRST, SECOND = StorePart(Space.RECORDS, 0), StorePart(Space.RECORDS, 1)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "store"


def opened(path):
    return closing(LoggedEngine(path, "none"))


def checkpoint(engine):
    while engine.checkpoint() or engine.log_bytes:
        pass


def fill(path, value=b"a" * 100):
    """Store 200 records in each of two partitions, and return the content of the file."""
    with opened(path) as engine:
        keys = [(number // 200, b"key-%03d" % number) for number in range(400)]
        engine.apply([RowChange(Space.RECORDS, *key, value) for key in keys])
        checkpoint(engine)
    return path.read_bytes()


def damage_of(engine):
    parts, found = sorted(engine.scrub.states(), reverse=True), {}
    while parts:
        for verdict in engine.scrub.step(parts, 50):
            found[parts.pop(0)] = verdict
    return {part: verdict for part, verdict in found.items() if verdict}


def damage_in(path):
    with opened(path) as engine:
        return damage_of(engine)


def replace_page_of(path, key, source):
    content = path.read_bytes()
    start = content.rindex(key) // PAGE_BYTES * PAGE_BYTES
    end = start + PAGE_BYTES
    path.write_bytes(content[:start] + source[start:end] + content[end:])


@pytest.mark.parametrize("seed", range(4))
def test_checkpoints_during_a_scrub_cause_no_false_alarm(path, seed):
    random = Random(seed)

    def change():
        value = random.choice([None, b"", b"v" * 50, random.randbytes(9)] + [b"l" * 3000] * seed)
        space = Space.RECORDS if seed % 2 else random.choice(list(Space))
        return RowChange(space, random.randrange(2), b"%d" % random.randrange(150), value)

    with opened(path) as engine:
        if seed == 3:
            engine.allow_large_table()
        verdicts = []
        for _ in range(40):
            engine.apply([change() for _ in range(random.choice([3, 150]))])
            engine.checkpoint(random.choice([5, 300]))
            verdicts += engine.scrub.step([FIRST], 20 + 10 * seed)
        checkpoint(engine)
        engine._check()
        assert (set(verdicts), damage_of(engine)) == ({Integrity.INTACT}, {})
        assert len(verdicts) < 40, "no part took several steps"


def test_a_scrub_works_after_the_program_has_changed_its_directory(path, monkeypatch):
    fill(path)
    monkeypatch.chdir(path.parent)
    with opened(path.name) as engine:
        monkeypatch.chdir(path.parent.parent)
        assert damage_of(engine) == {}


def test_an_old_page_of_the_same_size_is_found_until_it_is_accepted(path):
    old = fill(path)
    fill(path, b"b" * 100)
    replace_page_of(path, b"key-399", old)
    with opened(path) as engine:
        assert damage_of(engine) == {SECOND: Integrity.DIFFERS}
        engine.apply([RowChange(Space.RECORDS, 1, b"key-399", None)])
        checkpoint(engine)
        engine.scrub.accept(SECOND)
        assert damage_of(engine) == {}


def test_a_zeroed_page_does_not_stop_the_scrub_of_other_parts(path):
    content = fill(path)
    replace_page_of(path, b"key-399", bytes(len(content)))
    assert damage_in(path) == {SECOND: Integrity.MALFORMED, WHOLE: Integrity.MALFORMED}


def test_a_bad_row_is_reported_until_it_is_replaced(path):
    path.write_bytes(fill(path).replace(b"key-005a", b"key-005b"))
    with opened(path) as engine:
        assert damage_of(engine) == {FIRST: Integrity.BAD_ROWS}
        engine.apply([RowChange(Space.RECORDS, 0, b"key-005", b"new")])
        assert damage_of(engine) == {}


@pytest.mark.parametrize("error", [1, 2**40])
@pytest.mark.parametrize("is_found_first", [True, False])
def test_a_row_with_a_damaged_checksum_can_be_replaced(path, error, is_found_first):
    fill(path)
    with closing(sqlite3.connect(path)) as raw, raw:
        raw.execute("UPDATE records SET checksum = checksum + ? WHERE key = ?", (error, b"key-005"))
    with opened(path) as engine:
        if is_found_first:
            assert damage_of(engine) == damage_of(engine) == {FIRST: Integrity.BAD_ROWS}
        engine.apply([RowChange(Space.RECORDS, 0, b"key-005", b"new")])
        assert damage_of(engine) == {}
        checkpoint(engine)
        assert damage_of(engine) == {}


def test_a_key_whose_type_is_damaged_is_found(path):
    path.write_bytes(turn_key_into_text(fill(path), b"key-005"))
    with opened(path) as engine:
        assert damage_of(engine) == {FIRST: Integrity.BAD_ROWS}
        with pytest.raises(DamagedStore):
            engine.get(Space.RECORDS, 0, b"key-005")


def test_a_total_that_is_no_longer_a_number_is_damage(path):
    fill(path)
    with closing(sqlite3.connect(path)) as raw, raw:
        raw.execute("UPDATE totals SET bytes = NULL WHERE space = 0")
    with pytest.raises(DamagedStore):
        opened(path)


@pytest.mark.parametrize("is_reversed", [False, True])
def test_no_scan_misses_a_record_silently_because_of_a_damaged_row(path, is_reversed):
    content = fill(path)
    for key in (b"key-000", b"key-005", b"key-199"):
        at = content.rindex(key)
        for offset, wrong in ((-5, b"\x09"), (-7, bytes(120)), (0, b"a"), (0, b"z")):
            start = at + offset  # The partition, the whole row, or the first byte of the key.
            path.write_bytes(content[:start] + wrong + content[start + len(wrong) :])
            path.with_name("store-damaged").unlink(missing_ok=True)
            with opened(path) as engine, suppress(DamagedStore):
                page = engine.scan(Space.RECORDS, 0, b"", 999, KeyRange(b"k", b"l", is_reversed))
                assert page.damaged_keys or len(page.rows) == 200, (key, offset)


def test_a_schema_that_is_no_longer_text_is_damage(path):
    content = fill(path)
    with opened(path) as engine:
        engine._tables.checkpoint()
        path.write_bytes(content.replace(b"TABLE hints (", b"TABLE hints \xff"))
        assert damage_of(engine) == {WHOLE: Integrity.MALFORMED}
    with pytest.raises(DamagedStore):
        opened(path)


@pytest.mark.parametrize("wrong", [b"key-00!", b"aey-005", b"zey-005"])
def test_no_lookup_misses_a_record_silently(path, wrong):
    path.write_bytes(fill(path).replace(b"key-005", wrong))
    with opened(path) as engine:
        assert FIRST in damage_of(engine)
        keys = [b"key-%03d" % number for number in range(200)]
        assert None not in engine.get_records([(0, key) for key in keys]).values()
        failed = []
        for key in keys:
            try:
                assert engine.get(Space.RECORDS, 0, key) == b"a" * 100
            except Damaged:
                failed.append(key)
        assert b"key-005" in failed
        assert engine.get(Space.RECORDS, 0, b"key-150-absent") is None


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_sums_are_computed_again_after_an_earlier_release(path, is_lost):
    fill(path)
    with closing(sqlite3.connect(path)) as older, older:
        older.execute("UPDATE totals SET rows = rows + 1 - 2 * (rows % 2) WHERE space = 0")
        older.execute("DELETE FROM records WHERE key = ?", (b"key-005",))
        if not is_lost:
            older.execute("UPDATE totals SET rows = rows - 1 WHERE space = 1")
    assert damage_in(path) == ({WHOLE: Integrity.DIFFERS} if is_lost else {})


def test_a_log_that_has_lost_its_end_is_reported_until_that_is_accepted(path):
    with opened(path) as engine:
        for key in (b"first", b"last"):
            engine.apply([RowChange(Space.RECORDS, 0, key, b"v")])
    for segment in segment_paths(path):
        segment.write_bytes(segment.read_bytes().partition(b"last")[0])
    assert damage_in(path) == damage_in(path) == {WHOLE: Integrity.DIFFERS}
    with opened(path) as engine:
        assert engine.get(Space.RECORDS, 0, b"first") == b"v"
        engine.scrub.accept(WHOLE)
    assert damage_in(path) == {}


@pytest.mark.parametrize("durability", ["commit", "interval", "none"])
def test_a_gap_in_the_log_after_a_crash_is_damage_only_if_commits_are_synced(tmp_path, durability):
    (running := tmp_path / "running").mkdir()
    with closing(LoggedEngine(running / "store", durability)) as engine:
        for key in (b"first", b"second", b"last"):
            engine.apply([RowChange(Space.RECORDS, 0, key, b"v")])
        path = shutil.copytree(running, tmp_path / "crashed") / "store"
    for segment in segment_paths(path):
        segment.write_bytes(segment.read_bytes().replace(b"second", bytes(6)))
    with closing(LoggedEngine(path, durability)) as engine:
        assert damage_of(engine) == ({WHOLE: Integrity.DIFFERS} if durability == "commit" else {})


def test_results_survive_a_restart(path):
    fill(path)
    with opened(path) as engine:
        engine.scrub.record([(SECOND, Integrity.DIFFERS)], 1234)
    with opened(path) as engine:
        states = engine.scrub.states()
    assert (states[FIRST], states[SECOND]) == ((200, 0, 0), (200, 1234, Integrity.DIFFERS))


def test_the_sums_of_the_largest_step_fit_into_one_statement(path):
    with opened(path) as engine:
        engine._tables._writer.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 32_766)
        for value in (b"old", b"new"):
            engine._tables.apply([RowChange(Space.META, at, b"k", value) for at in range(4096)])
        engine._check()


@pytest.mark.parametrize("at", [-1, 3, 5, 6], ids=["partition", "dash", "tens", "units"])
@pytest.mark.parametrize("bit", [0, 2, 7])
def test_writes_next_to_a_damaged_key_do_not_hide_it_from_both_reads_and_the_scrub(path, at, bit):
    part, keys = StorePart(Space.RECORDS, 2), [b"key-%03d" % number for number in range(200)]

    def write(engine, some_keys):
        engine.apply([RowChange(Space.RECORDS, 2, key, b"v") for key in some_keys])
        checkpoint(engine)

    with opened(path) as engine:
        write(engine, keys[::10])
    content = bytearray(path.read_bytes())
    content[content.index(b"key-090") + at] ^= 1 << bit
    path.write_bytes(content)
    with opened(path) as engine:
        write(engine, [key + b"+" for key in keys])
        assert damage_of(engine)[part] in (Integrity.DIFFERS, Integrity.MALFORMED)


def test_a_lost_key_stays_known_after_a_write_has_replaced_its_damaged_row(path):
    path.write_bytes(fill(path).replace(b"key-399", b"key-799"))
    with opened(path) as engine:
        assert damage_of(engine) == {SECOND: Integrity.MALFORMED}
        engine.apply([RowChange(Space.RECORDS, 1, b"key-799", b"new")])
        checkpoint(engine)
        assert damage_of(engine) == {SECOND: Integrity.DIFFERS}


# --- two kinds of damage ------------------------------------------------------------------------

BAD_ROWS = {
    "value": "value = x'00'",
    "checksum": "checksum = checksum + 1",
}


def spoil(path, changes):
    """Change the columns of some records, given by their numbers, without updating the sums."""
    with closing(sqlite3.connect(path)) as raw, raw:
        for number, change in changes.items():
            raw.execute(f"UPDATE records SET {change} WHERE key = ?", (b"key-%03d" % number,))


def outdated(number):
    old_checksum = checksum(Space.RECORDS, number // 200, b"key-%03d" % number, b"old")
    return {number: f"value = CAST('old' AS BLOB), checksum = {old_checksum}"}


def turn_key_into_text(content, key):
    changed = bytearray(content)
    changed[content.rindex(12 + 2 * len(key), 0, content.rindex(key) - 1)] |= 1
    return changed


@pytest.mark.parametrize("bad_rows", [[5], range(100, 130)], ids=["one", "many"])
@pytest.mark.parametrize("change", [*BAD_ROWS.values(), "value = 0.5"])
def test_bad_rows_do_not_hide_an_outdated_row(path, change, bad_rows):
    fill(path)
    spoil(path, outdated(50) | dict.fromkeys(bad_rows, change))
    with opened(path) as engine:
        assert damage_of(engine) == damage_of(engine) == {FIRST: Integrity.DIFFERS}
        engine.scrub.accept(FIRST)
        assert damage_of(engine) == {FIRST: Integrity.BAD_ROWS}
        engine.apply([RowChange(Space.RECORDS, 0, b"key-%03d" % n, b"new") for n in bad_rows])
        checkpoint(engine)
        assert damage_of(engine) == {}


@pytest.mark.parametrize(("values", "checksums"), [(1, 1), (5, 5), (30, 0), (0, 30)])
def test_bad_values_beside_bad_checksums_are_only_bad_rows(path, values, checksums):
    fill(path)
    spoil(path, dict(enumerate([BAD_ROWS["value"]] * values + [BAD_ROWS["checksum"]] * checksums)))
    with opened(path) as engine:
        assert damage_of(engine) == damage_of(engine) == {FIRST: Integrity.BAD_ROWS}


def test_a_row_without_its_value_and_its_checksum_cannot_rule_out_outdated_rows(path):
    fill(path)
    spoil(path, {5: ", ".join(BAD_ROWS.values())})
    assert damage_in(path) == {FIRST: Integrity.DIFFERS}


def test_a_key_whose_type_is_damaged_does_not_hide_an_outdated_row(path):
    fill(path)
    spoil(path, outdated(50))
    path.write_bytes(turn_key_into_text(path.read_bytes(), b"key-005"))
    assert damage_in(path) == {FIRST: Integrity.DIFFERS}


def test_a_wrong_partition_in_the_sums_does_not_hide_an_outdated_row(path):
    fill(path)
    spoil(path, outdated(250))
    with closing(sqlite3.connect(path)) as raw, raw:
        raw.execute("UPDATE sums SET partition = 5 WHERE space = 1 AND partition = 1")
    assert damage_in(path)[SECOND] is Integrity.DIFFERS


@pytest.mark.parametrize("limit", [1, 7, 999])
@pytest.mark.parametrize("is_reversed", [False, True])
def test_a_key_that_has_become_text_never_takes_a_scan_beyond_its_range(path, is_reversed, limit):
    content = fill(path)
    within = KeyRange(b"key-010", b"key-020", is_reversed)
    for number in (9, 10, 15, 19, 20, 21):
        path.write_bytes(turn_key_into_text(content, text_key := b"key-%03d" % number))
        path.with_name("store-damaged").unlink(missing_ok=True)
        found, damaged, start = [], [], b""
        with opened(path) as engine, suppress(DamagedStore):
            engine.scrub.set_only_replica(is_only=False)
            while start is not None and len(found) <= 10:
                page = engine.scan(Space.RECORDS, 0, start, limit, within)
                found += [key for key, _ in page.rows]
                damaged += page.damaged_keys
                start = page.next_start
        assert found == sorted({key for key in found if key in within}, reverse=is_reversed)
        assert text_key not in found
        assert set(damaged) <= {text_key}


def test_an_erasure_keeps_a_key_that_has_become_text_beyond_its_range(path):
    path.write_bytes(turn_key_into_text(fill(path), b"key-020"))
    with opened(path) as engine:
        engine._tables.erase(Erasure(Space.RECORDS, 0, KeyRange(b"", b"key-020")))
        assert engine.scrub.states()[FIRST].rows == 180
