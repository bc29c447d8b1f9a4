"""Bucket properties, which supply defaults for the options that a request does not specify.

Properties can be set on any node. Nodes take turns (see `dynamo_py.server.admin.change_order`), and
changes on two sides of a network split are merged property by property and index by index (see
`dynamo_py.cluster.maps.index_history`). If all properties of a bucket are unset again, its entry is
kept for a while, because an older entry that arrived late would otherwise win (see
`dynamo_py.cluster.maps.versioned_map`).

A bucket type (see `dynamo_py.wire.client.buckets`) also has an entry, which applies to all buckets
of that type.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

import mmh3
import msgspec

from dynamo_py.causality.data_types import DATA_TYPES
from dynamo_py.cluster.maps.index_history import (
    IndexHistory,
    entry_with,
    history_of,
    merged_entry,
    public_entry,
    without_history,
)
from dynamo_py.cluster.maps.property_versions import PropertyVersions
from dynamo_py.cluster.maps.versioned_map import Limit, VersionedMap
from dynamo_py.config import BUCKET_CODECS, BUCKET_RESOLVERS, BUCKETS_MAX, BY_FIELD, LAST_WRITE_WINS
from dynamo_py.errors import ConditionFailed, InvalidRequest, WrongState
from dynamo_py.wire.client.buckets import (
    ENSURED,
    INITIAL_PROPERTIES,
    NO_PROPERTIES,
    NO_SIBLINGS,
    TYPE_END,
    BucketEntry,
    BucketProperties,
    IndexChange,
    SetBucket,
    is_strong,
    properties_by_bucket,
    type_of,
)
from dynamo_py.wire.client.values import ALL, EVERYWHERE, MAJORITY, Put, Quorum
from dynamo_py.wire.keys import SEPARATOR, bucket_prefix
from dynamo_py.wire.reasons.advice import advised, needs_force
from dynamo_py.wire.rights import ADMIN_OF_ALL, Scopes
from dynamo_py.wire.terms import HEADER_INDEX

KEPT_MAX = 4 * BUCKETS_MAX
"""Maximum number of entries, including the empty entries of buckets whose properties were unset.
Empty entries can only be purged while all members are up."""
HTTP_PROPERTIES_BYTES_MAX = 1024
"""Maximum size of a bucket's properties that only HTTP clients use. It is limited because every
`Ring` message contains these properties for all buckets."""
_TYPE_END = TYPE_END.encode()
_NO_SIBLINGS = NO_SIBLINGS.encode()
_QUORUMS = ("r", "w", "dw", "pr", "pw")
_NAMES = {"resolver": BUCKET_RESOLVERS, "codec": BUCKET_CODECS}

_LIVE_LIMIT = Limit(
    BUCKETS_MAX,
    f"{BUCKETS_MAX} buckets have properties, which is the limit: unset those of one, or give the"
    " values with each request",
)
_TOTAL_LIMIT = Limit(
    KEPT_MAX,
    f"{KEPT_MAX} buckets have had properties since all members were up, which is the limit: start"
    " those that are down, or remove them",
)
_public_entry = lru_cache(KEPT_MAX)(public_entry)
_encode = msgspec.msgpack.Encoder().encode


def stored_entries(entries: Iterable[BucketEntry]) -> list[BucketEntry]:
    """Return the entries as release 0.1 encodes them, with the ``http`` field omitted if empty.

    Both releases then compute the same digests, and release 0.1 can read the stored entries.
    """
    return [
        entry if entry.properties.http else entry._replace(properties=entry.properties[:-1])  # type: ignore[arg-type]
        for entry in entries
    ]


class BucketMap(VersionedMap[str, BucketEntry]):
    """An immutable map from bucket name to `BucketEntry`. Every change produces a new map."""

    __slots__ = ("_properties", "digest", "public_entries")

    FLOOR = "\0"
    """The reserved key of the entry that holds the version floor, in its ``ttl_ms`` field. A bucket
    name cannot contain NUL."""

    def __init__(self, entries: Iterable[BucketEntry] = ()) -> None:
        super().__init__(sorted(entries))
        self.public_entries = list(map(_public_entry, self.entries))
        """The entries in the form that clients get."""
        self._properties = {
            name.encode(): each for name, each in properties_by_bucket(self.public_entries).items()
        }
        data = _encode(stored_entries(self.whole))
        self.digest = mmh3.hash64(data, signed=False)[0] if self._by_key else 0
        """A 64-bit hash of the map. Equal maps have equal digests, and an empty map has 0."""

    def _key(self, entry: BucketEntry) -> str:
        return entry.bucket

    def _precedence(self, entry: BucketEntry) -> tuple[int, bytes]:
        return (entry.version, _encode(entry))

    def _merged_entry(self, lower: BucketEntry, higher: BucketEntry) -> BucketEntry:
        return merged_entry(lower, higher, inherits_codec=bool(self._type_codec(higher.bucket)))

    def _type_codec(self, bucket: str) -> str:
        return self._properties.get(type_of(bucket).encode(), NO_PROPERTIES).codec

    def _is_deleted(self, entry: BucketEntry) -> bool:
        """Return whether the entry has no properties, which is the same as having no entry.

        This does not apply to a bucket type, which exists even without properties.
        """
        is_empty = _public_entry(entry).properties == NO_PROPERTIES
        return is_empty and not entry.bucket.endswith(TYPE_END)

    def _scope(self, entry: BucketEntry) -> bytes:
        return entry.bucket.encode() + SEPARATOR

    def _floor_of(self, entry: BucketEntry) -> int:
        return entry.properties.ttl_ms

    def _floor_entry(self, version: int, floor: int) -> BucketEntry:
        return BucketEntry(self.FLOOR, version, BucketProperties(ttl_ms=floor))

    def get(self, bucket: str) -> BucketEntry | None:
        """Return the entry for ``bucket``, or None if it has none."""
        return self._by_key.get(bucket)

    def properties_of_key(self, key: bytes) -> BucketProperties:
        """Return the properties of the bucket that a routing key or key prefix belongs to."""
        # The built-in type `NO_SIBLINGS` has properties even if the map is empty.
        if not self._by_key and key[: len(_NO_SIBLINGS)] != _NO_SIBLINGS:
            return NO_PROPERTIES  # Fast path for the usual case, because every request calls this.
        name, separator, _ = key.partition(SEPARATOR)
        if not separator:
            return NO_PROPERTIES
        found = self._properties.get(name)
        if found is None:
            # Use the properties of the bucket's type, which is its name up to the first "/".
            found = self._properties.get(name[: name.find(_TYPE_END) + 1])
        return NO_PROPERTIES if found is None else found

    def properties_of(self, bucket: str) -> BucketProperties:
        """Return a bucket's properties. Any that it does not set come from its bucket type."""
        return self.properties_of_key(bucket.encode() + SEPARATOR)

    def all_properties(self) -> Iterable[BucketProperties]:
        """Return the properties of every bucket and bucket type that has any."""
        return self._properties.values()

    def indexed(self) -> dict[tuple[str, str], str]:
        """Return the codec of each field with a secondary index, keyed by (bucket, field)."""
        return {
            (name.decode(), field): properties.codec
            for name, properties in self._properties.items()
            if properties.indexed
            for field in properties.indexed.split(",")
        }

    def quorums_above(self, replicas: int) -> str:
        """Describe the bucket quorums that exceed ``replicas``. Return "" if there are none."""
        return ", ".join(
            f"bucket {entry.bucket} has {name}={value}"
            for entry in self.entries
            for name in _QUORUMS
            if (value := getattr(entry.properties, name)) > replicas
        )

    def check_replicas(self, replicas: int) -> None:
        """Raise `WrongState` if a region with this N could not meet some bucket's quorum."""
        if quorums := self.quorums_above(replicas):
            raise WrongState(f"{quorums}, which N={replicas} cannot meet: lower the quorum first")

    def check_overlap(self, current: int, target: int) -> None:
        """Raise `WrongState` if a bucket would lose R + W > N while N moves to ``target``.

        During a step down, a read and a write can use different values of N.
        """
        # Each step is a pair of the values of N that requests may use at the same time.
        steps_up = [(count, count) for count in range(current + 1, target + 1)]
        steps_down = [(count, count - 1) for count in range(current, target, -1)]
        for replicas, other in steps_up + steps_down:
            affected = []
            for name, properties in sorted(self._properties.items()):
                overlaps_now = _quorums_overlap(properties, current, current)
                overlaps_in_step = _quorums_overlap(properties, replicas, other)
                overlaps_in_step &= _quorums_overlap(properties, other, replicas)
                if overlaps_now and not overlaps_in_step:
                    affected.append(f"bucket {name.decode()}")
            if affected:
                names = ", ".join(affected)
                when = f"with N={other}" if other == replicas else f"while N is lowered to {other}"
                raise needs_force(
                    f"{when}, reads in {names} could miss acknowledged writes, because"
                    ' r + w would not exceed N: set r and w to "quorum" first'
                    " (only `cluster replicas` can accept this, with --force)"
                )

    def changed(
        self,
        change: SetBucket,
        *,
        replicas: int,
        within: Scopes = ADMIN_OF_ALL,
        now_ms: int = 0,
        version_min: int = 0,
        is_settled: bool = False,
        by_property: bool = False,
        renews: bool = False,
    ) -> BucketEntry:
        """Return the entry that results from ``change``, or the current entry if nothing changes.

        ``replicas`` is the lowest number of replicas of any region. ``within`` holds the key
        prefixes that the requesting user administers. ``is_settled`` says that all members have
        exactly this map. ``now_ms`` dates the changes of indexes, and ``version_min`` is the lowest
        version for the new entry. ``by_property`` records which properties the change sets. With
        ``renews``, even an unchanged value gets a new version, which wins after a split. Raises
        `InvalidRequest` for an invalid name or value, `ConditionFailed` for another version, and
        `WrongState` if too many buckets have properties.
        """
        bucket_prefix(change.bucket)  # Raises if the bucket name is invalid.
        initial = INITIAL_PROPERTIES.get(change.bucket, NO_PROPERTIES)
        current = self._by_key.get(change.bucket) or BucketEntry(change.bucket, 0, initial)
        if change.if_version not in (None, current.version):
            raise ConditionFailed(f"the properties of {change.bucket} have changed: try again")
        before = without_history(current.properties)
        history_before = history_of(current)

        properties = _with_given(before, change, replicas)
        history = _history_after(history_before, change, properties, now_ms)
        properties = history.applied_to(properties)
        if change.index_change and change.index_change.exists:
            inherited_codec = self._type_codec(change.bucket)
            properties = _with_codec_for(change.index_change, properties, inherited_codec)
        self._check_codec(change.bucket, properties, history)
        # Without an entry or `by_property`, a new version would affect more than the named values.
        is_renewed = renews and by_property and current.version and _names_in(change)
        if properties == before and history == history_before and not is_renewed:
            return current

        if is_settled:
            # All members know of the indexes that were dropped earlier, so those can be forgotten.
            history = history.settled(history_before)
        # Check the size only if it grows, because a merge may already have exceeded the limit.
        if len(properties.http) > len(before.http):
            _check_property("http", properties.http, replicas)
        if set(properties.indexes) - set(before.indexes):
            history.check_size()
        version = max(self._next_version(), version_min)
        # A purged entry can return, and must then lose against the unset properties.
        known = history.versions if current.version else PropertyVersions(self.floor, {})
        history = _with_versions(history, change, version, known if by_property else None)
        entry = entry_with(change.bucket, version, properties, history)
        # The bucket had no properties, so it now starts to count towards the limits.
        if self._is_deleted(current) and not self._is_deleted(entry):
            self._check_limits(entry, within, _LIVE_LIMIT, _TOTAL_LIMIT)
        return entry

    def _check_codec(
        self, bucket: str, properties: BucketProperties, history: IndexHistory
    ) -> None:
        """Raise `InvalidRequest` if the codec does not suit the indexes or the resolver."""
        if properties.indexed and not (properties.codec or self.properties_of(bucket).codec):
            raise InvalidRequest(
                f"index={properties.indexed}: say how the values are written as well: codec=json"
            )
        if properties.resolver == BY_FIELD and properties.codec == "cbor":
            raise InvalidRequest("resolver=fields merges JSON objects: use codec=json")
        if history.ensured and not (properties.codec or self._type_codec(bucket)):
            raise InvalidRequest(f"codec: first drop the indexes {', '.join(history.ensured)}")

    def _check(self) -> None:
        assert list(self._by_key) == sorted(self._by_key), "by name"
        assert all(name == entry.bucket for name, entry in self._by_key.items())


