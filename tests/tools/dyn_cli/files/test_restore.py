"""The summary and the exit status of `restore` come from a comparison with the backup."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import zstandard
from msgspec.structs import replace

from dyn_cli.framework.failures import ExitStatus
from dynamo_py.backup.format import MANIFEST, Scope, document
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import read_manifest
from dynamo_py.backup.restore.restoring import Restoration

pytestmark = pytest.mark.slow

KEYS = dict.fromkeys(("same", "changed", "deleted"), b"old")


@pytest.fixture
def bucket(request, dyn_cli, store):
    """A bucket with `KEYS`, and its backup in ``monday``."""
    bucket = store.bucket(request.node.name)
    bucket.overwrite_many(KEYS)
    assert dyn_cli("backup", "monday", "--bucket", bucket.name).status == 0
    return bucket


def contents(bucket) -> dict:
    return {found.key: found.one() for found in bucket.scan(values=True)}


def change(bucket) -> dict:
    bucket.overwrite_many({"changed": b"new", "extra": b"new"})
    bucket.delete("deleted")
    return contents(bucket)


def rewrite(data: bytes, keys: dict[str, int], name: str = "records-000001.jsonl.zst") -> None:
    """Replace the records of ``monday``, with right checksums, as another program might."""
    manifest, digest = read_manifest(Folder(Path("monday"))), hashlib.sha256(data).hexdigest()
    file = replace(manifest.records[0], name=name, bytes=len(data), sha256=digest, keys=keys)
    Path("monday", name).write_bytes(data)
    Path("monday", MANIFEST).write_bytes(document(replace(manifest, records=[file])))


def line(bucket: str, key: str, *values: dict) -> bytes:
    return json.dumps({"bucket": bucket, "key": key, "values": values}).encode() + b"\n"


def test_verify_names_each_kind_of_difference_and_changes_nothing(bucket, dyn_cli):
    assert dyn_cli("restore", "monday", "--verify")[:2] == (0, "3 keys as in the backup\n")
    changed = change(bucket)
    ran = dyn_cli("restore", "monday", "--verify", "--json")
    assert ran.status == ExitStatus.ANSWER_IS_NO
    assert [ran.document[kind] for kind in ("same", "newer", "missing", "extra")] == [1] * 4
    assert all(f"'{key}' in" in ran.err for key in ("changed", "deleted", "extra"))
    assert contents(bucket) == changed
    assert dyn_cli("restore", "monday", "--verify", "--merge").status == ExitStatus.ANSWER_IS_NO
    assert dyn_cli("restore", "monday", "--merge").status == 0
    assert dyn_cli("restore", "monday", "--verify", "--merge").status == 0


def test_a_merge_that_may_split_a_transaction_warns(dyn_cli, store):
    def rename(tx):
        tx.delete(names, "old")
        tx.write(names, "new", b"v")

    names = store.bucket("strong/renamed")
    names.put("old", b"v")
    assert dyn_cli("backup", "monday", "--bucket", names.name).status == 0
    store.transaction(rename)
    for options in (["--dry-run"], []):
        ran = dyn_cli("restore", "monday", "--merge", "--json", *options)
        assert (ran.status, len(ran.document["split_risks"])) == (0, 2)
        assert "half of a transaction" in ran.err


def test_verify_compares_the_properties_too(bucket, dyn_cli, store):
    store.admin.set_bucket(bucket.name, ttl=60)
    ran = dyn_cli("restore", "monday", "--verify")
    assert (ran.status, "ttl" in ran.err) == (ExitStatus.ANSWER_IS_NO, True)
    assert dyn_cli("restore", "monday", "--replace", "--force").status == 0
    assert dyn_cli("restore", "monday", "--verify").status == 0


@pytest.mark.parametrize(("mode", "restored", "deleted"), [("--merge", 1, 0), ("--replace", 2, 1)])
def test_a_dry_run_predicts_the_restore(bucket, dyn_cli, store, mode, restored, deleted):
    changed = change(bucket)
    store.admin.set_bucket(bucket.name, ttl=60)
    dry = dyn_cli("restore", "monday", mode, "--dry-run", "--json")
    assert (contents(bucket), store.admin.bucket(bucket.name).ttl) == (changed, 60)
    real = dyn_cli("restore", "monday", mode, "--force", "--json")
    for ran in (dry, real):
        found = (ran.status, ran.document["restored"], ran.document["deleted"])
        assert found == (0, restored, deleted)


def test_a_dry_run_without_a_mode_counts_the_keys_of_newer_buckets(bucket, dyn_cli, store):
    manifest = read_manifest(Folder(Path("monday")))
    Path("monday", MANIFEST).write_bytes(document(replace(manifest, scope=Scope())))
    store.bucket(f"{bucket.name}-later").put("key", b"value")
    undecided = dyn_cli("restore", "monday", "--dry-run", "--json").document
    replacing = dyn_cli("restore", "monday", "--dry-run", "--replace", "--json").document
    assert undecided["extra"] == replacing["deleted"] > 0
    assert "counted in its buckets only" in dyn_cli("restore", "monday").err


def test_skipping_every_damaged_file_succeeds_and_names_them(bucket, dyn_cli):
    for file in Path("monday").glob("records-*"):
        file.unlink()
    ran = dyn_cli("restore", "monday", "--merge", "--skip-damaged", "--json")
    assert (ran.status, ran.document["restored"]) == (0, 0)
    assert "records-000001.jsonl.zst is missing" in ran.err


def test_keys_that_vanish_before_the_end_make_the_restore_fail(bucket, dyn_cli, monkeypatch):
    async def write_and_lose(self, write=Restoration.write) -> None:
        await write(self)
        bucket.delete("deleted")

    change(bucket)
    monkeypatch.setattr(Restoration, "write", write_and_lose)
    ran = dyn_cli("restore", "monday", "--replace", "--force")
    assert ran.status == ExitStatus.ANSWER_IS_NO
    assert "1 key not as in the backup" in ran.out
    assert "1 key missing in the cluster: 'deleted'" in ran.err


@pytest.mark.parametrize("has_note", [True, False])
def test_an_interrupted_restore_resumes_without_a_note_in_the_backup(
    bucket, dyn_cli, store, monkeypatch, tmp_path, has_note
):
    async def interrupt(self) -> None:
        raise InterruptedError

    store.admin.drop_bucket(bucket.name)
    files = sorted(Path("monday").iterdir())
    with monkeypatch.context() as patched:
        patched.setattr(Restoration, "verify", interrupt)
        assert dyn_cli("restore", "monday").status != 0
    assert sorted(Path("monday").iterdir()) == files
    if not has_note:
        bucket.delete("deleted")
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
    assert dyn_cli("restore", "monday").status == 0
    assert contents(bucket) == KEYS
    assert dyn_cli("restore", "monday").status == ExitStatus.REFUSED


KILLED_HALFWAY = """
import os, signal, sys
from dyn_cli.main import run
from dynamo_py.backup.restore import restoring

