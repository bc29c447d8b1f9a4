"""Gets, puts and scans."""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.messages import (
    AboutKeys,
    Counter,
    Delivery,
    Done,
    Failure,
    Message,
    NodeId,
    Request,
    Span,
    message,
    only_if,
    request,
)
from dynamo_py.wire.rights import ANY_USER, Scopes, read_of, write_of

ALL = -1
MAJORITY = -2
EVERYWHERE = -3


class Quorum(NamedTuple):
    """The number of replicas that must respond before a request succeeds.

    In each field, -1 means all replicas and -2 means a majority. 0 selects the bucket's property.
    If that property is unset, ``answers`` is a majority, and ``durable`` and ``primaries`` require
    nothing. A number greater than the effective N (the number of primaries per key) is rejected.
    As the ``answers`` of a write, -3 means a majority in every region.
    """

    answers: int = 0
    """The number of replicas that must respond: R for a read, W for a write."""
    durable: int = 0
    """The number of responding replicas that must have fsynced the write (DW)."""
    primaries: int = 0
    """The number of responding replicas that must be primaries, not fallbacks: PR for a read, PW
    for a write."""


class CounterBounds(NamedTuple):
    """The range in which a counter's value must lie after an addition."""

    minimum: int | None
    """The lowest allowed value, or None for no limit."""
    maximum: int | None
    """The highest allowed value, or None for no limit."""


class Hinted(NamedTuple):
    """A fallback node that stored a write as a hint, to deliver it to a primary later."""

    holder: str
    """The name of the node that stored the hint."""
    target: str
    """The name of the primary that the hint is for."""


@message(11, fields_before=(6, 7, 7, 8, 8, 9))
class Stored(Message, frozen=True):
    """The reply to a successful `Put`."""

    context: bytes
    """The context to send with your next write to this key. It covers this write and the context of
    the request, but no siblings that you have not seen."""
    acked: list[str]
    """The names of the nodes that acknowledged the write."""
    hinted: list[Hinted]
    """The nodes in ``acked`` that stored the write as a hint for a primary that did not respond."""
    degraded: bool
    """Whether fewer than W in-sync primaries stored the write, or only one of two machines. If so,
    reads may miss it for a while."""
    siblings: int
    """The number of siblings that the key has after this write, including tombstones."""
    primaries: int
    """The number of nodes in ``acked`` that are primaries of the key."""
    amount: int = 0
    """If the write changed a counter, the counter's new value."""
    is_retried: bool = False
    """Whether the write took more than one attempt. If so, and if the write id belongs to a lane (a
    numbered series of writes, see "Write ids"), the client must start a new lane. Another attempt
    may still be in flight, and nodes recognize it only while it is the last write of its lane."""
    has_replaced_all: bool = False
    """For a put that replaces all values and has no context, whether every node in ``acked`` has
    confirmed that the key has no siblings. If not, read the key to look for a missed value."""
    has_failed_over: bool = False
    """In an ordinary bucket, whether a forwarding node had to retry the put, or a node other than
    the first primary has checked its condition."""


class _PutTail(Request[Stored], frozen=True, kw_only=True):
    """The newest fields of `Put`.

    Keyword-only fields are encoded last, so the fields that `CommitStep` adds keep their places.
    """

    inherited_expiry: bytes = b""
    """With ``expiry_seen``, the expiry stamp and the origin of the values that you have read. A
    coordinator that lacks these values needs them to preserve a concurrent ``expire``. For one
    value, send the MessagePack array ``[[timestamp, is_change], origin]``, where ``origin`` is the
    decoded field ``:origin``, or ``[write_id]`` without that field. Invalid bytes are ignored."""