NO_BUCKETS = BucketMap()


def _with_given(before: BucketProperties, change: SetBucket, replicas: int) -> BucketProperties:
    """Validate and apply the properties and the list of indexes in ``change``."""
    given = {
        name: value
        for name in BucketProperties._fields
        if (value := getattr(change, name)) is not None
    }
    for name, value in given.items():
        # `http` also holds the names of the indexes, so the caller checks its final size.
        if name != "http":
            _check_property(name, value, replicas)
        if value and is_strong(change.bucket.encode()) and name in (*_QUORUMS, "resolver"):
            raise InvalidRequest(f"a majority decides in a strong bucket: leave {name} unset")
    try:
        properties = without_history(before._replace(**given))
    except msgspec.MsgspecError:
        # `http` is not a JSON object. If it is also too long, report that instead.
        _check_property("http", change.http or "", replicas)
        raise InvalidRequest("the properties for HTTP clients must be a JSON object") from None
    if change.indexed is not None:
        check_index(change.bucket, change.indexed)
        return properties.with_indexed(change.indexed)
    return properties.with_indexed(before.indexed) if change.keeps_indexes else properties


def _history_after(
    history: IndexHistory, change: SetBucket, given: BucketProperties, now_ms: int
) -> IndexHistory:
    """Return ``history`` with the indexes that ``change`` ensures, drops or lists.

    ``given`` holds the new properties, from `_with_given`. See
    `dynamo_py.cluster.maps.index_history` for the three kinds of event.
    """
    ensured, dropped = set[str](), set[str]()
    # A restore, or dropping the bucket, replaces the whole `http` property. That property then
    # names the ensured indexes, and the ensured indexes that are missing from it are dropped.
    if change.http is not None and not change.keeps_indexes:
        named = str(BucketProperties(http=change.http).member(ENSURED) or "").split(",")
        ensured = set(named).intersection(given.indexes)
        dropped = set(history.ensured).difference(given.indexes)
    if index_change := change.index_change:
        check_index(change.bucket, index_change.name)
        if not index_change.name or "," in index_change.name:
            raise InvalidRequest(f"index: the name of one index, not {index_change.name!r}")
        if index_change.exists:
            ensured.add(index_change.name)
        elif index_change.name in (*given.indexes, *history.ensured):
            dropped.add(index_change.name)
    listed = set(given.indexes) - dropped
    return history.after(now_ms, ensured=ensured, dropped=dropped, listed=listed)


