"""`dyn-cli salvage` on data directories with damaged files."""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from damaged_stores import lose_rows, move_log_into_tables
from dyn_cli.main import run
from dynamo_py import CursorExpired, WrongState
from dynamo_py.cluster.state import KEY
from dynamo_py.node.salvage import salvage
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite import SqliteTables
from dynamo_py.storage.replica.roster.stored import roster_row
from dynamo_py.storage.replica.trees.tree_journal import TreeJournal, is_in_last_batch
from dynamo_py.sync import open_node
from dynamo_py.wire.peer.roster import RosterListing

KEYS = 600
PAGE_BYTES = 8192


def value_of(number):
    return {"n": number % 3, "text": f"value-{number:04}" * 10}


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    """A directory with an indexed bucket, and a cursor of that bucket."""
    directory = tmp_path_factory.mktemp("healthy") / "data"
    with open_node(directory, partitions=8) as node:
        node.store.admin.set_bucket("b", index="n", codec="json")
        bucket = node.store.bucket("b", codec="json")
        bucket.overwrite_many({f"k{number}": value_of(number) for number in range(KEYS)})
        feed = bucket.changes(follow=False)
        assert len(list(feed)) == KEYS
    move_log_into_tables(directory)
    return directory, feed.cursor


@pytest.fixture
def old(healthy, tmp_path):
    return shutil.copytree(healthy[0], tmp_path / "old")


def zero_page_of(directory, number):
    """Destroy the page with a key's value, and return the numbers of all keys on that page."""
    path = directory / "store.sqlite3"
    content = bytearray(path.read_bytes())
    start = content.rindex(b"value-%04d" % number) // PAGE_BYTES * PAGE_BYTES
    page, content[start : start + PAGE_BYTES] = content[start:][:PAGE_BYTES], bytes(PAGE_BYTES)
    path.write_bytes(content)
    return {each for each in range(KEYS) if b"value-%04d" % each in page}


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def salvaged(old, capsys):
    status = run(["salvage", str(old), str(old.with_name("new")), "--json"])
    return status, json.loads(capsys.readouterr().out)


@pytest.mark.slow
def test_a_healthy_store_is_copied_with_its_log_and_its_cursors(healthy, old, capsys):
    with open_node(old) as node:
        node.store.bucket("b", codec="json").overwrite("late", value_of(1))
    before = contents(old)
    status, report = salvaged(old, capsys)
    assert (status, report["records"], contents(old)) == (0, KEYS + 1, before)
    assert report["tables"]["records"] == {"copied": KEYS, "expected": KEYS}
    with open_node(old.with_name("new")) as node:
        changes = node.store.bucket("b", codec="json").changes(cursor=healthy[1], follow=False)
        assert [change.key for change in changes] == ["late"]


@pytest.mark.slow
def test_only_the_keys_of_damaged_pages_are_lost(healthy, old, capsys):
    damaged = zero_page_of(old, 7)
    damaged |= zero_page_of(old, max(set(range(KEYS)) - damaged))
    before = contents(old)
    status, report = salvaged(old, capsys)
    with open_node(old.with_name("new")) as node:
        bucket = node.store.bucket("b", codec="json")
        left = {int(key[1:]) for key in bucket.scan()}
        assert set(range(KEYS)) - damaged <= left < set(range(KEYS))
        assert not bucket.get(f"k{min(left)}").degraded
        assert {each.key for each in bucket.find("n", 1)} == {f"k{n}" for n in left if n % 3 == 1}
        with pytest.raises(CursorExpired):
            list(bucket.changes(cursor=healthy[1], follow=False))
    assert (status, contents(old)) == (1, before)
    assert report["tables"]["records"] == {"copied": len(left), "expected": KEYS}


@pytest.mark.slow
@pytest.mark.parametrize(("is_used", "is_damaged"), [(True, True), (True, False), (False, True)])
def test_a_loss_warns_of_half_applied_transactions(old, capsys, is_used, is_damaged):
    if is_used:
        with open_node(old) as node:
            node.store.transaction(lambda tx: tx.write(node.store.bucket("strong/b"), "k", b"v"))
    if is_damaged:
        zero_page_of(old, 7)
    run(["salvage", str(old), str(old.with_name("new"))])
    assert ("half applied" in capsys.readouterr().err) == (is_used and is_damaged)