@request(
    10,
    changes_state=True,
    needs=write_of("key"),
    about_keys=AboutKeys("key", writes=True, is_aged=True),
    nodes_ask=True,
    fields_before=(10, 12, 14, 17, 18, 18),
    delivery=Delivery("key", "nearest"),
)
class Put(_PutTail, frozen=True):
    """Write a value to a key, or delete the key.

    If the receiving node is not a primary of the key, it forwards the request to a primary. A
    forwarded request is never forwarded again.

    After a failure with the outcome ``unknown``, you can retry on another node. Send the same `Put`
    with the same ``write_id``, and increase ``attempt`` by one. The cluster treats all attempts as
    a single write.

    Besides ordinary writes, ``data_type`` selects these operations:

    - ``counter``, ``set`` and ``map`` change a CRDT. A change is applied at most once, so a retry
      has the outcome ``unknown`` if the node cannot confirm that the change was applied.
    - ``expire`` gives the key's values a new expiry time without writing them again, so they keep
      their dots. The put must set ``if_unchanged``. Except in a strong bucket, it must also have
      the ``context`` of a read, and its ``value`` must be the hybrid timestamp of the change (8
      bytes, big-endian).
    - ``end`` writes the current value again, with a new expiry time. Unlike ``expire``, it is a new
      write, so the value survives a concurrent delete. Only older clients send it.
    """

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    value: bytes | None
    """The new value. None writes a tombstone, which deletes the values that ``context`` covers."""
    context: bytes
    """The context from your last read or write of the key. The put replaces the values that this
    context covers. If it is empty, the new value becomes a sibling of any existing values."""
    write_id: NodeId
    """A unique id for this write: either 16 random bytes, or an id from a *lane*, which is a
    numbered series of one client's writes (see "Write ids"). If you computed the value from the
    previous value, as in an increment, end the id with the ASCII bytes ``change``. Readers then
    keep two such siblings apart even if their values are equal."""
    attempt: Counter
    """0 for the first attempt. Increase it by one after each attempt that may have been applied."""
    quorum: Quorum
    """The write quorum: W, DW and PW."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    if_absent: bool = False
    """Whether to fail with `WrongState` if the key already has a value. Tombstones and expired
    values do not count, and are replaced. The first primary that is up checks the condition, so
    several such puts can succeed while nodes disagree about which primary that is."""
    ttl_ms: Span = 0
    """The time after which the value expires and counts as deleted. 0 selects the bucket's TTL, if
    it has one."""
    age_ms: Span = 0
    """The time since the first attempt was sent, or 0 in the first attempt. If the write id is
    random, and the key has been written too often during this time, the node cannot tell whether
    the first attempt succeeded. The retry then fails with `DeadlineExceeded`."""
    fields: dict[str, bytes] = {}
    """Named fields to store with the value, such as its content type."""
    data_type: str = ""
    """The kind of write. Empty means an ordinary put. With ``counter``, ``set`` or ``map``,
    ``value`` is an encoded change to a CRDT of that type. The other kinds, ``expire`` and ``end``,
    change the key's expiry time as described above."""
    if_unchanged: bool = False
    """Whether to fail with `ConditionFailed` if the key has a write that ``context`` does not cover
    (compare-and-set). Except in strong buckets, the first primary that is up checks only its own
    replica, so both sides of a network split may accept such a put."""
    replaces_all: bool = False
    """Whether to replace all values that the coordinating node has, even if ``context`` does not
    cover them. If all clients send such puts to the first primary that is up, the last write wins.
    """
    expires_ms: Counter | None = None
    """The exact expiry time in milliseconds since 1970, or 0 for no expiry. Unless it is None, it
    overrides ``ttl_ms`` and the bucket's TTL. With a change to a CRDT, 0 removes its expiry time,
    which needs level 5."""
    bounds: CounterBounds | None = None
    """The limits for a change to a counter in a strong bucket. If the new value would lie outside
    them, the put fails with `ConditionFailed`."""
    expiry_seen: Counter | None = None
    """Set this if the put passes on the expiry time that you have read, so that it does not undo a
    concurrent ``expire``. Send the timestamp of the last ``expire`` that you have read, or 0 if you
    have read none. If another client has called ``expire`` on the value since, the new value gets
    that client's expiry time instead of ``ttl_ms``. The number 2**64 - 1 is special: together with
    ``if_unchanged``, it makes the put fail if the key holds an expired value, or has no record.
    Nodes below level 4 do not make that check. From level 6, the put also fails if it would give
    the bucket's TTL to a value that ``expire`` has made permanent."""
    repeats_delete: bool = False
    """Whether this put only repeats an earlier delete, which ``context`` covers, so that it reaches
    the quorum. The key keeps the time of the earlier delete, so a concurrent value survives even
    under last-write-wins."""

    @property
    def is_decided(self) -> bool:
        """Whether the put needs consensus among the key's replicas, as in any strong bucket."""
        return self.key.startswith(STRONG_KEYS)

    @property
    def needs_arbiter(self) -> bool:
        """Whether all puts of this kind should go to the same coordinator for each key.

        This applies to conditional puts, to ``replaces_all`` and to strong buckets.
        """
        is_conditional = self.if_unchanged or self.if_absent or self.replaces_all
        return is_conditional or self.key.startswith(STRONG_KEYS)


