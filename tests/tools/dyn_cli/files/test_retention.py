"""`backup PARENT --keep N` deletes a backup only if N complete newer ones exist."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from shutil import copytree
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from dyn_cli.framework.failures import ExitStatus
from dynamo_py.backup import retention, taking
from dynamo_py.backup.format import MANIFEST, RegionLag, document
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import read_manifest

pytestmark = pytest.mark.slow

PARENT = Path("nightly")
RECORDS = "records-000001.jsonl.zst"


@pytest.fixture
def run(dyn_cli, store):
    store.bucket("carts").overwrite("ann", b"apples")
    return lambda keep: dyn_cli("backup", PARENT, "--keep", str(keep), "--bucket=carts", "--json")


@pytest.fixture
def night(run):
    """Takes a backup that succeeds, and returns its folder."""

    def night(keep: int = 9) -> Path:
        ran = run(keep)
        assert ran.status == 0, ran.err
        return Path(ran.document["folder"])

    return night


def folders() -> set[Path]:
    return set(PARENT.iterdir())


def edit_manifest(folder: Path, **changes) -> None:
    (folder / MANIFEST).write_bytes(document(replace(read_manifest(Folder(folder)), **changes)))


def fail(patch, method: str, if_name_has: str, error: BaseException) -> None:
    real = getattr(Folder, method)

    def failing(self, *arguments):
        if if_name_has in arguments[-1]:
            raise error
        return real(self, *arguments)

    patch.setattr(Folder, method, failing)


def test_the_newest_are_kept_even_if_the_clock_went_back(night, run):
    first = night()
    first = first.rename(first.with_name(f"2999{first.name[4:]}"))
    second = night(2)
    ran = run(2)
    assert ran.document["deleted"] == [first.name]
    assert folders() == {second, Path(ran.document["folder"])}


def test_a_backup_from_the_future_does_not_outlive_newer_backups(night):
    future = "2999-01-01T00:00:00+00:00"
    edit_manifest(night(), began=future, ended=future, cut=future)
    assert {night(2), night(2)} == folders()


@pytest.mark.parametrize("hidden", ["{}", "nightly/{}.hold"])
def test_backups_that_were_away_do_not_displace_a_newer_backup(night, hidden):
    older = [night() for _ in range(3)]
    away = [each.rename(hidden.format(each.name)) for each in older]
    newer = night()
    for each, folder in zip(away, older, strict=True):
        each.rename(folder)
    newest = night(2)
    assert newer in folders()
    assert {newest, night(2)} == folders()


def test_a_failed_night_deletes_no_backup_and_leaves_nothing(night, run, monkeypatch):
    good = {night(), night()}
    fail(monkeypatch, "store", ".zst", OSError(errno.ENOSPC, "No space left on device"))
    assert run(1).status == ExitStatus.INPUT_OUTPUT
    assert folders() == good


def test_a_backup_that_fails_its_check_replaces_nothing(night, run, monkeypatch):
    good = night()
    fail(monkeypatch, "open", ".zst", FileNotFoundError())
    ran = run(1)
    assert ran.status == ExitStatus.INPUT_OUTPUT
    assert "failed its check" in ran.err
    assert folders() == {good}


def test_killed_nights_do_not_pile_up_and_a_running_one_is_spared(night, run, monkeypatch):
    good = night()
    with monkeypatch.context() as patch:
        fail(patch, "store", ".commit", KeyboardInterrupt())
        for _ in range(4):
            assert run(1).status == ExitStatus.INTERRUPTED
    assert len(folders() - {good}) == 3
    running = min(folders() - {good})
    with Folder(running).writing():
        assert {night(2), good, running} == folders()


def test_a_degraded_backup_fails_also_in_its_check_and_deletes_nothing(dyn_cli, run, monkeypatch):
    read = taking.RecordPages.read

    async def read_degraded(pages, *arguments):
        pages.is_degraded = True
        return await read(pages, *arguments)

    monkeypatch.setattr(taking.RecordPages, "read", read_degraded)
    assert [run(1).status, run(1).status] == [1, 1]
    assert [dyn_cli("backup", each, "--check").status for each in folders()] == [1, 1]


@pytest.mark.parametrize("defect", ["damaged", "degraded", "empty"])
def test_a_backup_with_a_defect_does_not_count(night, defect):
    good, bad = night(), night()
    if defect == "damaged":
        (bad / RECORDS).write_bytes(bytes((bad / RECORDS).stat().st_size))
    else:
        edit_manifest(bad, **({"degraded": True} if defect == "degraded" else {"records": []}))
    third = night(2)
    assert folders() == {good, bad, third}
    assert {third, night(2)} == folders()


@pytest.mark.parametrize(
    ("old", "new", "is_replaced"),
    [
        (None, RegionLag("us", {"eu": 0.0}), False),
        (RegionLag("us", {}), RegionLag("us", {"eu": 0.0}), False),
        (RegionLag("us", {}), RegionLag("us", None), False),
        (RegionLag("eu", {"us": 9.0}), RegionLag("us", {"eu": 1.0}), False),
        (RegionLag("eu", None), RegionLag("us", None), False),
        (RegionLag("us", {"eu": 1.0}), RegionLag("us", {"eu": 9.0}), True),
        (RegionLag("eu", {"us": 9.0}), RegionLag("us", {}), True),
    ],
)
def test_a_backup_replaces_none_that_may_have_more_writes_of_a_region(
    night, run, monkeypatch, old, new, is_replaced
):
    monkeypatch.setattr(taking, "wait_for_regions", AsyncMock(side_effect=[old, new]))
    first, ran = night(), run(1)
    assert (ran.status, ran.document["behind"]) == (0, bool(new.gaps))
    assert (first not in folders()) == is_replaced
    assert ("is kept: the new backup lacks the latest writes" in ran.err) != is_replaced


def test_a_backup_of_a_bucket_without_keys_deletes_nothing(night, run, store):
    good = night()
    store.admin.drop_bucket("carts")
    assert run(1).status == ExitStatus.ANSWER_IS_NO
    assert good in folders()


def test_only_own_files_of_the_same_cluster_and_scope_are_deleted(night, dyn_cli):
    other_cluster, unreadable, annotated = night(), night(), night()
    edit_manifest(other_cluster, cluster_id="other")
    (unreadable / MANIFEST).write_text("{}")
    other_scope = Path(dyn_cli("backup", PARENT, "--keep=9", "--json").document["folder"])
    renamed = copytree(annotated, PARENT / "before-upgrade")
    link = PARENT / "2020-01-01T000000Z-000000-0000"
    link.symlink_to(copytree(annotated, Path("elsewhere")).absolute())
    (annotated / "notes.txt").write_text("mine")
    spared = (other_cluster, unreadable, other_scope, renamed, link)
    before = [sorted(os.listdir(folder)) for folder in spared]
    night(1)
    night(1)
    assert [sorted(os.listdir(folder)) for folder in spared] == before
    assert os.listdir(annotated) == ["notes.txt"]


def test_a_delete_that_fails_is_reported_and_completed_by_the_next_run(night, run, monkeypatch):
    old = night()
    with monkeypatch.context() as patch:
        fail(patch, "remove", "settings", PermissionError(errno.EACCES, "Permission denied"))
        ran = run(1)
    assert (ran.status, ran.document["not_deleted"]) == (ExitStatus.ANSWER_IS_NO, [old.name])
    assert "cannot be deleted: Permission denied" in ran.err
    assert {night(1)} == folders()


def test_wrong_uses_are_refused(night, dyn_cli):
    backup = night()
    assert dyn_cli("backup", backup, "--keep=1").status == ExitStatus.REFUSED
    assert dyn_cli("backup", PARENT, "--keep=0").status == ExitStatus.USAGE
    assert dyn_cli("backup", PARENT, "--keep=1", "--check").status == ExitStatus.USAGE
    assert folders() == {backup}


def test_a_usage_error_does_not_show_a_password(dyn_cli):
    ran = dyn_cli("backup", "monday", "ftp://ann:dummy-secret@127.0.0.1:1/monday")
    assert ran.status == ExitStatus.USAGE
    assert "ftp://ann:***@127.0.0.1:1/monday" in ran.err


def test_a_run_that_is_about_to_write_its_manifest_is_spared_while_it_is_recent(
    night, run, monkeypatch
):
    with monkeypatch.context() as patch:
        fail(patch, "store", MANIFEST, KeyboardInterrupt())
        run(1)
    (finishing,) = folders()
    night(9)
    assert (finishing / RECORDS).exists()
    night(9)
    assert night(9).exists()
    assert not finishing.exists()


def test_data_that_no_run_has_claimed_is_left_alone(night):
    copied, old = night(), night()
    (copied / MANIFEST).unlink()
    mine = [old / "settings-mine.json", old / "records-2026-notes.jsonl.zst"]
    for file in mine:
        file.touch()
    night(1)
    assert not (old / MANIFEST).exists()
    assert all(file.exists() for file in (*mine, copied / RECORDS))


def test_a_backup_whose_settings_cannot_be_read_replaces_none(night, run, monkeypatch):
    def settings_of(place, manifest, real=retention.settings_of):
        if str(place) != str(good):
            raise OSError(errno.EIO, "Input/output error")
        return real(place, manifest)

    good = night()
    monkeypatch.setattr(retention, "settings_of", settings_of)
    assert run(1).document["deleted"] == []


@pytest.mark.parametrize(
    "where", ["memory://night", "file://nas/backups", "file://bob:secret@nas/backups"]
)
def test_a_location_that_would_not_hold_the_backup_is_refused(dyn_cli, where):
    ran = dyn_cli("backup", where, "--keep", "1")
    assert (ran.status, "secret" in ran.err, os.listdir()) == (ExitStatus.REFUSED, False, [])


def test_a_bucket_that_is_named_twice_is_saved_once(run, dyn_cli):
    ran = dyn_cli("backup", "monday", "--bucket=carts", "--bucket=carts", "--json")
    assert ran.document["buckets"] == {"carts": 1}
