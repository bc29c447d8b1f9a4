"""Bucket properties and key counts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, json

from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import (
    LIVE_RECENT_NODE,
    Counter,
    Delivery,
    Message,
    Request,
    Span,
    message,
    part,
    request,
)
from dynamo_py.wire.rights import ANY_USER, EVERYTHING, Rights, admin_of


@part(fields_before=(8,))
class BucketProperties(NamedTuple):
    """The settings of a bucket. They apply to every request that does not override them.

    Nodes apply the quorums and the TTL, and clients apply the resolver and the codec. Nodes also
    act on the resolver ``last_write_wins`` in two ways: a put replaces all values that its
    coordinator has, and `Scan` skips keys whose newest write is a delete.

    If a bucket's name contains a ``/``, the part up to and including the first ``/`` is its *bucket
    type*. The bucket inherits every unset property except ``http`` from its type. For example,
    ``maps/users`` inherits from ``maps/``.
    """

    r: int = 0
    """The number of replicas that must reply to a read (R). In all five quorums, 0 means unset, -1
    means all replicas and -2 means a majority."""
    w: int = 0
    """The number of replicas that must acknowledge a write (W). From level 3, -3 means a majority
    in every region."""
    dw: int = 0
    """The number of replicas that must fsync a write before it succeeds (DW)."""
    pr: int = 0
    """The number of primaries that must reply to a read (PR)."""
    pw: int = 0
    """The number of primaries that must acknowledge a write (PW)."""
    resolver: str = ""
    """The method that clients use to merge conflicting values: ``last_write_wins``, ``union``,
    ``cart`` or, from level 4, ``fields``. Empty if unset."""
    codec: str = ""
    """The format in which clients encode values: ``json`` or ``cbor``. If it is empty, values are
    plain bytes."""
    ttl_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """The time after which a written value expires, or 0 if unset."""
    http: str = ""
    """A JSON object with the properties that only HTTP clients use, and with the bucket's indexes.
    Its member ``index`` lists all indexed fields, and ``ensured_indexes`` lists the fields that
    were added with an `IndexChange`. In messages between nodes, ``index_history`` takes the place
    of ``ensured_indexes``. A bucket does not inherit this property from its type. If it is empty,
    nodes omit it from digests and from stored entries."""

    @property
    def indexed(self) -> str:
        """The comma-separated names of the fields that have a secondary index.

        They are stored under ``index`` in the ``http`` property, because release 0.2 preserves that
        property without interpreting it.
        """
        return str(_decode_http(self.http).get(INDEX, "")) if self.http else ""

    @property
    def indexes(self) -> list[str]:
        """The names in `indexed`."""
        return self.indexed.split(",") if self.indexed else []

    def with_indexed(self, names: str) -> BucketProperties:
        """Return a copy of these properties in which the indexed fields are ``names``."""
        return self.with_member(INDEX, names)

    def member(self, name: str) -> object:
        """Return a member of the ``http`` property, or None if it is missing."""
        return _decode_http(self.http).get(name)

    def with_member(self, name: str, value: object) -> BucketProperties:
        """Return a copy in which the JSON object ``http`` maps ``name`` to ``value``.

        An empty ``value`` removes the name.
        """
        kept = dict(_decode_http(self.http))
        if not value and name not in kept:
            return self
        kept.pop(name, None)
        if value:
            kept[name] = value
        return self._replace(http=json.encode(kept).decode() if kept else "")


INDEX = "index"
ENSURED = "ensured_indexes"
INDEX_HISTORY = "index_history"


@lru_cache(maxsize=1024)
def _decode_http(http: str) -> dict[str, Any]:
    return json.decode(http, type=dict[str, Any]) if http else {}


NO_PROPERTIES = BucketProperties()


class BucketEntry(NamedTuple):
    """The committed properties of one bucket, with a version number.

    If two nodes have different entries for a bucket, the higher version wins. Indexes are an
    exception from level 4: an `IndexChange` in the losing entry is kept. From level 6, so is a
    property that only the losing entry has changed.

    The rest of this description concerns only nodes. If all properties of a bucket are unset, an
    empty entry remains, so that an older entry cannot bring the properties back. Once all members
    have the same entries, they drop the empty entries, and store the highest version so far as the
    *floor*. The floor stays at 0 while any member is below level 2.

    When a node merges two lists, it uses the more recent floor. If the list with that floor lacks
    an entry whose version is at or below the floor, that entry has been purged, so the node drops
    it. The floor is sent only in a complete list, as the ``ttl_ms`` of a special entry whose bucket
    name is a single NUL.
    """

    bucket: str
    """The name of the bucket or bucket type."""
    version: Annotated[int, Meta(ge=0)]
    """The version of the entry, which increases with each change."""
    properties: BucketProperties
    """The bucket's own properties, without the ones that it inherits from its type."""