@request(
    31,
    changes_state=False,
    needs=ANY_USER,
    about_keys=AboutKeys("upload", is_coordinated=False, is_routed=False),
    since=1,
)
class AskRoom(Request[Done], frozen=True):
    """Reserve space in a node's upload quota before sending a large value.

    The node replies when it can accept the value, and serves these requests in arrival order. Then
    send the `Put` on the same connection within 10 seconds. Do this for values of 262,144 bytes or
    more, so that you do not upload a value that the node has to reject.
    """

    size_bytes: Counter
    """The size of the value."""


@message(13)
class Fetched(Message, frozen=True):
    """The reply to `Get`."""

    record: bytes | None
    """The key's record, merged from the replicas that responded, or None if none of them has a
    record."""
    now_ms: int
    """The time for deciding which values have expired, in milliseconds since 1970."""
    replied: list[str]
    """The names of the nodes whose replicas were read."""
    degraded: bool
    """Whether the record may be missing recent writes. This is the case if fewer than R in-sync
    primaries responded, or if another node holds undelivered hints for a primary that responded."""
    primaries: int
    """The number of nodes in ``replied`` that are primaries of the key."""


@request(
    12,
    changes_state=False,
    needs=read_of("key"),
    about_keys=AboutKeys("key"),
    nodes_ask=True,
    fields_before=(4, 4, 4, 4, 4, 4),
    delivery=Delivery("key", "nearest", is_paced=True),
)
class Get(Request[Fetched], frozen=True):
    """Read a key from a quorum of its replicas."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    quorum: Quorum
    """The read quorum, with R in ``answers`` and PR in ``primaries``. Set ``durable`` to 0."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    only: str | None = None
    """The name of a node, to read only that node's replica instead of a quorum."""
    bare: bool = False
    """Whether the reply may have empty bytes, or an empty CRDT, in place of large values."""

    @property
    def is_decided(self) -> bool:
        """Whether the read needs consensus among the key's replicas.

        Reads in a strong bucket do, unless they ask for a single replica.
        """
        return self.key.startswith(STRONG_KEYS) and not (self.only or self.quorum.answers == 1)

    needs_arbiter = is_decided


@message(35, since=1)
class Copy(Message, frozen=True):
    """The reply to `GetCopy`."""

    record: bytes | None
    """The node's record of the key. It is None if the node has no record, or if ``with_record`` was
    false."""
    digest: int
    """The record's hash, as used in Merkle trees, or 0 if the node has no record."""
    now_ms: int
    """The time for deciding which values have expired, in milliseconds since 1970."""
    node: str
    """The name of the replying node."""
    placement_digest: int
    """A hash of the node's view of which nodes store the key. Two replies form a quorum only if
    their hashes are equal and not 0. The node sends 0 if the client must use `Get` instead: the
    bucket is strong, its read quorum is not two, the node is not a primary, the node may be missing
    writes, or other nodes hold hints for a primary that is up."""
    is_busy: bool = False
    """Whether other requests reached the node at the same time. If so, use `Get` for the next 0.1
    seconds, because it costs busy nodes less."""


