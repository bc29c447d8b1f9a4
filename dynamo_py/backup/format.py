"""The files of a backup. docs/BACKUPS.md describes them for other programs.

    manifest.json               names all other files, with their checksums; written last
    settings.json               properties of buckets, users and rights
    records-000001.jsonl.zst    a key and its values in each line

A folder without a manifest holds a backup that is unfinished: `unfinished.json` says which, and
each file of records has a `Receipt` beside it once it is complete.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any

import msgspec

from dynamo_py.causality import SiblingWithFields, decode_record
from dynamo_py.errors import UNREADABLE, WrongState
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.locks import LOCKS
from dynamo_py.wire.peer.membership import AccessEntry

FORMAT = 1
MANIFEST = "manifest.json"
SETTINGS = "settings.json"
UNFINISHED = "unfinished.json"


class BackupError(WrongState):
    """A backup cannot be taken, checked or restored as it is."""


class Base64(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes that are no text."""

    base64: bytes


Data = str | Base64


class Value(msgspec.Struct, omit_defaults=True):
    """A value of a key: the only one, or a sibling."""

    value: Data
    timestamp: int
    """When it was written: milliseconds since 1970 in the upper 48 bits, a counter in the lower
    16."""
    expires_ms: int = 0
    """When it expires, in milliseconds since 1970; 0: never."""
    fields: dict[str, Data] = {}
    """Named fields, such as the content type."""


class BackupRow(msgspec.Struct):
    """A key and its values, oldest first."""

    bucket: str
    key: Data
    values: list[Value]

    @property
    def routing_key(self) -> bytes:
        """The bucket and the key as nodes know them."""
        return self.bucket.encode() + SEPARATOR + bytes_of(self.key)


class Scope(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is in a backup, or wanted of it.

    Where no bucket is named that is all of them but the locks, which belong to running programs.
    """

    buckets: tuple[str, ...] = ()
    prefix: str = ""

    @property
    def prefixes(self) -> list[bytes]:
        """What to scan. One that is empty stands for all buckets, and finds more than it `has`."""
        prefix = self.prefix.encode()
        return [bucket.encode() + SEPARATOR + prefix for bucket in self.buckets] or [b""]

    def narrowed(self, wanted: Scope) -> Scope:
        """What is ``wanted`` of a backup of this; raises `BackupError` if that has less."""
        buckets = wanted.buckets or self.buckets
        prefix = max(self.prefix, wanted.prefix, key=len)
        if (
            set(buckets) <= set(self.buckets or buckets)
            and prefix.startswith(self.prefix)
            and prefix.startswith(wanted.prefix)
        ):
            return Scope(buckets, prefix)
        of = f" of {', '.join(self.buckets)}" if self.buckets else ""
        begin = f" that begin with {self.prefix}" if self.prefix else ""
        raise BackupError(f"this backup has only keys{of}{begin}")

    def has(self, routing_key: bytes) -> bool:
        """Whether a key is in it."""
        name, _, key = routing_key.partition(SEPARATOR)
        bucket = name.decode()
        has_bucket = bucket in self.buckets if self.buckets else bucket != LOCKS
        return has_bucket and key.startswith(self.prefix.encode())


class BackupFile(msgspec.Struct, omit_defaults=True):
    """A file that is complete."""

    name: str
    bytes: int
    sha256: str
    keys: dict[str, int] = {}
    """How many keys of each bucket are in it."""


class Receipt(msgspec.Struct):
    """A file of records while the backup is unfinished, and how far it has come with it."""

    file: BackupFile
    read: dict[int, bytes | None]
    """The last routing key of each range (`dynamo_py.backup.taking`); None: it is complete."""
    degraded: bool = False
    """As in `Manifest`."""
    previous: str = ""
    """The checksum of the receipt before it, or of `Unfinished`. Release 0.3 did not write it."""


class Unfinished(msgspec.Struct):
    """What an unfinished backup is of."""

    format: int
    cluster: str
    cluster_id: str
    partitions: int
    scope: Scope
    began: str


class Manifest(msgspec.Struct, omit_defaults=True):
    """What a backup has."""

    format: int
    release: str
    """The release of dynamo-py that has taken it."""
    cluster: str
    cluster_id: str
    began: str
    ended: str
    scope: Scope
    settings: BackupFile
    records: list[BackupFile]
    degraded: bool = False
    """Whether acknowledged writes may be missing, since too few replicas had all of them."""
    token_bound: int | None = None
    """An upper bound of the fencing tokens issued until the backup ended; None if unknown."""

    @property
    def keys(self) -> dict[str, int]:
        """How many keys each bucket has."""
        found: dict[str, int] = {}
        for file in self.records:
            for bucket, count in file.keys.items():
                found[bucket] = found.get(bucket, 0) + count
        return dict(sorted(found.items()))


class BucketSettings(msgspec.Struct):
    """The properties of a bucket or of a bucket type, as nodes store them."""

    bucket: str
    properties: dict[str, Any]
    """A restore checks each value, so that an invalid one does not make the file unreadable."""


class SavedSettings(msgspec.Struct):
    """What a cluster has beside its keys."""

    buckets: list[BucketSettings] = []
    access: list[AccessEntry] = []
    """Users, hashes of their credentials, and rights."""


_encode = msgspec.json.Encoder().encode
_rows = msgspec.json.Decoder(BackupRow)


def data_of(data: bytes) -> Data:
    """``data`` as it stands in JSON."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64(data)


def bytes_of(data: Data) -> bytes:
    """What `data_of` was given."""
    return data.encode() if isinstance(data, str) else data.base64


def row_of(routing_key: bytes, record: bytes) -> BackupRow:
    """The line for an encoded record that has a value."""
    bucket, _, key = routing_key.partition(SEPARATOR)
    values = [
        Value(
            data_of(sibling.value or b""),
            sibling.original_timestamp,
            sibling.expires_ms,
            {name: data_of(content) for name, content in sibling.fields}
            if isinstance(sibling, SiblingWithFields)
            else {},
        )
        for sibling in decode_record(record).values(0)
    ]
    return BackupRow(bucket.decode(), data_of(key), values)


def lines_of(rows: Iterable[BackupRow]) -> bytes:
    """``rows`` as lines of a file."""
    return b"".join(_encode(row) + b"\n" for row in rows)


def row_from(line: bytes) -> BackupRow:
    """The row in a line; raises `BackupError`."""
    try:
        return _rows.decode(line)
    except UNREADABLE as error:
        raise BackupError(str(error)) from None


def document(content: Any) -> bytes:
    """A JSON document whose first line has the checksum of the others."""
    lines = msgspec.json.format(_encode(content), indent=1).partition(b"\n")[2] + b"\n"
    return b'{"sha256": "%s",\n' % hashlib.sha256(lines).hexdigest().encode() + lines
