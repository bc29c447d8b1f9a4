"""The file format of a backup. docs/reference/backup-format.md specifies it for other programs.

    manifest.json               lists all other files with their checksums; written last
    settings.json               bucket properties, users and rights
    records-000001.jsonl.zst    one line per key, with all of the key's values

A folder without a manifest holds an unfinished backup. In that case, `unfinished.json` identifies
the cluster and the keys being backed up, and each completed records file is accompanied by a
`Receipt` that lets a later run resume. `dynamo_py.backup.chains.chain` describes increments.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from typing import Annotated, Any

import msgspec

from dynamo_py.causality import EMPTY, Sibling, decode_record
from dynamo_py.causality.field_merge import with_explicit_times
from dynamo_py.causality.renewals import renewed
from dynamo_py.causality.resets import reconciled
from dynamo_py.causality.siblings import EXPIRY_FIELD
from dynamo_py.causality.visibility import oldest_first
from dynamo_py.client.problems.undone_deletes import suspect_kind, warn_of_undone_delete
from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import UNREADABLE, WrongState
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.buckets import INITIAL_PROPERTIES, type_of
from dynamo_py.wire.frames import FRAME_BYTES_MAX
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.locks import LOCKS
from dynamo_py.wire.peer.membership import AccessEntry

log = get_logger("dynamo_py.backup.format")

FORMAT = 1
"""The format of a plain full backup. Release 0.3 reads it, and ignores fields that are new."""
CHAIN_FORMAT = 2
"""The format of an increment, and of a full backup that may have increments."""
WAS_RESUMED = "it was interrupted and resumed"
"""The `Manifest.cut_problem` of a resumed backup. Restores depend on this exact text."""
MANIFEST = "manifest.json"
SETTINGS = "settings.json"
UNFINISHED = "unfinished.json"
FINISHED = "finished"
"""A marker file that shows that the backup is finished if `unfinished.json` cannot be removed."""
RUN_SUFFIX = r"(-\d{6}[0-9a-f]{8})?"
"""Matches the suffix that keeps the files of concurrent or resumed runs apart."""
DATA = re.compile(rf"records-\d{{6,}}{RUN_SUFFIX}\.jsonl\.zst|settings{RUN_SUFFIX}\.json")
"""Matches the data files, which are the files that a manifest can list."""


class BackupError(WrongState):
    """The state of a backup or its location prevents taking, checking or restoring it."""


class Base64(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON representation of bytes that are not valid UTF-8."""

    base64: bytes


Data = str | Base64


class Value(msgspec.Struct, omit_defaults=True):
    """One value of a key. A key with siblings (concurrent values) has several."""

    value: Data
    timestamp: int
    """The hybrid logical clock time of the write. The upper 48 bits are milliseconds since 1970,
    and the lower 16 bits are a counter."""
    expires_ms: int = 0
    """The expiry time in milliseconds since 1970, or 0 if the value never expires."""
    fields: dict[str, Data] = {}
    """Named metadata of the value, such as its content type, and the stamp of its last `expire`."""


class BackupRow(msgspec.Struct):
    """One line of a records file: a key and its values, oldest first. A deleted key has none."""

    bucket: str
    key: Data
    values: list[Value]

    @property
    def routing_key(self) -> bytes:
        """The bucket name and the key, joined into the byte string that nodes use."""
        return self.bucket.encode() + SEPARATOR + bytes_of(self.key)


