"""Reads backups, and finds what is damaged or missing in them."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator
from typing import IO, NamedTuple

import msgspec
import zstandard

from dynamo_py.backup.format import (
    FORMAT,
    MANIFEST,
    UNFINISHED,
    BackupError,
    BackupFile,
    BackupRow,
    Manifest,
    SavedSettings,
    row_from,
)
from dynamo_py.backup.places import BackupPlace, read_document

CHUNK_BYTES = 1024 * 1024


class FileFault(NamedTuple):
    """A file that is damaged or missing."""

    file: str
    what: str
    keys: dict[str, int]
    """How many keys of each bucket are in it."""


class _Format(msgspec.Struct):
    """What manifests of all formats have."""

    format: int
    release: str


def read_manifest(place: BackupPlace) -> Manifest:
    """The manifest of a finished backup; raises `BackupError`."""
    try:
        written = read_document(place, MANIFEST, _Format)
        if written.format > FORMAT:
            raise BackupError(
                f"this backup has format {written.format}, which release {written.release} of"
                " dynamo-py reads"
            )
        return read_document(place, MANIFEST, Manifest)
    except FileNotFoundError:
        if UNFINISHED in place.names():
            raise BackupError(
                "this backup is unfinished: give the command that began it again"
            ) from None
        raise BackupError("there is no backup here: it has no manifest.json") from None
    except msgspec.MsgspecError as error:
        raise BackupError(f"manifest.json is damaged: {error}") from None


def faults_in(place: BackupPlace, manifest: Manifest) -> Iterator[FileFault | None]:
    """Read every byte; yields for each file what is wrong with it, None if nothing is."""
    for file in (manifest.settings, *manifest.records):
        try:
            with place.open(file.name) as opened:
                is_sound = _digest(opened) == file.sha256
        except FileNotFoundError:
            yield FileFault(file.name, "missing", file.keys)
        else:
            yield None if is_sound else FileFault(file.name, "damaged", file.keys)


def _digest(opened: IO[bytes]) -> str:
    found = hashlib.sha256()
    while data := opened.read(CHUNK_BYTES):
        found.update(data)
    return found.hexdigest()


def rows_of(place: BackupPlace, file: BackupFile) -> Iterator[BackupRow]:
    """The keys in a file of records, one after the other."""
    with place.open(file.name) as opened:
        lines = zstandard.ZstdDecompressor().stream_reader(opened, read_across_frames=True)
        yield from map(row_from, io.BufferedReader(lines, CHUNK_BYTES))


def settings_of(place: BackupPlace, manifest: Manifest) -> SavedSettings:
    """The properties of buckets, users and rights."""
    return read_document(place, manifest.settings.name, SavedSettings)
