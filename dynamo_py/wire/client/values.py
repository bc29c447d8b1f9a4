"""Gets, puts and scans."""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.messages import (
    AboutKeys,
    Counter,
    Done,
    Failure,
    Message,
    NodeId,
    Request,
    Span,
    message,
    request,
)
from dynamo_py.wire.rights import ANY_USER, Scopes, read_of, write_of

ALL = -1
MAJORITY = -2


class Quorum(NamedTuple):
    """How many must answer.

    0 stands for the bucket's property, or else for a majority of N in force (none, in ``durable``
    and ``primaries``); -1 for all; -2 for a majority. A number above N in force is refused.
    """

    answers: int = 0
    """Of all replicas: R or W."""
    durable: int = 0
    """Of those, after an fsync: DW."""
    primaries: int = 0
    """Of those, primaries: PR or PW."""


class Hinted(NamedTuple):
    """A node that keeps a write for another one, both by name."""

    holder: str
    target: str


@message(11, fields_before=(6, 7, 7))
class Stored(Message, frozen=True):
    """The answer to `Put`."""

    context: bytes
    """Covers what the given context covered and this write, and nothing else."""
    acked: list[str]
    """The names of the nodes that have taken the write."""
    hinted: list[Hinted]
    """Those of them that keep it for a primary that did not answer."""
    degraded: bool
    """Fewer than W voting copies took it: a read may miss it for a while."""
    siblings: int
    """How many siblings, tombstones counted, the key has after it."""
    primaries: int
    """How many primaries are among ``acked``."""
    amount: int = 0
    """The value of a counter after its change."""
    is_retried: bool = False
    """The write has had more than one attempt, so the client abandons its lane."""


@request(
    10,
    needs=write_of("key"),
    about_keys=AboutKeys("key", writes=True, is_aged=True),
    nodes_ask=True,
    fields_before=(10, 12, 14),
)
class Put(Request[Stored], frozen=True):
    """Put a value, or delete. A node that is no primary of the key forwards it, once.

    A failure with the outcome ``unknown`` may be followed by the same `Put` to another node: with
    the same ``write_id``, and with ``attempt`` one higher. It stays one write then.
    """

    key: bytes
    value: bytes | None
    """The value; None: a tombstone, which deletes what the context covers."""
    context: bytes
    """What the client has seen of the key; empty: nothing, so the value becomes a sibling."""
    write_id: NodeId
    """16 bytes that are new for each write: random ones, or a lane and a sequence number. It ends
    with ``change`` if the value was computed from the previous one: equal siblings of two changes
    are two values to readers, all others one."""
    attempt: Counter
    """0 at first; one more after each attempt that may have happened."""
    quorum: Quorum
    """W, DW and PW."""
    ring: int
    """The digest of the ring by which the client routed (`Ring.digest`); 0: none."""
    if_absent: bool = False
    """Refuse with `WrongState` where there is a value. The first primary that is up decides;
    several may pass while nodes disagree on which that is. Replaces expired values and
    tombstones."""
    ttl_ms: Span = 0
    """The value counts as deleted after this time; 0: after the bucket's, if it has one."""
    age_ms: Span = 0
    """How long ago the first attempt was sent; 0 in the first. If the write id has no lane, and the
    key has changed too often to tell whether the first attempt succeeded, this one is refused with
    `DeadlineExceeded`."""
    fields: dict[str, bytes] = {}
    """Named fields of the value, such as its content type."""
    data_type: str = ""
    """``counter``, ``set`` or ``map``: ``value`` is a change of one, not the value itself. It is
    made once at most: where a repeated one cannot be shown to have happened, the outcome is
    ``unknown``. ``end``: the value stays, whatever it is, and expires after ``ttl_ms``."""
    if_unchanged: bool = False
    """Refuse with `ConditionFailed` where the key has been written since ``context``. The first
    primary that is up decides, by its own copy: in a network split both sides may accept one."""
    replaces_all: bool = False
    """Replace also what the coordinator knows and ``context`` does not. Send it to the first
    primary that is up: then the last one wins."""
    expires_ms: Counter | None = None
    """For a restore: the exact expiry time in milliseconds since 1970, or 0 for none. It takes
    precedence over ``ttl_ms`` and the bucket's ttl."""

    @property
    def is_decided(self) -> bool:
        """Whether a majority of the key's replicas decides on it."""
        return self.key.startswith(STRONG_KEYS)

    @property
    def needs_arbiter(self) -> bool:
        """Whether the same node should coordinate all such puts of a key."""
        is_conditional = self.if_unchanged or self.if_absent or self.replaces_all
        return is_conditional or self.key.startswith(STRONG_KEYS)


@request(
    31,
    needs=ANY_USER,
    about_keys=AboutKeys("upload", is_coordinated=False, is_routed=False),
    since=1,
)
class AskRoom(Request[Done], frozen=True):
    """Ask whether a large value may be sent now.

    The answer comes once the node has room for it, in the order of the questions. The `Put` then
    follows on the same connection within 10 s. Clients ask so for values of 262,144 bytes and more,
    so that a value is not sent in vain.
    """

    size_bytes: Counter


@message(13)
class Fetched(Message, frozen=True):
    """The answer to `Get`: the merged record."""

    record: bytes | None
    """The merged record; None: no replica holds any."""
    now_ms: int
    """The time by which values expire, in milliseconds since 1970."""
    replied: list[str]
    degraded: bool
    """Fewer than R voting copies took part, or another node keeps hints for one that did: newer
    writes may be missing."""
    primaries: int
    """How many primaries are among ``replied``."""