async def restore_half(requests, batch, restore_keys=restoring.restore_keys, **options):
    await restore_keys(requests, batch[::2], **options)
    os.kill(os.getpid(), signal.SIGKILL)

restoring.restore_keys = restore_half
run(sys.argv[1:])
"""


@pytest.mark.parametrize("event", ["drop", "other writes", "notes removed"])
@pytest.mark.parametrize("mode", ["", "--merge", "--replace --force"])
def test_a_killed_restore_is_completed_by_the_next_run(request, dyn_cli, store, mode, event):
    bucket, command = store.bucket(request.node.name), ("restore", "monday", *mode.split())
    wanted = {f"k{number}": b"%d" % number for number in range(40)}
    bucket.overwrite_many(dict(list(wanted.items())[::2]))
    bucket.overwrite_many(dict(list(wanted.items())[1::2]), ttl=86_400)
    assert dyn_cli("backup", "monday", "--bucket", bucket.name).status == 0
    store.admin.drop_bucket(bucket.name)
    killed = subprocess.run([sys.executable, "-c", KILLED_HALFWAY, *command])
    assert killed.returncode == -signal.SIGKILL
    assert 0 < len(contents(bucket)) < len(wanted)
    if event == "drop":
        store.admin.drop_bucket(bucket.name)
    elif event == "notes removed":
        for note in Path(os.environ["XDG_STATE_HOME"]).glob("dyn-cli/*"):
            note.unlink()
    else:
        written = dict.fromkeys([*list(wanted)[:10], "extra"], b"newer")
        bucket.delete_many(list(wanted)[10:20])
        bucket.overwrite_many(written)
        if "--replace" not in mode:
            wanted |= written
        if not mode:  # The user must decide what happens to the newer values.
            assert dyn_cli(*command).status == ExitStatus.REFUSED
            command += ("--merge",)
    assert dyn_cli(*command).status == 0
    assert contents(bucket) == wanted


def test_a_rejected_key_is_named_and_stops_no_other(bucket, dyn_cli, store):
    one, other = ({"value": text, "timestamp": 1} for text in ("one", "other"))
    large = {"value": "x" * 2**21, "timestamp": 1}
    rows = [("siblings", one, other), ("large", large), *((f"k{n}", one) for n in range(20))]
    rewrite(
        zstandard.compress(b"".join(line(bucket.name, *row) for row in rows)), {bucket.name: 22}
    )
    ran = dyn_cli("restore", "monday", "--bucket", bucket.name, "--as", "strong/rejecting")
    assert ran.status == ExitStatus.ANSWER_IS_NO
    assert all(f"'{key}' in strong/rejecting was rejected" in ran.err for key, *_ in rows[:2])
    assert len(contents(store.bucket("strong/rejecting"))) == 20


def test_of_repeated_keys_in_a_backup_the_latest_is_restored(bucket, dyn_cli):
    rows = [line(bucket.name, "k", {"value": f"{time}", "timestamp": time}) for time in (1, 3, 2)]
    rewrite(zstandard.compress(b"".join(rows)), {bucket.name: 3})
    assert dyn_cli("restore", "monday", "--replace", "--force").status == 0
    assert contents(bucket) == {"k": b"3"}


def test_the_check_rejects_whatever_a_restore_cannot_read(bucket, dyn_cli):
    name, value = bucket.name, {"value": "x", "timestamp": 1}
    good = line(name, "k", value)
    rows = [
        line(name, "k"),
        line(name, "", value),
        line("other", "k", value),
        line(name, "k", value | {"timestamp": 10**30}),
        line(name, "k", value | {"expires_ms": -1}),
        b"[" * 100_000,
        b"\xff\n",
        good * 2,
        b"",
    ]
    damaged = [(data,) for data in (good, *map(zstandard.compress, rows))]
    for data, *file in (*damaged, (zstandard.compress(good), "../outside")):
        rewrite(data, {name: 1}, *file)
        assert dyn_cli("backup", "--check", "monday").status == ExitStatus.ANSWER_IS_NO
        assert dyn_cli("restore", "monday", "--replace", "--force").status == ExitStatus.REFUSED
    assert contents(bucket) == KEYS


def test_a_prefix_without_keys_deletes_nothing(bucket, dyn_cli):
    changed = change(bucket)
    ran = dyn_cli("restore", "monday", "--prefix", "extra", "--replace", "--force")
    assert (ran.status, contents(bucket)) == (ExitStatus.ANSWER_IS_NO, changed)


def test_an_unreadable_file_can_be_skipped_but_not_verified(bucket, dyn_cli):
    manifest, file = read_manifest(Folder(Path("monday"))), Path("monday", "unreadable")
    file.symlink_to(file.name)
    unreadable = replace(manifest.records[0], name=file.name)
    Path("monday", MANIFEST).write_bytes(document(replace(manifest, records=[unreadable])))
    assert dyn_cli("restore", "monday", "--merge", "--skip-damaged").status == ExitStatus.REFUSED
    manifest.records.insert(0, unreadable)
    Path("monday", MANIFEST).write_bytes(document(manifest))
    assert dyn_cli("restore", "monday", "--merge").status == ExitStatus.INPUT_OUTPUT
    ran = dyn_cli("restore", "monday", "--merge", "--skip-damaged", "--json")
    assert (ran.status, ran.document["faults"][0]["file"]) == (0, file.name)
    ran = dyn_cli("restore", "monday", "--verify", "--skip-damaged")
    assert ran.status == ExitStatus.ANSWER_IS_NO


def test_replace_deletes_values_that_appear_when_it_removes_a_resolver(bucket, dyn_cli, store):
    seen = bucket.put("hidden", b"first")
    bucket.put("hidden", b"sibling")
    bucket.delete("hidden", context=seen)
    store.admin.set_bucket(bucket.name, resolver="last_write_wins")
    assert dyn_cli("restore", "monday", "--replace", "--force").status == 0
    assert contents(bucket) == KEYS