def _with_versions(
    history: IndexHistory, change: SetBucket, version: int, known: PropertyVersions | None
) -> IndexHistory:
    """Return ``history`` after ``change``. Without ``known``, the change sets all properties."""
    # Ensuring or dropping an index must not make the other properties win a merge.
    if change == SetBucket(change.bucket, index_change=change.index_change):
        return msgspec.structs.replace(history, by_property=known or history.by_property)
    versions = known.after(_names_in(change), version) if known else None
    return msgspec.structs.replace(history, properties_version=version, by_property=versions)


def _names_in(change: SetBucket) -> list[str]:
    """Return the names of the properties that ``change`` sets."""
    names = [name for name in BucketProperties._fields if getattr(change, name) is not None]
    return names if change.indexed is None else [*names, "http"]


def _with_codec_for(
    index: IndexChange, properties: BucketProperties, inherited: str
) -> BucketProperties:
    """Give a bucket without a codec the codec of the client that ensures an index."""
    codec = properties.codec or inherited
    if not codec and index.codec not in BUCKET_CODECS:
        raise advised(
            InvalidRequest(f"the index {index.name} needs JSON or CBOR values: "),
            python='open the bucket with a model or with codec="json", or set its codec property',
            shell="add --codec json or --codec cbor",
        )
    index.check_codec(codec)
    return properties if codec else properties._replace(codec=index.codec)


