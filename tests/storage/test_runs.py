"""Runs, which bypass the commit log, against a dictionary: with checkpoints, scrubs and crashes."""

from __future__ import annotations

import random
import shutil
from contextlib import closing, suppress
from unittest.mock import Mock, patch

import pytest
import trio

from builders import build_committer
from dynamo_py.errors import DiskFull
from dynamo_py.storage.engine import ALL_KEYS, STORE_NAMES, Erasure, KeyRange, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.scrub import WHOLE, Integrity, StorePart
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.trees.replica_tree import DISCARDED
from dynamo_py.storage.replica.trees.tree_journal import HEAD, TREES, TreeJournal
from killed_stores import copy_as_killed

KEYS = [b"b\0%03d" % number for number in range(400)]
MARK = [RowChange(Space.META, 0, b"mark", b"")]


def changes(keys, value):
    return [RowChange(Space.RECORDS, 1, key, value) for key in keys]


def erasure_of(keys):
    return Erasure(Space.RECORDS, 1, KeyRange(keys[0]).until(keys[-1]))


def rows(store):
    return dict(store.scan(Space.RECORDS, 1, b"", 1000).rows)


def move_all(engine):
    while engine.checkpoint() or engine.log_bytes:
        pass


@pytest.fixture
def engine(tmp_path):
    (tmp_path / "live").mkdir()
    with closing(LoggedEngine(tmp_path / "live/store")) as engine:
        yield engine


def after_crash(tmp_path):
    shutil.rmtree(tmp_path / "copy", ignore_errors=True)
    shutil.copytree(tmp_path / "live", tmp_path / "copy", ignore=shutil.ignore_patterns("*-shm"))
    with closing(LoggedEngine(tmp_path / "copy/store")) as copy:
        move_all(copy)
        copy._check()
        return rows(copy), copy.sequence


def test_a_run_is_one_batch_and_stays_out_of_the_log(engine, tmp_path):
    engine.apply_run(changes(KEYS, bytes(100)), MARK)
    assert after_crash(tmp_path) == (dict.fromkeys(KEYS, bytes(100)), 1)
    engine.apply_run(changes(KEYS, None), [])
    assert after_crash(tmp_path) == ({}, 2)
    assert engine.log_bytes < 10_000


@pytest.mark.parametrize(("old", "new"), [(None, b"new"), (b"old", None)])
def test_a_restart_does_not_replay_moved_rows_over_a_run(engine, tmp_path, old, new):
    engine.apply(changes(KEYS[50:350], old))
    assert engine.checkpoint(100)
    assert engine.checkpoint(100)
    engine.apply_run(changes(KEYS, new), MARK)
    assert after_crash(tmp_path)[0] == rows(engine) == (dict.fromkeys(KEYS, new) if new else {})