@pytest.mark.slow
def test_lost_index_entries_are_built_again(old, capsys):
    lose_rows(old, "meta WHERE partition = -2")
    assert salvaged(old, capsys)[0] == 1
    with open_node(old.with_name("new")) as node:
        assert len(list(node.store.bucket("b", codec="json").find("n", 1))) == KEYS // 3


@pytest.mark.slow
def test_a_store_without_its_cluster_state_becomes_a_new_cluster(old, capsys):
    with closing(LoggedEngine(old / "store.sqlite3")) as engine:
        roster = roster_row([RosterListing(bytes(16), 1, b"", 0)], b"", 0)
        engine.apply([RowChange(Space.META, 0, KEY, None), roster])
    status, report = salvaged(old, capsys)
    assert (status, report["is_new_cluster"]) == (1, True)
    with closing(LoggedEngine(old.with_name("new") / "store.sqlite3")) as engine:
        assert engine.get(Space.META, 0, roster.key) is None, "its strangers would block purging"
    with open_node(old.with_name("new")) as node:
        bucket = node.store.bucket("b", codec="json")
        assert all(bucket.get(f"k{n}").one() == value_of(n) for n in range(0, KEYS, 20))


@pytest.mark.slow
def test_directories_that_do_not_fit_are_refused(old, tmp_path):
    def attempt(source, target):
        with pytest.raises(WrongState) as refusal:
            salvage(source, target, random.Random(1), lambda share: None)
        return refusal.value.message

    assert "not a data directory" in attempt(tmp_path, tmp_path / "new")
    assert "is inside" in attempt(old, old / "new")
    assert "not empty" in attempt(old, tmp_path)
    with open_node(old):
        assert "is in use" in attempt(old, tmp_path / "new")
    assert not (tmp_path / "new").exists()


def make_unreadable(monkeypatch, path):
    def open_unless_bad(self, *arguments, open_file=Path.open, **options):
        if self == path:
            raise OSError(errno.EIO, "Input/output error")
        return open_file(self, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_unless_bad)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["node.json", "audit.log"])
def test_a_bad_sector_in_another_file_costs_no_row(old, capsys, monkeypatch, name):
    for each in ("audit.log", "notes"):
        (old / each).write_bytes(b"text")
    make_unreadable(monkeypatch, old / name)
    status, report = salvaged(old, capsys)
    copied = contents(old.with_name("new"))
    assert (status, report["records"], copied["notes"]) == (0, KEYS, b"text")
    assert ("audit.log" in copied) == (name != "audit.log")


@pytest.mark.slow
@pytest.mark.parametrize("unreadable", ["node.json", "*.log.*", None])
def test_an_unreadable_or_missing_file_is_reported_as_damage(old, capsys, monkeypatch, unreadable):
    if unreadable:
        make_unreadable(monkeypatch, min(old.glob(unreadable)))
    else:
        (old / "node.json").unlink()
    for command in ("scrub", "doctor"):
        assert run(["--data", str(old), command]) == 1
        assert "dyn-cli salvage" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_root_gives_the_new_directory_to_the_owner_of_the_damaged_one(old, capsys):
    (old / "audit.log").touch()
    for path in (old, *old.iterdir()):
        os.chown(path, 1234, 1234)
    salvaged(old, capsys)
    new = old.with_name("new")
    assert {path.stat().st_uid for path in (new, *new.iterdir())} == {1234}


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [0, 1])
def test_no_derived_row_is_trusted_after_a_loss(healthy, old, capsys, ahead):
    """The rows are ahead of the batch number if the log of an unfinished checkpoint is lost."""
    lose_rows(old, "meta WHERE partition = -2")
    with closing(SqliteTables(old / "store.sqlite3")) as tables:
        tables.apply(
            TreeJournal(Mock(batch_counts=Mock(dropped=0))).rows_for_batch(tables.sequence)
        )
        tables.sync(sequence := tables.sequence - ahead)
    assert salvaged(old, capsys)[0] == 1
    with closing(LoggedEngine(old.with_name("new") / "store.sqlite3")) as engine:
        assert not is_in_last_batch(engine)
        assert engine.sequence == sequence, "a higher number could hide a rollback"
    with open_node(old.with_name("new")) as node:
        bucket = node.store.bucket("b", codec="json")
        assert len(list(bucket.find("n", 1))) == KEYS // 3
        with pytest.raises(CursorExpired):
            list(bucket.changes(cursor=healthy[1], follow=False))