def is_edit(put: Put) -> bool:
    """Return whether ``put`` changes a CRDT, or is an update of an existing value."""
    return put.data_type in DATA_TYPES or put.expiry_seen is not None


def apply_put_defaults(properties: BucketProperties, put: Put) -> Put:
    """Return ``put`` with the bucket's defaults for the quorums and TTL that it does not set."""
    quorum = apply_write_defaults(properties, put.quorum)
    # A put without a value is a delete, which gets no default TTL. Nor does a permanent value,
    # so the node that applies an edit must still be able to tell that it has no TTL of its own.
    has_default = put.value is not None and not is_edit(put)
    ttl_ms = put.ttl_ms or (properties.ttl_ms if has_default else 0)
    if quorum is put.quorum and ttl_ms == put.ttl_ms:
        return put
    return msgspec.structs.replace(put, quorum=quorum, ttl_ms=ttl_ms)


def apply_write_defaults(properties: BucketProperties, asked: Quorum) -> Quorum:
    """Return a write's quorum, with the bucket's defaults for the values that are not set.

    A value of 0 is not set. ``answers``, ``durable`` and ``primaries`` are W, DW and PW.
    """
    if not (properties.w or properties.dw or properties.pw):
        return asked
    return Quorum(
        asked.answers or properties.w,
        asked.durable or properties.dw,
        asked.primaries or properties.pw,
    )


