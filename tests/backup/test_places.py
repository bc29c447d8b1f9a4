"""Backups in folders: checked byte by byte, written by one command at a time."""

from __future__ import annotations

import errno
import fcntl
import os
import random
import stat

import pytest
import zstandard

from dynamo_py.backup.format import (
    CHAIN_FORMAT,
    FORMAT,
    BackupFile,
    BackupRow,
    Manifest,
    SavedSettings,
    Scope,
    Value,
    document,
    lines_of,
)
from dynamo_py.backup.places import Folder, place_of, read, write
from dynamo_py.backup.reading import faults_in, read_manifest
from dynamo_py.backup.urls import without_secrets
from dynamo_py.errors import WrongState


@pytest.fixture
def place(tmp_path):
    """A finished backup with one file of records."""
    from hashlib import sha256

    place = Folder(tmp_path / "backup")
    rows = lines_of(BackupRow("carts", key, [Value("apples", 1)]) for key in "abc")
    contents = {
        "settings.json": document(SavedSettings()),
        "records-000001.jsonl.zst": zstandard.compress(rows),
    }
    with place.writing():
        files = []
        for name, content in contents.items():
            write(place, name, content)
            files.append(BackupFile(name, len(content), sha256(content).hexdigest(), {"carts": 3}))
        manifest = Manifest(FORMAT, "0", "c", "id", "now", "now", Scope(), files[0], files[1:])
        write(place, "manifest.json", document(manifest))
    return place


def is_sound(place) -> bool:
    try:
        return not any(faults_in(place, read_manifest(place)))
    except WrongState:
        return False


def test_any_changed_byte_is_found_and_any_lost_one(place, tmp_path):
    assert is_sound(place)
    generator = random.Random(1)
    for path in (tmp_path / "backup").iterdir():
        content = path.read_bytes()
        for at in generator.sample(range(len(content)), 20):
            path.write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
            assert not is_sound(place), (path.name, at)
        path.write_bytes(content[:-1])
        assert not is_sound(place), path.name
        path.unlink()
        assert not is_sound(place), path.name
        path.write_bytes(content)
        assert is_sound(place)


def test_a_backup_is_for_its_owner_alone_and_written_by_one(place, tmp_path):
    folder = tmp_path / "backup"
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    with place.writing(), pytest.raises(WrongState, match="another command"), place.writing():
        pytest.fail("two at once")


def test_a_newer_format_names_the_release_that_reads_it(place):
    with place.writing():
        place.remove("manifest.json")
        write(place, "manifest.json", document({"format": CHAIN_FORMAT + 1, "release": "9.1"}))
    with pytest.raises(WrongState, match=r"release 9\.1"):
        read_manifest(place)


def test_a_url_with_one_slash_is_no_folder():
    with pytest.raises(WrongState, match="write it as s3://"):
        place_of("s3:/backups/monday")


@pytest.mark.parametrize("scheme", ["file://", "file://localhost", "local://"])
def test_a_file_url_is_a_folder(scheme, tmp_path):
    place = place_of(f"{scheme}{tmp_path}/monday")
    assert isinstance(place, Folder)
    assert str(place) == f"{tmp_path}/monday"


@pytest.mark.parametrize("is_fuse", [False, True], ids=["local", "no links or locks"])
def test_a_file_is_never_overwritten(is_fuse, tmp_path, monkeypatch):
    def unsupported(*arguments):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    if is_fuse:
        monkeypatch.setattr(os, "link", unsupported)
        monkeypatch.setattr(fcntl, "flock", unsupported)
    place = Folder(tmp_path / "backup")
    with place.writing():
        write(place, "one", b"1")
        with pytest.raises(FileExistsError):
            write(place, "one", b"2")
    assert (place.names(), read(place, "one")) == (["one"], b"1")


@pytest.mark.parametrize(
    ("url", "text", "shown"),
    [
        ("ftp://ann:secret@host/a", "", "ftp://ann:***@host/a"),
        ("ftp:/ann:p@ss/word@host/a", "", "ftp:/ann:***@host/a"),
        ("ftp://ann:pa/ss@host/a", "bad port 'pa' in path", "bad port '***' in path"),
        ("ftp://ann:se%21cret@host/a", "530 se!cret is wrong", "530 *** is wrong"),
        ("az://box/a?sp=r&sig=abcdef%2Bghijkl", "", "az://box/a?***"),
        ("s3://b/a?sig=abcdefgh", "prefix=a%3Fsig%3Dabcdefgh%2F", "prefix=a%3F***%2F"),
        ("simplecache::sftp://ann:secret@host/a", "", "simplecache::sftp://ann:***@host/a"),
        ("sftp://ann@host:22/a", "", "sftp://ann@host:22/a"),
    ],
)
def test_passwords_and_queries_are_hidden(url, text, shown):
    assert without_secrets(text or url, url) == shown