@request(
    34,
    changes_state=False,
    needs=read_of("key"),
    about_keys=AboutKeys("key", is_coordinated=False),
    since=1,
    fields_before=(3, 3, 3, 3, 3, 3),
)
class GetCopy(Request[Copy], frozen=True):
    """Read the receiving node's own replica of a key, without involving other nodes.

    This is an optional shortcut for a client that has only one get in flight. The client sends it
    to two primaries. If both replies have the same ``digest`` and the same non-zero
    ``placement_digest``, the read is complete without a coordinator. Otherwise the client sends a
    `Get`.
    """

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    with_record: bool
    """Whether to return the record as well as its digest. If so, the node counts the request as a
    get in its metrics."""
    bare: bool = False
    """See `Get.bare`. The digest is still the whole record's."""


@message(15, fields_before=(2, 4, 8, 10, 14, 14))
class ScanPage(Message, frozen=True):
    """The reply to `Scan`. More pages can follow even if this page is empty."""

    keys: list[bytes]
    """The routing keys that were found. Deleted keys are omitted, and so are expired keys unless
    the request set ``deletes``."""
    next_start: bytes | None
    """The ``start`` to send for the next page, or None if this is the last page."""
    contexts: list[bytes] = []
    """The context of each key, if the request set ``with_contexts``."""
    fields: list[list[bytes]] = []
    """If the request named a ``field``, one list per key with the content of that field in each of
    the key's values."""
    deleted: Counter = 0
    """The number of keys that were deleted, if the request set ``deletes``. They are not listed in
    ``keys``."""
    records: list[bytes] = []
    """The record of each key, merged from its replicas, if the request set ``with_records``."""
    now_ms: Counter = 0
    """The time for deciding which values have expired, in milliseconds since 1970."""
    degraded: bool = False
    """Whether too few in-sync replicas took part, as in `Fetched.degraded`. If so, keys from
    acknowledged writes may be missing."""
    expired: Counter = 0
    """The number of already expired keys among those that the page has deleted or listed. Subtract
    it from ``deleted`` plus the length of ``keys`` to count only the keys that still had a
    value."""
    is_cut: bool = False
    """Whether the page shows the requested ``cut``. If too few replicas still hold that cut, the
    page shows the current records instead."""
    deleted_last: list[Counter] = []
    """The zero-based positions in ``keys`` of the keys whose newest write is a delete or has
    expired, although they still have an older value. A client that resolves siblings by
    last-write-wins must skip these keys."""
    is_damaged: bool = False
    """Whether the page is ``degraded`` because the partition's only replica is damaged. Reading
    the page again does not help."""
    has_transactions: bool = False
    """Whether a replica that answered may have keys that an unfinished transaction has locked, even
    outside this page. It is set only if the request set ``awaits_commits``."""
    further: Counter = 0
    """The number of additional partitions after the requested partition that this page includes. If
    it is not 0, the page has all remaining keys of every partition that it includes."""
    counted: Counter = 0
    """The number of keys that the page covers without listing them, if the request set
    ``counts``."""


