"""The results of reads and writes, and the context that links a read to the next write."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, overload

import msgspec

from dynamo_py.causality import EMPTY, Dot, Record, SiblingWithFields, decode_record, encode_context
from dynamo_py.causality import Sibling as RecordSibling
from dynamo_py.causality.data_types import data_type_of, merged_state
from dynamo_py.causality.field_changes import split_context
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.races import has_expiry_raced, has_restore_raced, has_stamp_ahead
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.causality.write_ids import CHANGE
from dynamo_py.client.foreign_names import RESULT_SUGGESTIONS, answers
from dynamo_py.client.problems.undone_deletes import check_for_undone_delete, log_undone_delete
from dynamo_py.client.values.codecs import value_of
from dynamo_py.errors import InvalidRequest, SiblingsFound
from dynamo_py.value_types import Untyped, V_co
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.keys import SEPARATOR, text_or_bytes


class Context(msgspec.Struct, frozen=True, gc=False):
    """An opaque version vector that records which writes of a key you have seen.

    Pass it unchanged to your next put or delete of that key, which then replaces exactly those
    writes.
    """

    data: bytes = b""
    """The encoded version vector, as `to_bytes` returns it."""

    def __repr__(self) -> str:
        """Show only the size, so that the values stand out when a result is printed."""
        return f"Context({len(self.data)} bytes)"

    def to_bytes(self) -> bytes:
        """Return the context as bytes, which you can store or send, and later pass as a
        ``context``."""
        return self.data


class Sibling(msgspec.Struct, Generic[V_co], frozen=True):
    """One value of a key, with its metadata. A key has several siblings after concurrent writes."""

    value: V_co
    """The value, decoded with the bucket's codec or model."""
    timestamp: float
    """The time of the write in seconds since 1970, from the coordinator's hybrid logical clock."""
    dot: str
    """A string that identifies the write, for display or comparison."""
    type: str = ""
    """The CRDT type: ``"counter"``, ``"set"`` or ``"map"``. Empty for a plain value."""
    ttl: float | None = None
    """The seconds from the read until the value expires, or None if it never expires."""


@answers(RESULT_SUGGESTIONS)
class Fetched(msgspec.Struct, Generic[V_co], frozen=True):
    """The result of a read. Call `one` to get the value."""

    key: str | bytes
    """The key that was read, without the name of its bucket."""
    siblings: tuple[Sibling[V_co], ...]
    """All values that no later write has replaced, oldest first. There is nearly always only
    one."""
    context: Context
    """Pass this to the put or delete that should replace these values."""
    degraded: bool
    """Whether the result may be missing newer writes. This is the case if fewer in-sync primaries
    replied than the read quorum ``r``, or if another node still holds a write for one of them (see
    `Hinted`)."""
    replied: tuple[str, ...]
    """The names of the nodes that replied."""
    primaries: int
    """The number of primaries among the nodes in ``replied``."""
    chosen: tuple[Sibling[V_co], ...] | None = None
    """The result of conflict resolution, or None if no resolver was applied. With
    ``last_write_wins``, it holds the newest write, or nothing if that write was a delete. With
    another resolver, it holds the merged value. If it is set, ``values`` and `one` use it, while
    ``siblings`` still lists all values."""
    are_equal: bool = False
    """Whether the key has several values that are all equal. If so, `one` returns that value."""

    def __bool__(self) -> bool:
        """Return ``exists``, so that ``if bucket.get(key):`` tests whether the key has a value."""
        return self.exists

    @property
    def exists(self) -> bool:
        """Whether the key has a value. ``if result:`` tests the same thing."""
        return bool(self._shown)

    @property
    def values(self) -> tuple[V_co, ...]:
        """The values of the key without their metadata, oldest first."""
        return tuple(sibling.value for sibling in self._shown)

    @property
    def _shown(self) -> tuple[Sibling[V_co], ...]:
        return self.siblings if self.chosen is None else self.chosen

    @overload
    def one(self: Fetched[Untyped], default: Any = None) -> Any: ...
    @overload
    def one(self) -> V_co | None: ...
    @overload
    def one[D](self, default: D) -> V_co | D: ...
    def one(self, default: Any = None) -> Any:
        """Return the key's value, or ``default`` if it has none.

        Raises `SiblingsFound` if the key has several different values. Equal values count as one,
        unless they come from separate calls of `Bucket.update`: each of those represents a change
        that would otherwise be lost.
        """
        shown = self.siblings if self.chosen is None else self.chosen  # `_shown`, without a call.
        if len(shown) > 1 and not self.are_equal:
            raise SiblingsFound(
                f"{self.key!r} has {len(shown)} values: none was written in place of the others. A"
                " put replaces only what its context= covers, and without one nothing. To store a"
                f" value in place of all: bucket.overwrite({self.key!r}, value). To merge them:"
                f" bucket.update({self.key!r}, change, 'union'). To take the youngest from now on:"
                " store.bucket(name, resolver='last_write_wins'). To merge objects field by field:"
                " resolver='fields'",
                count=len(shown),
            )
        return shown[0].value if shown else default