@request(12, needs=read_of("key"), about_keys=AboutKeys("key"), nodes_ask=True)
class Get(Request[Fetched], frozen=True):
    """Read a key."""

    key: bytes
    quorum: Quorum
    """R in ``answers``, PR in ``primaries``; ``durable`` is 0."""
    ring: int
    only: str | None = None
    """The name of a node: read its own copy alone."""

    @property
    def is_decided(self) -> bool:
        """As `Put.is_decided`. One copy is read as it is."""
        return self.key.startswith(STRONG_KEYS) and not (self.only or self.quorum.answers == 1)

    needs_arbiter = is_decided


@message(35, since=1)
class Copy(Message, frozen=True):
    """The answer to `GetCopy`."""

    record: bytes | None
    """The record; None: there is none, or only the digest is wanted."""
    digest: int
    """The digest of the record, as in a hash tree; 0: there is none."""
    now_ms: int
    node: str
    placement_digest: int
    """Copies with the same digest make a quorum together; 0: this copy does not count, since the
    bucket asks for another quorum than two, the node is no primary or may lack writes, or others
    keep hints for a primary that is up."""
    is_busy: bool = False
    """Other requests have arrived at the same time. Clients send gets to coordinators for 0.1 s
    then, which costs the nodes less."""


@request(34, needs=read_of("key"), about_keys=AboutKeys("key", is_coordinated=False), since=1)
class GetCopy(Request[Copy], frozen=True):
    """Read the node's own copy of a key.

    A client whose get is alone asks two primaries so, and needs no coordinator where both copies
    count and are the same. Else it sends a `Get`.
    """

    key: bytes
    ring: int
    with_record: bool
    """Whether the record is wanted, and not only its digest; the node then counts a get."""


@message(15, fields_before=(2, 4))
class ScanPage(Message, frozen=True):
    """The answer to `Scan`: live keys. A page may be empty and yet not the last."""

    keys: list[bytes]
    next_start: bytes | None
    contexts: list[bytes] = []
    """A context for each key, if they were asked for."""
    fields: list[list[bytes]] = []
    """For each key what the field holds in each of its values, if one was asked for."""
    deleted: Counter = 0
    """How many other keys were deleted."""
    records: list[bytes] = []
    """The merged record of each key, if they were asked for."""
    now_ms: Counter = 0
    """The time by which values are expired."""
    degraded: bool = False
    """As in `Fetched`: acknowledged keys may be missing."""


@request(
    14,
    needs=read_of("prefix", write_if="deletes"),
    about_keys=AboutKeys("range"),
    fields_before=(6, 8),
)
class Scan(Request[ScanPage], frozen=True):
    """A page of the keys of one partition, in the order of their bytes.

    For all keys of a bucket, scan every partition with the bucket's name and a byte 0 as
    ``prefix``. In a sorted bucket a group lies in one partition.
    """

    partition: Counter
    prefix: bytes
    start: bytes
    limit: Counter
    """About how many; a node gives at most 200 at once."""
    quorum: Quorum
    """R in ``answers``."""
    ring: int
    with_contexts: bool = False
    """Whether to name a context for each key, to delete what was found; then also keys whose
    youngest write is a delete and hides older values."""
    field: str = ""
    """The name of a field of values; then only keys that have it. All records of the page are read
    for it."""
    deletes: bool = False
    """Whether to delete the keys, for which ``with_contexts`` has to be set, with the same quorum.
    Needs the right to write. The page has the keys that were left: the client deletes them one by
    one."""
    with_records: bool = False
    """Whether to send whole records. The page then ends once it has some 4 MiB."""
    until: Counter = 0
    """Only keys of which nothing was written later than this hybrid timestamp; 0: all."""
    low: bytes = b""
    """Only keys from this one on."""
    high: bytes = b""
    """Only keys that are less than this one; empty: all."""
    reverse: bool = False
    """Whether to read from the last key to the first. Then ``start`` is followed by lesser keys."""
    patient: bool = False
    """Whether the page is read as background work of the node."""


VALUES_MAX: Final = 128
"""How many values one message may have. A node begins all of them before it does anything else."""


class NewValue(NamedTuple):
    """One value of an `OverwriteMany`."""

    key: bytes
    value: bytes
    write_id: NodeId


@message(33, since=1)
class StoredMany(Message, frozen=True):
    """The answer to `OverwriteMany`. Some values may be stored, and others not."""

    stored: list[Stored | None]
    """For each value what answers a `Put`; None where that would be a failure."""
    failures: list[Failure]


@request(
    32, needs=write_of("keys"), about_keys=AboutKeys("bulk", writes=True, is_aged=True), since=1
)
class OverwriteMany(Request[StoredMany], frozen=True):
    """Put up to 128 values, each in place of all that is found of its key.

    The quorums are those of the buckets.
    """

    values: list[NewValue]
    attempt: Counter
    ring: int
    ttl_ms: Span = 0
    age_ms: Span = 0

    @property
    def keys(self) -> Scopes:
        """The keys that it writes to."""
        return tuple(value.key for value in self.values)

    @property
    def first_key(self) -> bytes | None:
        """The key by which the client chooses a node, or None if there are no values."""
        return self.values[0].key if self.values else None

    @property
    def upload_bytes(self) -> int:
        """Always 0, because clients keep this message below the size of a large value."""
        return 0


W = TypeVar("W", bound=Message)


def repeated(write: W, more: int, passed_s: float) -> W:
    """Return ``write`` with ``more`` further attempts, and ``passed_s`` seconds older.

    The message must be declared with ``is_aged``, which guarantees that it has both fields.
    """
    aged: Any = write
    age_ms = aged.age_ms + math.ceil(passed_s * 1000)
    return replace(write, attempt=aged.attempt + more, age_ms=age_ms)