@request(
    14,
    changes_state=only_if("deletes"),
    needs=read_of("prefix", write_if="deletes"),
    about_keys=AboutKeys("range"),
    nodes_ask=True,
    fields_before=(6, 8, 15, 17, 19, 19),
    delivery=Delivery("partition", "scanner", is_paced=True),
)
class Scan(Request[ScanPage], frozen=True):
    """List one page of the keys in a partition, in byte order.

    To list a whole bucket, scan every partition, with the bucket name and a NUL byte as ``prefix``.
    In a sorted bucket, all keys of a group are in the same partition.

    A small bucket has few keys in each partition, so one request per partition would be wasteful.
    Set ``further`` to let the node add the following partitions to the same page. For example, with
    ``partition`` 10 and ``further`` 5, the page may cover partitions 10 to 15. If the reply has
    ``further`` 3, it covers partitions 10 to 13, and you continue with partition 14.
    """

    partition: Counter
    """The partition number, from 0 to Q - 1."""
    prefix: bytes
    """The prefix that the returned routing keys must have."""
    start: bytes
    """The routing key after which the page starts. Empty for the first page."""
    limit: Counter
    """The maximum number of keys to return. A node limits it to 200."""
    quorum: Quorum
    """The read quorum, with R in ``answers``."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    with_contexts: bool = False
    """Whether to return each key's context, which you need to delete the key. The page then also
    includes keys in a ``last_write_wins`` bucket whose newest write is a delete that hides older
    values."""
    field: str = ""
    """The name of a field that is stored with values. If it is set, only keys with that field are
    returned. The node has to read every record of the page to check this."""
    deletes: bool = False
    """Whether to delete the keys that are found, using the same quorum. This requires
    ``with_contexts``. The reply lists the keys that the node did not delete, which the client must
    then delete individually. Except in a strong bucket, expired keys are deleted too, because
    another replica may have a later expiry time for them, which would bring them back."""
    with_records: bool = False
    """Whether to return each key's record. The page then ends when it reaches about 4 MiB."""
    until: Counter = 0
    """A hybrid timestamp. Keys that were written after this time are skipped. 0 means no limit."""
    low: bytes = b""
    """The inclusive lower bound of the routing keys to return."""
    high: bytes = b""
    """The exclusive upper bound of the routing keys to return, or empty for no upper bound."""
    reverse: bool = False
    """Whether to scan in descending order. The page then has the keys that are less than
    ``start``."""
    patient: bool = False
    """Whether to run the scan at low priority, as part of the node's throttled background work."""
    cut: bytes = b""
    """The id of a consistent cut (a snapshot from `TakeCut`) to read instead of the current
    records, or empty. A cut is always read from a majority, regardless of ``quorum``. The nodes
    assume that you have received the cut's records up to ``start``, and may discard them, so you
    cannot go back to an earlier page. That limit does not apply to an id from `OpenSnapshot`."""
    is_local: bool = False
    """Whether to read a strong bucket from this region's replicas, which may be stale, instead of
    from the home region. ``cut``, ``patient`` and a quorum of one imply this."""
    awaits_commits: bool = False
    """Whether to wait for the unfinished transactions that write a key in the page's range, even a
    key that does not exist yet. The scan fails if such a transaction does not finish. ``deletes``
    implies this. It has no effect if the scan reads a cut, or the replicas outside the home
    region."""
    further: Counter = 0
    """The maximum number of additional partitions after ``partition`` that the node may include in
    the page. In each of them, the page begins after the key ``start``."""
    only_lists: bool = False
    """With ``deletes``, whether to leave all keys to the client, which sends `DeleteMany`. Always
    set it: otherwise, a delayed attempt can delete keys that were written after your retry."""
    counts: bool = False
    """Whether you need only the number of keys. The node may then return ``counted`` instead of
    ``keys``, and exceed ``limit``. It may also list the keys as usual, so add both numbers."""
    is_last_write_wins: bool = False
    """Whether ``counted`` omits the keys that would be in ``deleted_last``."""

    @property
    def needs_home(self) -> bool:
        """Whether the page has to be read in the home region of strong buckets."""
        is_local = self.is_local or self.cut or self.patient or self.quorum.answers == 1
        return self.prefix.startswith(STRONG_KEYS) and not is_local


VALUES_MAX: Final = 128
"""Maximum number of values in one message. It is limited because a node starts all of these writes
before it handles any other request."""