class Scope(msgspec.Struct, frozen=True, omit_defaults=True):
    """A selection of keys by bucket and key prefix, for a backup or a restore.

    If ``buckets`` is empty, all buckets are selected except the bucket of locks, because locks
    belong to running programs.
    """

    buckets: tuple[str, ...] = ()
    prefix: str = ""

    @property
    def key_prefixes(self) -> tuple[str, ...]:
        """The prefixes of the selected keys within a bucket. None of them starts with another."""
        return (self.prefix,)

    @property
    def prefixes(self) -> list[bytes]:
        """The routing key prefixes to scan in order to find all selected keys.

        If no bucket is named, this is a single empty prefix, which matches every key. The caller
        must then filter the results with `has`.
        """
        return [
            bucket.encode() + SEPARATOR + prefix.encode()
            for bucket in self.buckets
            for prefix in self.key_prefixes
        ] or [b""]

    @property
    def prefix_by_bucket(self) -> dict[str, bytes]:
        """The `prefixes` by bucket name. The name "" stands for all buckets."""
        return dict(zip(self.buckets or ("",), self.prefixes, strict=True))

    @property
    def identity(self) -> tuple[frozenset[str], str]:
        """A value that is equal for scopes that differ only in the order of their buckets."""
        return frozenset(self.buckets), self.prefix

    def in_buckets(self, *buckets: str) -> Scope:
        """Return the scope that has the same key prefixes in other buckets."""
        return scope_of(buckets, self.key_prefixes)

    def narrowed(self, wanted: Scope) -> Scope:
        """Return the keys to restore if the user asks for ``wanted`` from a backup of this scope.

        Raises `BackupError` if ``wanted`` names a bucket that this scope excludes, or a prefix
        that has no keys in common with it.
        """
        buckets = wanted.buckets or self.buckets
        pairs = [sorted((self.prefix, each), key=len) for each in wanted.key_prefixes]
        has_buckets = not self.buckets or set(buckets) <= set(self.buckets)
        if has_buckets and all(longer.startswith(shorter) for shorter, longer in pairs):
            return scope_of(buckets, [longer for _, longer in pairs])
        of = f" of {', '.join(self.buckets)}" if self.buckets else ""
        begin = f" that begin with {self.prefix}" if self.prefix else ""
        raise BackupError(f"this backup has only keys{of}{begin}")

    def has(self, routing_key: bytes) -> bool:
        """Return whether this scope includes the key."""
        name, _, key = routing_key.partition(SEPARATOR)
        bucket = name.decode()
        has_bucket = bucket in self.buckets if self.buckets else bucket != LOCKS
        return has_bucket and key.startswith(tuple(map(str.encode, self.key_prefixes)))


class _SeveralPrefixes(Scope, frozen=True):
    """The scope of a restore with more than one prefix. No backup format can store it."""

    further_prefixes: tuple[str, ...] = ()

    @property
    def key_prefixes(self) -> tuple[str, ...]:
        return self.prefix, *self.further_prefixes


def scope_of(buckets: tuple[str, ...], key_prefixes: Iterable[str]) -> Scope:
    """Return the scope to restore for any number of prefixes. Without any, it has all keys."""
    first, *further = without_overlaps(key_prefixes) or ("",)
    return _SeveralPrefixes(buckets, first, tuple(further)) if further else Scope(buckets, first)


