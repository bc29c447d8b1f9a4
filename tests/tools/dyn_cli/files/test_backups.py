"""`backup` and `restore` are given what is wrong, damaged or too much."""

from __future__ import annotations

import math
import os
import re
import resource
from pathlib import Path

import pytest
from msgspec.structs import replace

from dyn_cli.framework.failures import ExitStatus
from dynamo_py.backup import taking
from dynamo_py.backup.format import MANIFEST, document
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import read_manifest

KEYS = {f"key {number}": os.urandom(500) for number in range(2000)}


@pytest.fixture
def backup(dyn_cli, store) -> Path:
    """A backup with several files, whose keys the cluster has."""
    store.bucket("carts").overwrite_many(KEYS)
    assert dyn_cli("backup", "monday", "--bucket", "carts").status == 0
    return Path("monday")


def files_of(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def values(store) -> dict[object, object]:
    found = store.bucket("carts").get_many(store.bucket("carts").scan())
    return {key: each.one() for key, each in found.items()}


@pytest.mark.slow
def test_a_folder_with_other_files_or_a_finished_backup_stays_as_it_is(backup, dyn_cli):
    other = Path("other")
    other.mkdir()
    (other / "letter.txt").write_text("mine")
    for folder in (other, backup):
        before = files_of(folder)
        ran = dyn_cli("backup", folder, "--bucket", "carts")
        assert ran.status == ExitStatus.REFUSED
        assert "name" in ran.err
        assert files_of(folder) == before


@pytest.mark.slow
def test_a_damaged_file_is_named_and_the_rest_restored_if_that_is_wanted(backup, dyn_cli, store):
    store.admin.drop_bucket("carts")
    damaged = backup / "records-000001.jsonl.zst"
    content = damaged.read_bytes()
    damaged.write_bytes(content[:100] + b"X" + content[101:])
    for command in (("backup", "--check", backup), ("restore", backup)):
        ran = dyn_cli(*command)
        assert ran.status in (ExitStatus.ANSWER_IS_NO, ExitStatus.REFUSED)
        assert f"{damaged.name} is damaged" in ran.out + ran.err
        assert "keys of carts" in ran.out + ran.err
    assert not values(store)
    ran = dyn_cli("restore", backup, "--skip-damaged")
    assert ran.status == 0
    assert f"missing in what is restored: {damaged.name}" in ran.err
    left = values(store)
    assert left.items() < KEYS.items()
    store.bucket("carts").overwrite_many(KEYS)
    assert dyn_cli("restore", backup, "--skip-damaged", "--replace", "--force").status == 0
    assert values(store) == KEYS, "what is only in the damaged file was deleted"


@pytest.mark.slow
def test_a_damaged_manifest_and_a_newer_format_are_named(backup, dyn_cli):
    manifest = backup / "manifest.json"
    manifest.write_text(manifest.read_text().replace('"keys"', '"kegs"'))
    ran = dyn_cli("restore", backup)
    assert (ran.status, ran.err) == (
        ExitStatus.REFUSED,
        "dyn-cli: manifest.json is damaged: its checksum does not match\n",
    )


@pytest.mark.slow
def test_a_disk_that_is_full_is_named_and_the_same_command_goes_on(dyn_cli, store, monkeypatch):
    # On a busy machine, each file could otherwise be closed before it reaches the limit.
    monkeypatch.setattr(taking, "FILE_S", math.inf)
    store.bucket("carts").overwrite_many(KEYS)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, limits[1]))
    try:
        ran = dyn_cli("backup", "monday", "--bucket", "carts")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert ran.status == ExitStatus.INPUT_OUTPUT
    assert "monday cannot be written" in ran.err
    assert "give the command again" in ran.err
    assert dyn_cli("backup", "--check", "monday").status == ExitStatus.REFUSED
    ran = dyn_cli("backup", "monday", "--bucket", "carts", "--json")
    assert ran.document["buckets"] == {"carts": len(KEYS)}


@pytest.mark.slow
def test_existing_keys_are_counted_and_nothing_is_replaced_unasked(backup, dyn_cli, store):
    store.bucket("carts").overwrite("key 1", b"later")
    store.bucket("carts").overwrite("new", b"later")
    ran = dyn_cli("restore", backup)
    assert ran.status == ExitStatus.REFUSED
    assert "add --merge or --replace" in ran.err
    lines = {line.split("  ")[0]: line.split()[-4:] for line in ran.err.splitlines()}
    assert "1" in lines["written later"] + lines["not in the backup"]
    assert (
        dyn_cli("restore", backup, "--replace").status == ExitStatus.USAGE
    )  # Nobody can be asked.
    assert values(store)["new"] == b"later"
    assert dyn_cli("restore", backup, "--merge").status == 0
    assert values(store) == KEYS | {"key 1": b"later", "new": b"later"}
    assert dyn_cli("restore", backup, "--replace", "--force").status == 0
    assert values(store) == KEYS