TYPE_END = "/"
"""The character that ends the name of a bucket type, as in ``maps/``."""
NO_SIBLINGS = "no_siblings/"
"""The built-in bucket type in which the last write wins. Riak clients expect it to exist."""
STRONG = "strong/"
"""The built-in type of linearizable buckets. A majority of a key's replicas must agree on each
write, and a write that would create siblings is rejected."""
SORTED = "sorted/"
"""The built-in bucket type for ordered scans. Keys with the same text before their first ``/`` form
a *group*, which is stored in key order in a single partition. ``strong/sorted/…`` buckets have
groups too."""
INITIAL_PROPERTIES = {NO_SIBLINGS: BucketProperties(resolver=LAST_WRITE_WINS)}
"""The initial properties of the built-in bucket types, which apply until they are changed."""


def properties_by_bucket(entries: Iterable[BucketEntry]) -> dict[str, BucketProperties]:
    """Return the properties of each bucket and type in ``entries``, including inherited ones."""
    own = INITIAL_PROPERTIES | {entry.bucket: entry.properties for entry in entries}
    return {name: _inherit(held, own.get(type_of(name))) for name, held in own.items()}


def properties_in(known: Mapping[str, BucketProperties], bucket: str) -> BucketProperties:
    """Return the properties of ``bucket``, or of its type if the bucket has no entry.

    ``known`` is the result of `properties_by_bucket`.
    """
    found = known.get(bucket)
    return known.get(type_of(bucket), NO_PROPERTIES) if found is None else found


def type_of(bucket: str) -> str:
    """Return the type prefix of a bucket name, such as ``maps/``, or "" if it has no type."""
    return bucket[: bucket.find(TYPE_END) + 1]


def is_strong(key: bytes) -> bool:
    """Return whether a routing key, or a prefix of one, belongs to a strong bucket."""
    return key.startswith(STRONG_KEYS)


STRONG_KEYS = STRONG.encode()
"""The prefix of routing keys in strong buckets. Hot paths test it directly, which saves a call to
`is_strong`."""


def _inherit(own: BucketProperties, of_type: BucketProperties | None) -> BucketProperties:
    if of_type is None or of_type == own:
        return own
    given = {name: value for name, value in own._asdict().items() if value}
    return of_type._replace(http="")._replace(**given)


def may_read_any(rights: Rights, bucket: str) -> bool:
    """Return whether ``rights`` allow reading any key in this bucket or bucket type.

    Such a user must be able to see the bucket's properties, because clients need the codec and the
    resolver.
    """
    prefix = bucket.encode() if bucket.endswith(TYPE_END) else _prefix(bucket)
    # ``rights.read`` holds key prefixes. One may cover the whole bucket, or lie within it.
    may_read_all = prefix.startswith(rights.read)
    return may_read_all or any(scope.startswith(prefix) for scope in rights.read)


def entries_for(rights: Rights, entries: list[BucketEntry]) -> list[BucketEntry]:
    """Return the entries of the buckets in which the user may read at least one key."""
    return [each for each in entries if may_read_any(rights, each.bucket)]


def _prefix(bucket: str) -> bytes:
    return bucket.encode() + SEPARATOR


def _visible_buckets(user: str, rights: Rights, asked: Message, answer: Buckets) -> Buckets:
    return Buckets(entries_for(rights, answer.entries), answer.warnings)


def _visible_counts(user: str, rights: Rights, asked: CountKeys, answer: KeyCounts) -> KeyCounts:
    """Filter a page of counts down to the buckets that the user may read completely.

    Each page covers one scope (key prefix) of the user's read rights. The returned ``next_start``
    is either a key within that scope or the start of the next scope. It therefore reveals neither
    other keys nor whether any keys lie between the scopes.
    """
    # An incomplete reply has no counts, and so nothing to hide.
    if EVERYTHING in rights.read or not answer.complete:
        return answer
    # Ignore the scopes that cover only some keys of a bucket.
    scopes = sorted(scope for scope in rights.read if not scope.partition(SEPARATOR)[2])
    current_scope = next((scope for scope in scopes if asked.start.startswith(scope)), None)
    if current_scope is None:
        # The page starts outside all scopes, so return no counts, and skip to the next scope.
        following = next((scope for scope in scopes if scope > asked.start), None)
        return KeyCounts([], following, further=asked.further)
    counts = [each for each in answer.counts if _prefix(each.bucket).startswith(current_scope)]
    next_start = answer.next_start
    if next_start is None or not next_start.startswith(current_scope):
        # This scope is finished. Continue at the next scope that is not nested within it.
        beyond = (
            scope
            for scope in scopes
            if scope > current_scope and not scope.startswith(current_scope)
        )
        next_start = next(beyond, None)
    return KeyCounts(counts, next_start, further=answer.further)


@message(30, fields_before=(1, 1, 1, 1, 1, 1))
class Buckets(Message, frozen=True):
    """The reply to `GetBuckets` and `SetBucket`."""

    entries: list[BucketEntry]
    """For `GetBuckets`, all buckets that have properties, and possibly buckets whose properties
    have since been unset. For `SetBucket`, only the changed bucket."""
    warnings: list[str] = []
    """The risks of a change, which the client should log."""


@request(28, changes_state=False, needs=ANY_USER, shows=_visible_buckets)
class GetBuckets(Request[Buckets], frozen=True):
    """Request the properties of all buckets that have any.

    The reply lists only the buckets in which the user may read at least one key.
    """