def test_removing_a_range_spares_a_row_that_is_not_listed(engine):
    engine.apply_run(changes(KEYS[:7] + KEYS[8:], b"v"), MARK)
    engine.apply_run(changes(KEYS[:9] + KEYS[10:], None), MARK)
    assert rows(engine) == {KEYS[9]: b"v"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_mix_of_runs_and_batches_matches_a_dictionary(engine, tmp_path, seed):
    chance, model = random.Random(seed), {}
    engine.allow_large_table()
    for step in range(150):
        first, kind = chance.randrange(0, 400, 100), chance.randrange(6)
        value = chance.choice([None, None, b"%d" % step, b"%d" % step, b"%3000d" % step])
        if kind == 0:
            engine.apply(changes(keys := chance.sample(KEYS, 3), value))
            model |= dict.fromkeys(keys, value)
        elif kind == 1:
            engine.apply_run(changes(keys := KEYS[first : first + 100], value), MARK)
            model |= dict.fromkeys(keys, value)
        elif kind == 5:
            keys = KEYS[first + 10 : first + 150]
            engine.apply_erasure(erasure_of(keys), MARK)
            model |= dict.fromkeys(keys)
        elif kind == 2:
            assert set(engine.scrub.step([StorePart(Space.RECORDS, 1)], 80)) <= {Integrity.INTACT}
        else:
            engine.checkpoint(chance.choice([2, 500]))
        assert rows(engine) == {key: value for key, value in model.items() if value}
        if kind in (1, 5):
            assert after_crash(tmp_path) == (rows(engine), engine.sequence)


async def test_a_run_is_ordered_among_the_pending_writes(engine, nursery):
    store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
    nursery.start_soon(store.run)
    store.submit(changes(KEYS[:1], None), None)
    store.submit_run(changes(KEYS, b"run"), commits.add())
    store.submit(changes(KEYS[1:2], b"later"), commits.add())
    store._check()
    expected = dict.fromkeys(KEYS, b"run") | {KEYS[1]: b"later"}
    assert rows(store) == expected
    await commits.wait()
    await store.aclose()
    assert rows(engine) == expected


async def test_a_half_failed_run_leaves_no_stale_row_in_the_cache(engine, nursery, monkeypatch):
    def fail(changes):
        raise DiskFull("full")

    store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
    engine.apply_run(changes(KEYS, b"v"), [])
    engine.apply(changes(KEYS[:1], b"v"))
    nursery.start_soon(store.run)
    assert store.get(Space.RECORDS, 1, KEYS[0]) == b"v"
    monkeypatch.setattr(engine._tables, "apply", fail)
    store.submit_run(changes(KEYS, None), commits.add())
    store.submit(MARK, commits.add())
    with pytest.raises(DiskFull):
        await commits.wait()
    await store.aclose()
    assert [store.get(Space.RECORDS, 1, key) for key in KEYS[:2]] == [None, b"v"]
    assert store.get(Space.META, 0, b"mark") is None


@pytest.mark.parametrize("name", STORE_NAMES)
@pytest.mark.parametrize("durability", ["commit", "interval"])
@pytest.mark.parametrize("outdated", ["tables", "log", None])
@pytest.mark.parametrize("is_erasure", [False, True])
async def test_a_run_that_only_some_files_have_is_a_loss(
    tmp_path, nursery, name, durability, outdated, is_erasure
):
    def copy(kind):
        for file in (tmp_path / "live").iterdir():
            if ("log" in file.name) == (kind == "log") and not file.name.endswith("-shm"):
                (copy_as_killed if file.is_dir() else shutil.copy)(file, tmp_path / file.name)

    if name == "rocksdb":
        pytest.importorskip("rocksdict")
    (tmp_path / "live").mkdir()
    with closing(LoggedEngine(tmp_path / "live" / STORE_NAMES[name], durability)) as engine:
        engine.apply(changes(KEYS, b"old") if is_erasure else MARK)
        move_all(engine)
        if outdated:
            copy(outdated)
        store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
        nursery.start_soon(store.run)
        if is_erasure:
            store.submit_erasure(Space.RECORDS, 1, b"", 1000, commits.add())
        else:
            store.submit_run(changes(KEYS, b"v"), commits.add())
        await commits.wait()
        for kind in {"tables", "log"} - {outdated}:
            copy(kind)
        await store.aclose()
    with closing(LoggedEngine(tmp_path / STORE_NAMES[name], durability)) as opened:
        assert (opened.scrub.step([WHOLE], 1000) == [Integrity.INTACT]) == (not outdated)
        assert opened.sequence == (1 if outdated else engine.sequence)


@pytest.mark.parametrize("at", [0, 120, 201])
def test_a_damaged_key_does_not_make_a_range_seem_empty(tmp_path, at):
    path, keys = tmp_path / "store", KEYS[at + 1 : at + 100]
    with closing(LoggedEngine(path)) as engine:
        engine.apply_run(changes(KEYS, b"old" * 30), MARK)
    path.write_bytes(path.read_bytes().replace(KEYS[at], b"c" + KEYS[at][1:]))
    with closing(LoggedEngine(path)) as engine:
        engine.scrub.set_only_replica(is_only=False)
        readable = {key for key in keys if engine.get_records([(1, key)]).get((1, key))}
        held = engine.stored_among(Space.RECORDS, 1, keys)
        found = engine.get_records([(1, key) for key in keys], is_for_write=True)
        engine.apply(changes(keys, b"new" * 30))
        move_all(engine)
        assert held >= readable
        assert all(found[1, key] for key in readable)


@pytest.mark.parametrize("durability", ["commit", "interval", "none"])
@pytest.mark.parametrize("failing", ["mark_closed", "receipt"])
async def test_a_failed_run_is_synced_and_counted_before_anything_relies_on_it(
    tmp_path, nursery, monkeypatch, durability, failing
):
    with closing(LoggedEngine(tmp_path / "store", durability)) as engine:
        engine.apply_run(changes(KEYS, b"v"), MARK)
        store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
        nursery.start_soon(store.run)
        tables, synced_at, full = engine._tables, [], Mock(side_effect=DiskFull("full"))
        monkeypatch.setattr(tables, "sync", lambda: synced_at.append(engine.sequence))
        monkeypatch.setattr(engine, "checkpoint", Mock(return_value=False))
        with monkeypatch.context() as disk:
            if failing == "receipt":
                disk.setattr(tables, "mark_closed", lambda _: disk.setattr(engine, "apply", full))
            else:
                disk.setattr(tables, failing, full)
            store.submit_run(changes(KEYS, None), commits.add())
            with pytest.raises(DiskFull):
                await commits.wait()
        await store.drain(durable=True)
        await store.aclose()
        assert not rows(engine)
        assert 2 in synced_at
        assert engine.sequence > 2, "a snapshot with batch 2 may still have the rows"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("error", [None, DiskFull("full")])
async def test_a_run_gets_its_receipt_however_it_ended(tmp_path, nursery, error, restarts):
    LoggedEngine(path := tmp_path / "store").close()
    outdated, engine = path.read_bytes(), LoggedEngine(path)

    def apply_and_end(run, apply=engine._tables.apply):
        apply(run)
        if error:
            raise error

    with patch.object(engine._tables, "apply", apply_and_end), suppress(DiskFull):
        engine.apply_run(changes(KEYS, b"v"), MARK)
    if restarts:
        engine.close()
        engine = LoggedEngine(path)
    with closing(engine), patch.object(engine, "checkpoint", return_value=False):
        store = build_committer(engine, trio.to_thread.run_sync)
        nursery.start_soon(store.run)
        await store.drain(durable=True)
        await store.aclose()
        assert len(rows(engine)) == len(KEYS)
    path.write_bytes(outdated)
    with closing(LoggedEngine(path)) as engine:
        assert not engine.lacks_receipt
        assert engine.scrub.step([WHOLE], 1000) != [Integrity.INTACT]


def test_an_erasure_covers_moved_and_logged_rows_and_spares_its_neighbours(engine, tmp_path):
    engine.apply_run([RowChange(Space.RECORDS, 2, key, b"v") for key in KEYS], MARK)
    move_all(engine)
    engine.apply(changes(KEYS[:300], b"v"))
    assert engine.checkpoint(100)
    engine.apply(changes(KEYS[300:], b"v"))
    engine.apply_erasure(erasure_of(KEYS[1:-1]), MARK)
    assert after_crash(tmp_path)[0] == rows(engine) == {KEYS[0]: b"v", KEYS[-1]: b"v"}
    assert len(engine.scan(Space.RECORDS, 2, b"", 1000).rows) == len(KEYS)


def test_an_erasure_is_limited_by_logged_rows_stored_rows_and_bytes(engine):
    def end(limit):
        return engine.end_of_erasure(Space.RECORDS, 1, ALL_KEYS, limit)

    engine.allow_large_table()
    engine.apply(changes(KEYS, b"v"))
    assert end(50) == KEYS[49]
    move_all(engine)
    assert (end(50), end(401)) == (KEYS[49], None)
    engine.apply(changes(KEYS[10:15], bytes(2**20)))
    move_all(engine)
    assert end(50) == KEYS[13]


def test_an_erasure_does_not_hide_a_lost_row_from_the_scrub(engine):
    engine.apply_run(changes(KEYS, b"v"), MARK)
    engine._tables.execute([("DELETE FROM records WHERE key = ?", [KEYS[5]])])
    engine.apply_erasure(erasure_of(KEYS), MARK)
    assert engine.scrub.step([StorePart(Space.RECORDS, 1)], 1000) == [Integrity.DIFFERS]


async def test_an_erasure_is_visible_at_once_and_ordered_among_the_writes(engine, nursery):
    def check():
        expected = dict.fromkeys(KEYS[100:], b"v") | {KEYS[1]: b"later"}
        found = store.get_records([(1, key) for key in KEYS])
        assert rows(store) == expected
        for key in KEYS:
            assert store.get(Space.RECORDS, 1, key) == found[1, key] == expected.get(key)
        store._check()

    store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
    engine.apply_run(changes(KEYS, b"v"), MARK)
    nursery.start_soon(store.run)
    assert store.get(Space.RECORDS, 1, KEYS[2])
    store.submit(changes(KEYS[:1], b"earlier"), None)
    assert store.submit_erasure(Space.RECORDS, 1, b"", 100, commits.add()) == KEYS[99]
    store.submit(changes(KEYS[1:2], b"later"), commits.add())
    check()
    await commits.wait()
    check()
    await store.aclose()


async def test_commits_continue_while_runs_are_flushed(engine, nursery):
    async def offload(work):
        if work == engine.flush_runs:
            is_flushing.set()
            await trio.sleep_forever()
        return work()

    store, is_flushing = build_committer(engine, offload), trio.Event()
    nursery.start_soon(store.run)
    store.submit_run(changes(KEYS, bytes(3000)), Commits().add())
    await is_flushing.wait()
    store.submit(MARK, None)
    await store.drain()
    await store.aclose()


@pytest.mark.parametrize("is_erasure", [False, True])
async def test_a_crash_before_the_receipt_keeps_the_tree_edit_of_the_run(
    engine, nursery, monkeypatch, is_erasure
):
    engine.apply(changes(KEYS, b"v"))
    monkeypatch.setattr(engine, "apply_with_receipt", Mock(side_effect=DiskFull("full")))
    store, commits = build_committer(engine, trio.to_thread.run_sync), Commits()
    journal = TreeJournal(store)
    store.number_batches(journal.rows_for_batch)
    nursery.start_soon(store.run)
    if is_erasure:
        store.submit_erasure(Space.RECORDS, 1, b"", 1000, commits.add())
    else:
        store.submit_run(changes(KEYS, None), commits.add())
    journal.add([(1, DISCARDED, b"the edit", 0, 0)])
    with pytest.raises(DiskFull):
        await commits.wait()
    await store.aclose()
    assert rows(engine) == {}
    assert b"the edit" in engine.get(Space.META, TREES, HEAD)


def test_no_checkpoint_can_drop_the_start_of_an_unwritten_run(engine, monkeypatch):
    is_locked = []
    monkeypatch.setattr(engine, "sync", lambda: is_locked.append(engine._checkpoint_lock.locked()))
    engine.apply_run(changes(KEYS, b"v"), MARK)
    engine.apply_erasure(erasure_of(KEYS), MARK)
    assert is_locked == [True, True]