@dataclass(init=False, repr=False, eq=False)
class DeferredContext:
    """Stands in for the context of a `Fetched` until it is used, because most readers discard it.

    `Fetched.context` replaces it with a `Context`. Only code that bypasses that attribute sees this
    object, so it is compared, pickled and encoded like the `Context`.
    """

    data: bytes

    def __init__(self, compute: Callable[[], bytes]) -> None:
        """``compute`` returns the data. It must not depend on a value that can be changed."""
        self._compute = compute

    def __getattr__(self, name: str) -> Any:
        return getattr(Context(self._compute()), name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Context | DeferredContext) and self.data == other.data

    def __hash__(self) -> int:
        return hash(Context(self.data))

    def __repr__(self) -> str:
        return repr(Context(self.data))

    def __reduce__(self) -> tuple[object, ...]:
        return Context, (self.data,)


_CONTEXT_SLOT = vars(Fetched)["context"]


def _context_of(found: Fetched) -> Context:
    context: Context | DeferredContext = _CONTEXT_SLOT.__get__(found)
    if isinstance(context, DeferredContext):
        context = Context(context.data)
        _CONTEXT_SLOT.__set__(found, context)  # This also releases the record.
    return context


# In the class body, msgspec would take the property for the default of the field.
Fetched.context = property(_context_of)  # type: ignore[assignment]


class Hinted(msgspec.Struct, frozen=True):
    """A write that the node ``holder`` keeps as a hint, because the node ``target`` did not reply.

    ``holder`` delivers the write to ``target`` later (hinted handoff).
    """

    holder: str
    """The name of the node that keeps the write for now."""
    target: str
    """The name of the node that should have stored the write."""


class Stored(msgspec.Struct, frozen=True, gc=False):
    """The result of a put or a delete."""

    context: Context
    """The context for your next write of this key. It covers this write, and everything that the
    context you passed covered."""
    acked: tuple[str, ...]
    """The names of the nodes that stored the write."""
    hinted: tuple[Hinted, ...]
    """The nodes that keep the write on behalf of other nodes that did not reply."""
    degraded: bool
    """Whether fewer in-sync primaries stored the write than the write quorum ``w``, or only one
    of two machines did. If so, reads may miss it until it has reached the other replicas."""
    siblings_count: int
    """The number of siblings that the key has after this write, including tombstones. More than 1
    means a conflict."""
    primaries: int
    """The number of primaries among the nodes in ``acked``."""


class Updated(Stored, Generic[V_co], frozen=True, gc=True):
    """The result of `Bucket.update`: a `Stored` that also has the new value."""

    value: V_co
    """The value that this update stored, as a read would return it. None if it deleted the key.
    After `UNCHANGED`, it is the value that the function received."""

    def __eq__(self, other: object) -> bool:
        """Compare like a `Stored`, without ``value``."""
        return isinstance(other, Stored) and _without_value(self) == _without_value(other)

    def __ne__(self, other: object) -> bool:
        """Return the opposite of ``==``."""
        return not self == other

    def __hash__(self) -> int:
        """Hash like a `Stored`, because ``value`` may be unhashable."""
        return hash(_without_value(self))


def updated[D](done: Stored, value: D) -> Updated[D]:
    """Return the result of an update that has stored ``value`` with the write ``done``."""
    return Updated(
        done.context,
        done.acked,
        done.hinted,
        done.degraded,
        done.siblings_count,
        done.primaries,
        value,
    )


def _without_value(done: Stored) -> Stored:
    return Stored(*msgspec.structs.astuple(done)[: len(Stored.__struct_fields__)])


ContextLike = Fetched | Stored | Context | bytes | None
"""A `Context`, a result that contains one, or the bytes from `Context.to_bytes`."""
_WITH_CONTEXT = (Fetched, Stored)
_NOTHING_SEEN = Context(encode_context(EMPTY.context()))


def plain_context(context: ContextLike) -> bytes:
    """Return the bytes of a `ContextLike` for a node, which takes no baseline of fields."""
    data = context_bytes(context)
    return split_context(data)[0]


def context_bytes(context: ContextLike) -> bytes:
    """Return the bytes of a `ContextLike`. Raises `InvalidRequest` for any other type."""
    if context is None:
        return b""
    if isinstance(context, _WITH_CONTEXT):
        return context.context.data
    if isinstance(context, Context | DeferredContext):
        return context.data
    if isinstance(context, bytes):
        return context
    raise InvalidRequest(
        "context: pass what a get or a put returned, or its context, not a"
        f" {type(context).__name__}"
    )