def apply_read_defaults(properties: BucketProperties, asked: Quorum) -> Quorum:
    """Return a read's quorum, with the bucket's defaults for the values that are not set."""
    if not (properties.r or properties.pr):
        return asked
    return Quorum(asked.answers or properties.r, asked.durable, asked.primaries or properties.pr)


def is_last_write_wins(properties: BucketProperties) -> bool:
    """Return whether readers of the bucket see only the latest write instead of siblings."""
    return properties.resolver == LAST_WRITE_WINS


def check_quorum(name: str, value: int, replicas: int) -> None:
    """Raise `InvalidRequest` if a default quorum cannot be met with this number of replicas."""
    if value == EVERYWHERE and name != "w":
        raise InvalidRequest(f'{name}: only w can be "everywhere"')
    if value not in (0, ALL, MAJORITY, EVERYWHERE) and not 0 < value <= replicas:
        raise InvalidRequest(f"{name}={value}: it can be 1 to {replicas}, the replicas in force")


def check_index(bucket: str, index: str) -> None:
    """Raise `InvalidRequest` unless ``index`` is a valid comma-separated list of field names.

    Also raise it if ``bucket`` is a bucket type, because only buckets can have indexes.
    """
    names = index.split(",") if index else []
    if names and bucket.endswith(TYPE_END):
        raise InvalidRequest(f"index: {bucket} is a bucket type: name each of its buckets")
    for name in names:
        # Names that start with `HEADER_INDEX` are reserved for the index values of HTTP clients.
        if not name or name != name.strip() or "\0" in name or name.startswith(HEADER_INDEX):
            raise InvalidRequest(f"index: names of fields with commas between them, not {index!r}")
    if len(set(names)) < len(names):
        raise InvalidRequest(f"index: {index} names a field twice")


def _check_property(name: str, value: int | str, replicas: int) -> None:
    if name in _QUORUMS:
        check_quorum(name, int(value), replicas)
    elif name in _NAMES and value and value not in _NAMES[name]:
        raise InvalidRequest(f"there is no {name} {value!r}: use {', '.join(_NAMES[name])}")
    elif name == "http" and len(str(value)) > HTTP_PROPERTIES_BYTES_MAX:
        raise InvalidRequest(
            f"{len(str(value))} characters of index names and of properties that only HTTP clients"
            f" use: at most {HTTP_PROPERTIES_BYTES_MAX} can be kept for a bucket"
        )


def _quorums_overlap(properties: BucketProperties, read_replicas: int, write_replicas: int) -> bool:
    """Return whether every read quorum shares a replica with every write quorum, given their N."""

    def size(quorums: tuple[int, ...], replicas: int) -> int:
        """Return the number of replicas that the strictest of ``quorums`` requires."""
        # The symbolic quorums. Within one region, `EVERYWHERE` counts as a majority.
        counts = {ALL: replicas, **dict.fromkeys((MAJORITY, EVERYWHERE), replicas // 2 + 1)}
        return max(counts.get(each, each) for each in quorums)

    # 0 means unset. R and W then default to a majority.
    reads = (properties.r or MAJORITY, properties.pr)
    writes = (properties.w or MAJORITY, properties.dw, properties.pw)
    total = size(reads, read_replicas) + size(writes, write_replicas)
    return total > max(read_replicas, write_replicas)