class IndexChange(NamedTuple):
    """The addition or removal of one index. Concurrent changes of other indexes are kept."""

    name: str
    """The name of the index."""
    exists: bool
    """True to add the index unless it already exists, and false to drop it."""
    codec: str
    """The codec that the client uses for the bucket, or empty. If the bucket has no ``codec``
    property yet, the property is set to this codec when the index is added."""

    def check_codec(self, codec: str) -> None:
        """Raise `InvalidRequest` if the bucket's ``codec`` cannot read the client's values."""
        if codec and self.codec not in ("", codec):
            raise InvalidRequest(
                f"the bucket's codec is {codec}, so values written as {self.codec} are not indexed"
            )


@request(
    29,
    changes_state=True,
    needs=admin_of("whole_bucket"),
    fields_before=(9, 10, 11, 11, 13, 13),
    delivery=LIVE_RECENT_NODE,
)
class SetBucket(Request[Buckets], frozen=True):
    """Change the properties of a bucket on all nodes.

    A field that is None leaves its property unchanged, and 0 or an empty string unsets it.
    `BucketProperties` lists the allowed values. The receiving node replies once the change is on
    its own disk, and the live members of its region and one of each other region have received it.
    A change of indexes waits for all members. The node waits for at most a second or half of the
    request's timeout, and releases before 0.5 do not wait. The request is safe to retry. From level
    6, a healthy cluster applies concurrent changes in turn.
    """

    bucket: str
    """The name of the bucket or bucket type."""
    r: int | None = None
    """The number of replicas that must reply to a read (R)."""
    w: int | None = None
    """The number of replicas that must acknowledge a write (W)."""
    dw: int | None = None
    """The number of replicas that must fsync a write before it succeeds (DW)."""
    pr: int | None = None
    """The number of primaries that must reply to a read (PR)."""
    pw: int | None = None
    """The number of primaries that must acknowledge a write (PW)."""
    resolver: str | None = None
    """The method that clients use to merge conflicting values."""
    codec: str | None = None
    """The format in which clients encode values."""
    ttl_ms: Span | None = None
    """The time after which a written value expires."""
    http: str | None = None
    """A JSON object with the properties that only HTTP clients use. The object also lists the
    bucket's indexes (see `BucketProperties.http`), so it replaces all of them unless
    ``keeps_indexes`` is set."""
    indexed: str | None = None
    """The comma-separated names of the fields that should have a secondary index. Indexes that were
    added with ``index_change`` stay even if they are not listed."""
    index_change: IndexChange | None = None
    """A single index to add or to drop."""
    keeps_indexes: bool | None = None
    """Whether to ignore the members of ``http`` that describe indexes."""
    if_version: Counter | None = None
    """If this is set, the request fails with ``ConditionFailed`` unless the bucket's entry has this
    version. A bucket without an entry has version 0."""

    @property
    def whole_bucket(self) -> bytes:
        """The prefix that all routing keys of the bucket share."""
        return _prefix(self.bucket)


class BucketKeys(NamedTuple):
    """The number and total size of one bucket's keys within a page. Only keys with a value
    count."""

    bucket: str
    """The name of the bucket."""
    keys: Counter
    """The number of keys."""
    bytes: Counter
    """The total size of these keys and their values. The bucket name is not included."""


@message(99, since=1, fields_before=(3, 3, 3, 3))
class KeyCounts(Message, frozen=True):
    """The reply to `CountKeys`. More pages can follow even if this page is empty."""

    counts: list[BucketKeys]
    """The counts of each bucket that has keys in this page."""
    next_start: bytes | None
    """The ``start`` to send for the next page, or None if this is the last page."""
    complete: bool = True
    """True if the counts come from a replica that is in sync. If no such replica was available, a
    client receives false and no counts."""
    further: Counter = 0
    """The number of additional partitions that ``counts`` includes. For example, if you asked for
    partition 10 and this is 3, the page covers partitions 10 to 13. If ``next_start`` is set, all
    of these partitions continue after that key."""


@request(
    98,
    changes_state=False,
    needs=ANY_USER,
    shows=_visible_counts,
    nodes_ask=True,
    since=1,
    fields_before=(4, 4, 4, 4),
    delivery=Delivery(is_paced=True),
)
class CountKeys(Request[KeyCounts], frozen=True):
    """Count the keys of each bucket in one page of a partition.

    To get totals, add up all pages of all partitions. The receiving node forwards the request to
    one primary, which counts the keys in its own replica. The reply lists only the buckets that the
    user may read completely.
    """

    partition: Counter
    """The partition number."""
    start: bytes
    """The routing key after which the page starts. Empty for the first page."""
    names_only: bool = False
    """Whether the client needs only the bucket names. The node then skips most keys, so the counts
    are too low."""
    now_ms: Span = 0
    """The time for deciding which values have expired. Clients send 0, because the receiving node
    fills it in."""
    further: Counter = 0
    """The maximum number of additional partitions after ``partition`` that the node may count in
    the same page. In each of them, counting begins after the key ``start``."""