class NewValue(NamedTuple):
    """One key and its new value in an `OverwriteMany` request."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    value: bytes
    """The new value."""
    write_id: NodeId
    """A unique id for this write, as in `Put`."""


@message(33, since=1)
class StoredMany(Message, frozen=True):
    """The reply to `OverwriteMany` or `DeleteMany`. Each write succeeds or fails independently."""

    stored: list[Stored | None]
    """One result per value, in request order, or None if that write failed."""
    failures: list[Failure]
    """One error for each None in ``stored``, in the same order."""


@request(
    32,
    changes_state=True,
    needs=write_of("keys"),
    about_keys=AboutKeys("bulk", writes=True, is_aged=True),
    since=1,
    delivery=Delivery("first_key", "arbiter", is_paced=True),
)
class OverwriteMany(Request[StoredMany], frozen=True):
    """Write up to 128 values. Each replaces all existing values that the node finds for its key.

    The request needs no contexts. Each write uses the default quorums of its bucket.
    """

    values: list[NewValue]
    """The keys and values to write."""
    attempt: Counter
    """0 for the first attempt. Increase it by one after each attempt that may have been applied."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    ttl_ms: Span = 0
    """The time after which the values expire. 0 selects the bucket's TTL, if it has one."""
    age_ms: Span = 0
    """The time since the first attempt was sent, or 0 in the first attempt."""

    @property
    def keys(self) -> Scopes:
        """The routing keys that this request writes."""
        return tuple(value.key for value in self.values)

    @property
    def first_key(self) -> bytes | None:
        """The key that the client uses to choose a node, or None if there are no values."""
        return self.values[0].key if self.values else None

    @property
    def upload_bytes(self) -> int:
        """Always 0, because clients keep this message below the size of a large value."""
        return 0


class ListedKey(NamedTuple):
    """One key in a `DeleteMany` request."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    context: bytes
    """The key's context, from a `ScanPage`."""
    write_id: NodeId
    """A unique id for this delete, as in `Put`."""


@request(
    194,
    changes_state=True,
    needs=write_of("keys"),
    about_keys=AboutKeys("bulk", writes=True, is_aged=True),
    since=6,
    delivery=Delivery("first_key", "arbiter", is_paced=True),
)
class DeleteMany(Request[StoredMany], frozen=True):
    """Delete up to 128 keys of ordinary buckets, each unless it has changed since it was listed.

    Each delete is a `Put` with ``if_unchanged``, for which a majority of the replicas must respond.
    """

    listed: list[ListedKey]
    """The keys to delete."""
    attempt: Counter
    """0 for the first attempt. Increase it by one after each attempt that may have been applied."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    age_ms: Span = 0
    """The time since the first attempt was sent, or 0 in the first attempt."""

    @property
    def keys(self) -> Scopes:
        """The routing keys that this request deletes."""
        return tuple(each.key for each in self.listed)

    @property
    def first_key(self) -> bytes | None:
        """The key that the client uses to choose a node, or None if there are no keys."""
        return self.listed[0].key if self.listed else None

    @property
    def upload_bytes(self) -> int:
        """Always 0, because the message has no values."""
        return 0

    def put_for(self, listed: ListedKey) -> Put:
        """Return the single request that is equivalent to one of the deletes."""
        key, context, write_id = listed
        quorum, attempt, age_ms = Quorum(MAJORITY), self.attempt, self.age_ms
        return Put(
            key,
            None,
            context,
            write_id,
            attempt,
            quorum,
            self.ring,
            age_ms=age_ms,
            if_unchanged=True,
        )


def repeated[W: Message](write: W, more: int, passed_s: float) -> W:
    """Return a copy of ``write`` for a retry.

    ``more`` is added to its ``attempt``, and ``passed_s`` seconds are added to its ``age_ms``. The
    message must be declared with ``is_aged``, which guarantees that it has both fields.
    """
    aged: Any = write
    age_ms = aged.age_ms + math.ceil(passed_s * 1000)
    return replace(write, attempt=aged.attempt + more, age_ms=age_ms)