def without_overlaps(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Sort the prefixes, and omit each that starts with another, so that no key has two."""
    kept: list[str] = []
    for prefix in sorted(prefixes):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)


class BackupFile(msgspec.Struct, omit_defaults=True):
    """The name, size and checksum of a completely written file of a backup."""

    name: str
    bytes: int
    sha256: str
    keys: dict[str, int] = {}
    """The number of keys in the file, by bucket."""
    deleted: int = 0
    """The number of further rows, which have no values. Only an increment has such rows."""


class LogPosition(msgspec.Struct, omit_defaults=True):
    """The point in the nodes' change logs from which the next increment has to read."""

    since: Annotated[int, msgspec.Meta(gt=0, le=2**62)]
    nodes: dict[Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")], int] = {}
    """An earlier time for each node whose log could not be read, by node id."""
    region: str = ""
    """The id of the region whose logs these are. It is empty for a cluster's first region."""
    replicas: int = 0
    """The number of replicas that each key had, or 0 if a release before 0.7 took the backup."""


class RegionLag(msgspec.Struct):
    """How far the region that was read was behind the other regions when reading began."""

    region: str
    """The name of the region that was read."""
    behind: dict[str, float] | None
    """The regions whose earlier writes may be missing, each with a lower bound on the lag in
    seconds. It is empty if no write is missing, and None if the nodes could not tell."""

    @property
    def gaps(self) -> list[str]:
        """Labels for the writes that may be missing. Only one region's backups share a label."""
        sources = ["other regions"] if self.behind is None else sorted(self.behind)
        return [f"the latest writes from {each} to {self.region}" for each in sources]


class Increment(msgspec.Struct, omit_defaults=True):
    """The relation of an increment to the earlier links of its chain."""

    previous: str
    """The digest of the previous link."""
    partitions: Annotated[int, msgspec.Meta(gt=0)]
    """The number of partitions in the cluster."""
    copied: dict[str, list[int]] = {}
    """The partitions that were copied whole, so that their rows in earlier links no longer count.
    They are listed by bucket, as in `Scope.prefix_by_bucket`."""
    copy_reason: str = ""


class Receipt(msgspec.Struct):
    """A checkpoint that an unfinished backup stores after each records file, so that a later run
    can resume from there."""

    file: BackupFile
    read: dict[int, bytes | None]
    """For each range that the file covers, the last routing key that was read, or None if the range
    is complete. `dynamo_py.backup.taking` defines ranges."""
    degraded: bool = False
    """See `Manifest.degraded`."""
    previous: str = ""
    """The checksum of the previous receipt, or of `Unfinished` for the first receipt. Empty in
    receipts written by release 0.3."""


class Unfinished(msgspec.Struct, omit_defaults=True):
    """The content of `unfinished.json`: the cluster, scope and start time of a backup that is still
    being taken."""

    format: int
    cluster: str
    cluster_id: str
    partitions: int
    scope: Scope
    began: str
    positions: dict[str, LogPosition] = {}
    """The first run's `Manifest.positions`, which precede the files of all runs."""
    lag: RegionLag | None = None
    """The first run's `Manifest.lag`."""


class Manifest(msgspec.Struct, omit_defaults=True):
    """The content of `manifest.json`: the origin of a finished backup and the list of its files."""

    format: int
    release: str
    """The release of dynamo-py that took the backup."""
    cluster: str
    cluster_id: str
    began: str
    ended: str
    scope: Scope
    settings: BackupFile
    records: list[BackupFile]
    degraded: bool = False
    """Whether the backup may lack acknowledged writes, because too few replicas were up to date
    when it was taken."""
    token_bound: int | None = None
    """An upper bound on the fencing tokens issued before the backup ended, or None if unknown."""
    cut: str = ""
    """If the backup is a consistent cut, its time in ISO 8601."""
    cut_problem: str = ""
    """The reason why the backup is not a cut. Release 0.3 records none."""
    positions: dict[str, LogPosition] = {}
    """A position for each of `Scope.prefix_by_bucket`, or none if the logs were unavailable."""
    increment: Increment | None = None
    lag: RegionLag | None = None
    """None if the cluster had only one region. Releases before 0.5 neither write nor read it."""
    damage: list[str] = []
    """The damage that was found on nodes with the only replica of some keys. It implies
    ``degraded``, which earlier releases understand."""
    whole_transactions: bool = False
    """Whether the backup is known to have all of a transaction's writes within its scope, or none.
    Releases before 0.5 do not record it."""
    has_transactions: bool = False
    """Whether the nodes reported that the cluster had run a transaction."""

    @property
    def time(self) -> str:
        """The time of the cut, or the time at which a backup that is not a cut ended."""
        return self.cut or self.ended

    @property
    def identity(self) -> tuple[str, tuple[frozenset[str], str]]:
        """A value that is equal for the backups of the same cluster and keys."""
        return self.cluster_id, self.scope.identity

    @property
    def is_chained(self) -> bool:
        """Whether this backup is an increment or may have increments."""
        return self.format >= CHAIN_FORMAT

    @property
    def has_every_key(self) -> bool:
        """Whether this backup needs no earlier link, because it has copied all partitions."""
        increment = self.increment
        return increment is None or all(
            len(increment.copied.get(bucket, ())) == increment.partitions
            for bucket in self.scope.prefix_by_bucket
        )

    @property
    def deleted(self) -> int:
        """The number of keys that an increment lists as deleted."""
        return sum(file.deleted for file in self.records)

    @property
    def keys(self) -> dict[str, int]:
        """The number of keys in the backup, by bucket."""
        found: dict[str, int] = {}
        for file in self.records:
            for bucket, count in file.keys.items():
                found[bucket] = found.get(bucket, 0) + count
        return dict(sorted(found.items()))


class BucketSettings(msgspec.Struct):
    """The properties of a bucket or bucket type, in the form in which nodes store them."""

    bucket: str
    properties: dict[str, Any]
    """Left untyped so that one invalid value does not make the whole file unreadable. A restore
    validates each value separately."""


class SavedSettings(msgspec.Struct):
    """The content of `settings.json`: a cluster's bucket properties, users and rights."""

    buckets: list[BucketSettings] = []
    access: list[AccessEntry] = []
    """Users, hashes of their credentials, and rights."""

    def last_write_wins(self) -> Callable[[str], bool]:
        """Return a function that tells whether a bucket's resolver is last-write-wins."""
        known = {name: each.resolver for name, each in INITIAL_PROPERTIES.items()}
        known |= {each.bucket: each.properties.get("resolver", "") for each in self.buckets}
        return lambda bucket: (known.get(bucket) or known.get(type_of(bucket))) == LAST_WRITE_WINS


_encode = msgspec.json.Encoder().encode
_rows = msgspec.json.Decoder(BackupRow)


def data_of(data: bytes) -> Data:
    """Return ``data`` as a string if it is valid UTF-8, and as `Base64` otherwise."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64(data)


def bytes_of(data: Data) -> bytes:
    """Return the original bytes. This is the inverse of `data_of`."""
    return data.encode() if isinstance(data, str) else data.base64


def row_of(routing_key: bytes, record: bytes) -> BackupRow:
    """Convert a node's encoded record to a backup row. An empty record is a deleted key."""
    bucket, _, key = routing_key.partition(SEPARATOR)
    held = decode_record(record) if record else EMPTY
    if kind := suspect_kind(held, now_ms=0):
        warn_of_undone_delete(key, kind)
    if len(record) > FRAME_BYTES_MAX:  # A restore sends all siblings of a key in one frame.
        log.warning("a key is too large to be restored: merge its siblings", bucket=bucket, key=key)
    # The row has no resets or stamps, so apply them now. At time 0, no value has expired.
    siblings = renewed(reconciled(held.siblings))
    saved = oldest_first(msgspec.structs.replace(held, siblings=siblings), 0)
    values = [
        Value(
            data_of(sibling.value or b""),
            sibling.original_timestamp,
            sibling.expires_ms,
            {name: data_of(content) for name, content in _saved_fields(sibling).items()},
        )
        for sibling in with_explicit_times(saved)
    ]
    return BackupRow(bucket.decode(), data_of(key), values)


def _saved_fields(sibling: Sibling) -> dict[str, bytes]:
    stamp, fields = sibling.original_stamp, sibling.value_fields
    return fields | {EXPIRY_FIELD: stamp.encode()} if stamp.is_change else fields


def lines_of(rows: Iterable[BackupRow]) -> bytes:
    """Encode ``rows`` as JSON lines."""
    return b"".join(_encode(row) + b"\n" for row in rows)


def row_from(line: bytes) -> BackupRow:
    """Decode one line of a records file. Raises `BackupError` if the line is invalid."""
    try:
        return _rows.decode(line)
    except UNREADABLE as error:
        raise BackupError(str(error)) from None


def document(content: Any) -> bytes:
    """Encode ``content`` as a JSON object whose first line holds the SHA-256 checksum of the
    remaining lines."""
    # Drop the first line, which is only the opening brace. The checksum's line replaces it.
    lines = msgspec.json.format(_encode(content), indent=1).partition(b"\n")[2] + b"\n"
    return b'{"sha256": "%s",\n' % hashlib.sha256(lines).hexdigest().encode() + lines
