"""Reads backups and detects damaged or missing files."""

from __future__ import annotations

import hashlib
import io
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, NamedTuple

import msgspec
import zstandard

from dynamo_py.backup.format import (
    CHAIN_FORMAT,
    FINISHED,
    MANIFEST,
    UNFINISHED,
    BackupError,
    BackupFile,
    BackupRow,
    Manifest,
    SavedSettings,
    Scope,
    bytes_of,
    row_from,
)
from dynamo_py.backup.places import BackupPlace, read_document
from dynamo_py.client.low_level import too_large
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import UNREADABLE, DynamoError
from dynamo_py.wire.keys import routing_key

CHUNK_BYTES = 1024 * 1024
LINE_BYTES_MAX = 256 * 1024 * 1024
"""Maximum length of a line in a records file. A longer line is treated as damage.

The limit allows for JSON escaping, which can make a key's values six times as long.
"""


class FileFault(NamedTuple):
    """A report of a damaged or missing file in a backup."""

    file: str
    what: str
    keys: dict[str, int]
    """The number of keys that the file should contain, by bucket."""


class _Format(msgspec.Struct):
    """The fields that a manifest has in every version of the format."""

    format: int
    release: str


def read_manifest(place: BackupPlace) -> Manifest:
    """Return the manifest of a finished backup.

    Raises `BackupError` if the manifest is missing or damaged, or if its format is too new.
    """
    try:
        # Read the format number first, because a newer manifest may not decode as `Manifest`.
        written = read_document(place, MANIFEST, _Format)
        if written.format > CHAIN_FORMAT:
            raise BackupError(
                f"this backup has format {written.format}, which release {written.release} of"
                " dynamo-py reads"
            )
        return read_document(place, MANIFEST, Manifest)
    except FileNotFoundError:
        if UNFINISHED in (names := place.names()) and FINISHED not in names:
            raise BackupError(
                "this backup is unfinished: give the command that began it again"
            ) from None
        # The folders of `backup --keep` have names that start with a year.
        inside = [name for name in sorted(place.folders()) if name[:4].isdecimal()]
        hint = ""
        if inside:
            hint = f"; name one of its folders, such as {inside[-1]}, or use `restore --at TIME`"
        raise BackupError(f"there is no backup here: it has no manifest.json{hint}") from None
    except UNREADABLE as error:
        raise BackupError(f"manifest.json is damaged: {error}") from None


class DamagedBackupFile(BackupError):
    """A file of a backup is damaged or missing, so it cannot be restored."""

    def __init__(self, file: BackupFile, what: str) -> None:
        super().__init__(f"{file.name} is {what}")
        self.fault = FileFault(file.name, what, file.keys)


def faults_in(place: BackupPlace, manifest: Manifest) -> Iterator[FileFault | None]:
    """Check a backup by reading every file the way a restore would.

    Yields one item per file: a `FileFault`, or None if the file is intact.
    """
    for file in (manifest.settings, *manifest.records):
        try:
            if file is manifest.settings:
                settings_of(place, manifest)
            else:
                deque(rows_of(place, file, manifest.scope), maxlen=0)  # Read and discard all rows.
        except DamagedBackupFile as error:
            yield error.fault
        else:
            yield None


@contextmanager
def _checked(place: BackupPlace, file: BackupFile) -> Iterator[IO[bytes]]:
    """Open a file after verifying its checksum. Raises `DamagedBackupFile` if the file is missing
    or damaged."""
    # The name comes from the manifest, and must not lead out of the backup's folder.
    if "/" in file.name or "\0" in file.name or file.name in ("", ".", ".."):
        raise DamagedBackupFile(file, "not a name of a file in the backup")
    try:
        opened = place.open(file.name)
    except FileNotFoundError:
        raise DamagedBackupFile(file, "missing") from None
    with opened:
        digest = hashlib.sha256()
        while data := opened.read(CHUNK_BYTES):
            digest.update(data)
        if digest.hexdigest() != file.sha256:
            raise DamagedBackupFile(file, "damaged")
        opened.seek(0)
        yield opened


def rows_of(
    place: BackupPlace, file: BackupFile, scope: Scope | None = None, *, is_checked: bool = False
) -> Iterator[BackupRow]:
    """Yield the rows of a records file. If ``scope`` is given, a key outside it counts as damage.

    Set ``is_checked`` if an earlier call has read the whole file. The checksum then shows that the
    rows are still valid.

    Raises `DamagedBackupFile` if the file is damaged. This can happen after some rows have been
    yielded, because a file written by another program may have a correct checksum but invalid
    content.
    """
    counts: Counter[str] = Counter()
    deleted = 0
    with _checked(place, file) as opened:
        stream = zstandard.ZstdDecompressor().stream_reader(opened, read_across_frames=True)
        lines = io.BufferedReader(stream, CHUNK_BYTES)
        number = 1
        try:
            while line := lines.readline(LINE_BYTES_MAX):
                row = row_from(line)
                if not is_checked:
                    _check_row(row, scope)
                if row.values:
                    counts[row.bucket] += 1
                else:
                    deleted += 1
                    # A row without values is a delete, and the manifest says how many there are.
                    if deleted > file.deleted:
                        raise BackupError("the key has no values")
                yield row
                number += 1
        except (DynamoError, zstandard.ZstdError) as error:
            raise DamagedBackupFile(file, f"damaged in line {number}: {error}") from None
    if counts != Counter(file.keys) or deleted != file.deleted:
        raise DamagedBackupFile(file, "damaged: its keys are not the ones that the manifest counts")


def _check_row(row: BackupRow, scope: Scope | None) -> None:
    key = routing_key(row.bucket, bytes_of(row.key))
    if scope is not None and not scope.has(key):
        raise BackupError("the key lies outside the scope in the manifest")
    for value in row.values:
        if not (0 <= value.timestamp < 2**63 and 0 <= value.expires_ms < 2**63):
            raise BackupError("a timestamp or an expiry time is out of range")
        if len(data := bytes_of(value.value)) > VALUE_BYTES_MAX:
            raise too_large(data)


def settings_of(place: BackupPlace, manifest: Manifest) -> SavedSettings:
    """Return the bucket properties, users and rights in a backup.

    Raises `DamagedBackupFile` if the settings file is missing or damaged.
    """
    file = manifest.settings
    with _checked(place, file):
        try:
            return read_document(place, file.name, SavedSettings)
        except (BackupError, *UNREADABLE) as error:
            raise DamagedBackupFile(file, f"damaged: {error}") from None
