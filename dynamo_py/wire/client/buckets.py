"""Buckets: their properties, and how many keys each has."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, json

from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Counter, Message, Request, Span, message, part, request
from dynamo_py.wire.rights import ANY_USER, EVERYTHING, Rights, admin_of


@part(fields_before=(8,))
class BucketProperties(NamedTuple):
    """What applies to requests that do not say otherwise.

    Nodes carry out quorums and expiry; clients carry out resolver and codec, except that in a
    bucket with ``last_write_wins`` a put supersedes all that its coordinator holds, and `Scan`
    leaves out keys whose youngest write is a tombstone.

    A bucket whose name has a ``/`` is of a *bucket type*: what the properties of ``maps/users``
    leave open, those of the name ``maps/`` decide, but for ``http``.
    """

    r: int = 0
    """R, as in `Quorum`; 0: not set."""
    w: int = 0
    dw: int = 0
    pr: int = 0
    pw: int = 0
    resolver: str = ""
    """``last_write_wins``, ``union`` or ``cart``: how clients make one value of several."""
    codec: str = ""
    """``json`` or ``cbor``: how clients make bytes of values; empty: values are bytes."""
    ttl_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """After how long a value expires."""
    http: str = ""
    """What only HTTP clients use: a JSON object as text. That of a bucket type does not apply to
    its buckets. Left out of digests and of stored entries where it is empty."""

    @property
    def indexed(self) -> str:
        """The names of the fields that are indexed, with commas between them.

        Among the properties of HTTP clients, ``index``: release 0.2 keeps it there unread.
        """
        return str(_kept_in(self.http).get(INDEX, "")) if self.http else ""

    def with_indexed(self, names: str) -> BucketProperties:
        """These properties with other indexed fields."""
        kept = {name: value for name, value in _kept_in(self.http).items() if name != INDEX}
        if names:
            kept[INDEX] = names
        return self._replace(http=json.encode(kept).decode() if kept else "")


INDEX = "index"


@lru_cache(maxsize=1024)
def _kept_in(http: str) -> dict[str, Any]:
    return json.decode(http, type=dict[str, Any]) if http else {}


NO_PROPERTIES = BucketProperties()


class BucketEntry(NamedTuple):
    """A bucket's properties as committed. Of two entries the higher version wins.

    The name NUL stands for no bucket: its ``ttl_ms`` is the *floor*. Members that all have the same
    entries leave out those without properties, and add the floor: the highest version so far.
    Entries go with a floor only as a whole. What one side has up to the later floor, and the other
    side has not, has gone. While a member has a level below 2 the floor is 0.
    """

    bucket: str
    version: Annotated[int, Meta(ge=0)]
    properties: BucketProperties


TYPE_END = "/"
"""Ends the name of a bucket type."""
LAST_ALONE = "no_siblings/"
"""A bucket type that exists from the start, since Riak's clients expect it: the last write wins."""
STRONG = "strong/"
"""A bucket type that exists from the start: a majority of a key's replicas decides each change, and
refuses what would leave siblings."""
SORTED = "sorted/"
"""A bucket type that exists from the start: a group, the keys with the same text before their first
``/``, lies in one partition, in order. So it does in buckets ``strong/sorted/…``."""
FIRST_PROPERTIES = {LAST_ALONE: BucketProperties(resolver=LAST_WRITE_WINS)}
"""The properties of bucket types until somebody changes them."""


def properties_by_bucket(entries: Iterable[BucketEntry]) -> dict[str, BucketProperties]:
    """The properties of each bucket and type in ``entries``, with what the buckets' types add."""
    own = FIRST_PROPERTIES | {entry.bucket: entry.properties for entry in entries}
    return {name: _with_type(held, own.get(type_of(name))) for name, held in own.items()}


def properties_in(known: Mapping[str, BucketProperties], bucket: str) -> BucketProperties:
    """The properties of any ``bucket``; ``known`` comes from `properties_by_bucket`."""
    found = known.get(bucket)
    return known.get(type_of(bucket), NO_PROPERTIES) if found is None else found


def type_of(bucket: str) -> str:
    """The start of a bucket's name that is the type, such as ``maps/``; empty if there is none."""
    return bucket[: bucket.find(TYPE_END) + 1]


def is_strong(key: bytes) -> bool:
    """Whether a routing key, or the start of one, lies in a strong bucket."""
    return key.startswith(STRONG_KEYS)