def fetched(
    key: str | bytes,
    reply: wire.Fetched,
    decode: Callable[[bytes], Any],
    is_last_write_wins: bool = False,
    are_same: Callable[[Any, Any], bool] = operator.eq,
) -> Fetched:
    """Build the result of a get from a node's reply, with the functions of the bucket's codec."""
    if reply.record is None:
        replied, no_winner = tuple(reply.replied), () if is_last_write_wins else None
        return Fetched(key, (), _NOTHING_SEEN, reply.degraded, replied, reply.primaries, no_winner)
    record = decode_record(reply.record)
    now_ms = reply.now_ms
    has_siblings = len(record.siblings) > 1
    # Both give the values that are neither deleted nor expired. The second is a fast path.
    values = live_values(record, now_ms) if has_siblings else record.values(now_ms)
    siblings: tuple[Sibling, ...] = ()
    for value in values:  # There is nearly always only one.
        is_not_crdt = type(value) is not SiblingWithFields or not data_type_of(value)
        if is_not_crdt:
            ttl = (value.expires_ms - now_ms) / 1000 if value.expires_ms else None
            written_s = milliseconds(value.timestamp) / 1000
            decoded = decode(value.value or b"")
            siblings += (Sibling(decoded, written_s, dot_text(value.dot), "", ttl),)
    chosen, are_equal = None, False
    if len(siblings) < len(values) or (has_siblings and not is_last_write_wins):
        check_for_undone_delete(key, record, now_ms, is_last_write_wins)
    elif values and type(values[0]) is SiblingWithFields and has_stamp_ahead(record, now_ms):
        log_undone_delete(key, "clock", now_ms)
    if len(siblings) < len(values):  # The other values are CRDTs.
        siblings += _merged_by_type(values, now_ms)
    elif is_last_write_wins:
        # Choose the newest write, or nothing if that write is a delete.
        visible = visible_values(record, now_ms, True) if has_siblings else values
        chosen = (siblings[values.index(visible[0])],) if visible else ()
        is_update = has_siblings and visible and visible[0].write_id.endswith(CHANGE)
        has_raced = has_siblings and (
            has_restore_raced(record) or has_expiry_raced(record, now_ms, is_last_write_wins)
        )
        if is_update or has_raced:
            check_for_undone_delete(key, record, now_ms, is_last_write_wins)
    elif len(siblings) > 1:
        are_equal = _are_equal(values, siblings, are_same)
    elif not values and record.vector.number:
        # Only a strong key has a number, which consensus assigns to each write. A read of one
        # replica may still find a deleted key's tombstone, which the context should not include.
        record = Record(record.vector)
    return Fetched(
        key,
        siblings,
        Context(encode_context(record.context())),
        reply.degraded,
        tuple(reply.replied),
        reply.primaries,
        chosen,
        are_equal,
    )


def _are_equal(
    records: Sequence[RecordSibling],
    siblings: Sequence[Sibling],
    are_same: Callable[[Any, Any], bool],
) -> bool:
    """Return whether the siblings are the same value, written several times.

    Equal results of two updates do not count as the same value. If two clients each add an apple
    during a network split, their values are equal, but treating them as one would lose an apple.
    """
    # The write id of an update ends with `CHANGE`.
    updates_count = sum(record.write_id.endswith(CHANGE) for record in records)
    if updates_count >= 2:
        return False
    (first_record, first_sibling), *others = zip(records, siblings, strict=True)
    return all(
        record.value == first_record.value or are_same(sibling.value, first_sibling.value)
        for record, sibling in others
    )


def _merged_by_type(values: Sequence[RecordSibling], now_ms: int) -> tuple[Sibling, ...]:
    """Merge the CRDT siblings in ``values``, and return one sibling for each CRDT type."""
    # ``values`` is ordered oldest first, so the newest sibling of each type supplies the metadata.
    # A plain value has the type "", and is skipped.
    latest = {data_type_of(sibling): sibling for sibling in values}

    def ttl_of(data_type: str) -> float | None:
        times_ms = [each.expires_ms for each in values if data_type_of(each) == data_type]
        # An expiry time of 0 means never.
        return (max(times_ms) - now_ms) / 1000 if all(times_ms) else None

    return tuple(
        Sibling(
            value_of(data_type, merged_state(values, data_type)),
            milliseconds(sibling.timestamp) / 1000,
            dot_text(sibling.dot),
            data_type,
            ttl_of(data_type),
        )
        for data_type, sibling in latest.items()
        if data_type
    )


def stored(reply: wire.Stored) -> Stored:
    """Build the result of a put or a delete from a node's reply."""
    return Stored(
        Context(reply.context),
        tuple(reply.acked),
        tuple([Hinted(*pair) for pair in reply.hinted]) if reply.hinted else (),
        reply.degraded,
        reply.siblings,
        reply.primaries,
    )


def nothing_deleted(found: Fetched) -> Stored:
    """Return the result of a delete or an update that had nothing to write."""
    return Stored(found.context, (), (), found.degraded, 0, 0)


def named_prefix(prefix: bytes) -> str:
    """Describe the routing keys that start with ``prefix``, for a repr."""
    bucket, _, start = prefix.partition(SEPARATOR)
    named = repr(text_or_bytes(bucket))
    return f"{named} prefix={text_or_bytes(start)!r}" if start else named


def dot_text(dot: Dot) -> str:
    """Format a dot, the unique id of a write, for display."""
    return "%016x.%d:%d" % dot  # noqa: UP031 - twice as fast as an f-string