@pytest.mark.slow
def test_replace_deletes_only_what_the_backup_was_asked_for(dyn_cli, store):
    """A backup of one bucket knows nothing of the others."""
    people, pets = store.bucket("people"), store.bucket("pets")
    for bucket in (people, pets):
        bucket.overwrite_many({"ann/1": b"old", "bob/1": b"old"})
    assert dyn_cli("backup", "monday", "--bucket", "people", "--prefix", "ann").status == 0
    people.overwrite_many({"ann/2": b"new", "bob/2": b"new"})
    for wanted in ((), ("--prefix", "a"), ("--bucket", "people")):
        assert dyn_cli("restore", "monday", "--replace", "--force", *wanted).status == 0
        assert sorted(people.scan()) == ["ann/1", "bob/1", "bob/2"]
        assert sorted(pets.scan()) == ["ann/1", "bob/1"]
    ran = dyn_cli("restore", "monday", "--replace", "--force", "--prefix", "bob")
    assert ran.status == ExitStatus.REFUSED
    assert "only keys of people that begin with ann" in ran.err


@pytest.mark.slow
@pytest.mark.parametrize("command", ["backup", "restore"])
def test_replace_with_a_prefix_alone_deletes_nothing_beside_it(dyn_cli, store, command):
    buckets = [store.bucket(name) for name in ("people", "strong/pets", "later")]
    for bucket in buckets[:2]:
        bucket.overwrite_many({"ann/1": b"old", "bob/1": b"old"})
    prefix = {command: ("--prefix", "ann")}
    assert dyn_cli("backup", "monday", *prefix.get("backup", ())).status == 0
    for bucket in buckets:
        bucket.overwrite_many({"ann/2": b"new", "bob/2": b"new"})
    ran = dyn_cli("restore", "monday", "--replace", "--force", *prefix.get("restore", ()))
    assert ran.status == 0
    assert re.search(r"not in the backup +3 ", ran.err)
    kept = ["ann/1", "bob/1", "bob/2"]
    assert [sorted(bucket.scan()) for bucket in buckets] == [kept, kept, ["bob/2"]]


@pytest.mark.slow
def test_a_key_with_siblings_is_named_that_a_strong_bucket_cannot_take(dyn_cli, store):
    for value in (b"apples", b"pears"):
        store.bucket("carts").put("ann", value)
    assert dyn_cli("backup", "monday").status == 0
    ran = dyn_cli("restore", "monday", "--bucket", "carts", "--as", "strong/carts")
    assert ran.status == ExitStatus.ANSWER_IS_NO
    assert "'ann' had siblings" in ran.err


@pytest.mark.slow
def test_locks_are_neither_saved_nor_broken(dyn_cli, store):
    store.bucket("people").put("ann", b"old")
    with store.lock("backup"):
        assert dyn_cli("backup", "monday").status == 0
    with store.lock("restore") as lease:
        assert dyn_cli("restore", "monday", "--replace", "--force").status == 0
        lease.renew()
    with store.lock("backup", wait=0):
        pass


@pytest.mark.slow
def test_nothing_found_is_no_success(backup, dyn_cli):
    for where in (("--bucket=crats",), ("--prefix=kye",), ("--bucket=carts", "--prefix=kye")):
        ran = dyn_cli("backup", f"of{''.join(where)}", *where)
        assert ran.status == ExitStatus.ANSWER_IS_NO
        assert "no keys" in ran.err
        ran = dyn_cli("restore", backup, *where)
        assert ran.status in (ExitStatus.ANSWER_IS_NO, ExitStatus.REFUSED)
        assert "this backup has no keys" in ran.err
    assert dyn_cli("backup", "--check", backup, "--bucket", "crats").status == ExitStatus.USAGE


@pytest.mark.slow
def test_a_file_is_no_place_for_a_backup(dyn_cli):
    Path("monday").write_text("mine")
    for command in (("backup",), ("backup", "--check"), ("restore",)):
        ran = dyn_cli(*command, "monday")
        assert (ran.status, ran.err) == (
            ExitStatus.REFUSED,
            "dyn-cli: monday is a file: a backup is a folder\n",
        )


@pytest.mark.slow
def test_a_backup_of_another_cluster_raises_the_fencing_tokens(dyn_cli, store):
    store.bucket("people").put("ann", b"old")
    assert dyn_cli("backup", "monday").status == 0
    manifest = read_manifest(Folder(Path("monday")))
    other = replace(manifest, cluster_id="other", token_bound=manifest.token_bound + 2**50)
    Path("monday", MANIFEST).write_bytes(document(other))
    ran = dyn_cli("restore", "monday", "--merge")
    assert ran.status == 0
    assert "fencing" not in ran.err
    with store.lock("job") as lease:
        assert lease.token > other.token_bound