STRONG_KEYS = STRONG.encode()
"""The prefix of strong routing keys. Code that runs for every request tests it without a call."""


def _with_type(own: BucketProperties, of_type: BucketProperties | None) -> BucketProperties:
    if of_type is None or of_type == own:
        return own
    given = {name: value for name, value in own._asdict().items() if value}
    return of_type._replace(http="")._replace(**given)


def reads_some(rights: Rights, bucket: str) -> bool:
    """Whether the user may read keys of the bucket, or of the bucket type.

    The user needs the bucket's codec and resolver then.
    """
    prefix = bucket.encode() if bucket.endswith(TYPE_END) else _prefix(bucket)
    return prefix.startswith(rights.read) or any(s.startswith(prefix) for s in rights.read)


def entries_for(rights: Rights, entries: list[BucketEntry]) -> list[BucketEntry]:
    """The properties of buckets in which the user may read some key."""
    return [each for each in entries if reads_some(rights, each.bucket)]


def _prefix(bucket: str) -> bytes:
    return bucket.encode() + SEPARATOR


def _own_buckets(user: str, rights: Rights, asked: Message, answer: Buckets) -> Buckets:
    return Buckets(entries_for(rights, answer.entries))


def _own_counts(user: str, rights: Rights, asked: CountKeys, answer: KeyCounts) -> KeyCounts:
    """The counts of the buckets that may be read as a whole, one scope of ``rights`` at a time.

    The next page begins at a key in that scope, or with the next scope: never at another key, and
    whatever lies between the scopes.
    """
    if EVERYTHING in rights.read or not answer.complete:
        return answer
    scopes = sorted(scope for scope in rights.read if not scope.partition(SEPARATOR)[2])
    here = next((scope for scope in scopes if asked.start.startswith(scope)), None)
    if here is None:
        return KeyCounts([], next((scope for scope in scopes if scope > asked.start), None))
    counts = [each for each in answer.counts if _prefix(each.bucket).startswith(here)]
    next_start = answer.next_start
    if next_start is None or not next_start.startswith(here):
        beyond = (scope for scope in scopes if scope > here and not scope.startswith(here))
        next_start = next(beyond, None)
    return KeyCounts(counts, next_start)


@message(30)
class Buckets(Message, frozen=True):
    """The answer to `GetBuckets`, with all that ever had properties, and to `SetBucket`."""

    entries: list[BucketEntry]


@request(28, needs=ANY_USER, shows=_own_buckets)
class GetBuckets(Request[Buckets], frozen=True):
    """Ask for the properties of all buckets that have any."""


@request(29, needs=admin_of("whole_bucket"), fields_before=(9, 10))
class SetBucket(Request[Buckets], frozen=True):
    """Change properties of a bucket, on all nodes.

    None leaves one as it is, 0 or an empty text unsets it. It is on disk at the asked node when it
    is answered, and may be repeated.
    """

    bucket: str
    r: int | None = None
    """As in `BucketProperties`, like all that follow."""
    w: int | None = None
    dw: int | None = None
    pr: int | None = None
    pw: int | None = None
    resolver: str | None = None
    codec: str | None = None
    ttl_ms: Span | None = None
    http: str | None = None
    indexed: str | None = None
    """The names of the fields to index, with commas between them."""

    @property
    def whole_bucket(self) -> bytes:
        """The beginning of its routing keys."""
        return _prefix(self.bucket)


class BucketKeys(NamedTuple):
    """The keys of one bucket that have a value."""

    bucket: str
    keys: Counter
    bytes: Counter
    """The size of these keys, without the bucket's name, and of their values."""


@message(99, since=1)
class KeyCounts(Message, frozen=True):
    """The answer to `CountKeys`. It may be empty and yet not the last."""

    counts: list[BucketKeys]
    next_start: bytes | None
    complete: bool = True
    """Whether it comes from a copy that may vote. To a client, false means that none could be
    asked, so that nothing was counted."""


@request(98, needs=ANY_USER, shows=_own_counts, nodes_ask=True, since=1)
class CountKeys(Request[KeyCounts], frozen=True):
    """Count the keys of each bucket on a page of one partition.

    The node passes it to a primary, which answers for its own copy.
    """

    partition: Counter
    start: bytes
    names_only: bool = False
    """Whether only the names of the buckets matter. The counts are too low then: most keys are not
    even read."""
    now_ms: Span = 0
    """The time by which values are expired; clients leave it to the node."""
