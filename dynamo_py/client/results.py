"""What the client library returns, and the context that a user passes with the next write."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from dynamo_py.causality import EMPTY, Dot, Record, SiblingWithFields, decode_record, encode_context
from dynamo_py.causality import Sibling as RecordSibling
from dynamo_py.causality.data_types import data_type_of, merged_state
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.write_ids import CHANGE
from dynamo_py.client.foreign_names import OF_A_RESULT, answers
from dynamo_py.client.values.codecs import value_of
from dynamo_py.errors import InvalidRequest, SiblingsFound
from dynamo_py.wire.client import values as wire


class Context(msgspec.Struct, frozen=True, gc=False):
    """Which writes of a key a client has seen. Pass it, unchanged, with the next put or delete."""

    data: bytes = b""

    def __repr__(self) -> str:
        """Short, since whoever prints a result looks for its values."""
        return f"Context({len(self.data)} bytes)"

    def to_bytes(self) -> bytes:
        """The context as bytes, which can be stored or sent, and passed as a context again."""
        return self.data


class Sibling(msgspec.Struct, frozen=True):
    """One of the values of a key."""

    value: Any
    timestamp: float
    """When it was written, in seconds since 1970, by the coordinator's hybrid clock."""
    dot: str
    """The id of its write as text, to be shown or compared."""
    type: str = ""
    """``"counter"``, ``"set"`` or ``"map"``; empty for a value that was put."""
    ttl: float | None = None
    """After how many seconds it expires, counted from the get; None: never."""


@answers(OF_A_RESULT)
class Fetched(msgspec.Struct, frozen=True):
    """The result of a get."""

    key: str | bytes
    siblings: tuple[Sibling, ...]
    """The values that no later write has replaced, oldest first. Nearly always one."""
    context: Context
    """Pass it with the put or delete that is to replace these values."""
    degraded: bool
    """Whether newer writes may be missing: fewer than R primaries with a complete copy answered,
    or a hint for one of them is not delivered yet."""
    replied: tuple[str, ...]
    """The names of the nodes that answered."""
    primaries: int
    """How many of the nodes in ``replied`` are primaries."""
    chosen: tuple[Sibling, ...] | None = None
    """In a bucket where the last write wins: that write alone, or nothing if it was a delete. Where
    siblings were merged by the bucket's resolver: the result. ``values`` comes from it,
    ``siblings`` still has all. None elsewhere."""
    are_equal: bool = False
    """Whether there are several values, and all of them are equal: then `one` returns it."""

    def __bool__(self) -> bool:
        """As ``exists``, so that ``if bucket.get(key):`` does what it says."""
        return self.exists

    @property
    def exists(self) -> bool:
        """Whether there is a value. The same as ``if`` on the result."""
        return bool(self._shown)

    @property
    def values(self) -> tuple[Any, ...]:
        """The values alone, oldest first."""
        return tuple(sibling.value for sibling in self._shown)

    @property
    def _shown(self) -> tuple[Sibling, ...]:
        return self.siblings if self.chosen is None else self.chosen

    def one(self, default: Any = None) -> Any:
        """The value, ``default`` if there is none.

        Raises `SiblingsFound` if there are several, unless they are equal. Equal ones that `update`
        has made are several: each stands for a change.
        """
        shown = self._shown
        if len(shown) > 1 and not self.are_equal:
            raise SiblingsFound(
                f"{self.key!r} has {len(shown)} values: none was written in place of the others. A"
                " put replaces only what its context= covers, and without one nothing. To store a"
                f" value in place of all: bucket.overwrite({self.key!r}, value). To merge them:"
                f" bucket.update({self.key!r}, change, 'union'). To take the youngest from now on:"
                " store.bucket(name, resolver='last_write_wins')",
                count=len(shown),
            )
        return shown[0].value if shown else default


class Hinted(msgspec.Struct, frozen=True):
    """The node ``holder`` keeps the write as a hint for ``target``, which did not answer."""

    holder: str
    target: str


class Stored(msgspec.Struct, frozen=True, gc=False):
    """The result of a put or a delete."""

    context: Context
    """Covers this write and what the context passed with it covered."""
    acked: tuple[str, ...]
    """The names of the nodes that have stored it."""
    hinted: tuple[Hinted, ...]
    """Which nodes keep the write for others that did not answer."""
    degraded: bool
    """Whether fewer than W primaries with a complete copy have stored it: a read may miss it
    until hints are delivered."""
    siblings_count: int
    """How many siblings the key has after this write, tombstones included. Above 1: a conflict."""
    primaries: int
    """How many of the nodes in ``acked`` are primaries."""


ContextLike = Fetched | Stored | Context | bytes | None
"""A context, or what has one. Bytes are those of `Context.to_bytes`."""
_WITH_CONTEXT = (Fetched, Stored)


def context_bytes(context: ContextLike) -> bytes:
    """The bytes of a context in any form that a user may pass; raises `InvalidRequest`."""
    if context is None:
        return b""
    if isinstance(context, _WITH_CONTEXT):
        return context.context.data
    if isinstance(context, Context):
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
    *,
    is_last_write_wins: bool = False,
) -> Fetched:
    """The result of a get from the node's reply. ``decode`` is that of the bucket's codec."""
    record = EMPTY if reply.record is None else decode_record(reply.record)
    values = record.values(reply.now_ms)
    siblings: tuple[Sibling, ...] = ()
    for s in values:  # Nearly always one.
        if type(s) is not SiblingWithFields or not data_type_of(s):
            ttl = (s.expires_ms - reply.now_ms) / 1000 if s.expires_ms else None
            written_s = milliseconds(s.timestamp) / 1000
            siblings += (Sibling(decode(s.value or b""), written_s, dot_text(s.dot), "", ttl),)
    chosen, are_equal = None, False
    if len(siblings) < len(values):
        siblings += _merged_by_type(values, reply.now_ms)
    elif is_last_write_wins:
        winner = record.winner(reply.now_ms)
        chosen = () if winner is None else (siblings[values.index(winner)],)
    elif len(siblings) > 1:
        are_equal = _are_equal(values, siblings)
    elif not values and record.vector.number:
        record = Record(record.vector)  # A single copy of a strong key, with its tombstone.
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


def _are_equal(records: Sequence[RecordSibling], siblings: Sequence[Sibling]) -> bool:
    """Whether the siblings are one value, written several times.

    Two clients that have each added an apple in a network split leave equal values, too. These are
    not one: an apple would be lost.
    """
    changes = sum(record.write_id.endswith(CHANGE) for record in records)
    first, *others = zip(records, siblings, strict=True)
    return changes < 2 and all(
        record.value == first[0].value or sibling.value == first[1].value
        for record, sibling in others
    )


def _merged_by_type(values: Sequence[RecordSibling], now_ms: int) -> tuple[Sibling, ...]:
    """The counter, the set and the map among ``values``, each merged from its siblings."""
    latest = {data_type_of(sibling): sibling for sibling in values}
    return tuple(
        Sibling(
            value_of(data_type, merged_state(values, data_type)),
            milliseconds(sibling.timestamp) / 1000,
            dot_text(sibling.dot),
            data_type,
            (sibling.expires_ms - now_ms) / 1000 if sibling.expires_ms else None,
        )
        for data_type, sibling in latest.items()
        if data_type
    )


def stored(reply: wire.Stored) -> Stored:
    """The result of a put or a delete from the node's reply."""
    return Stored(
        Context(reply.context),
        tuple(reply.acked),
        tuple([Hinted(*pair) for pair in reply.hinted]) if reply.hinted else (),
        reply.degraded,
        reply.siblings,
        reply.primaries,
    )


def nothing_deleted(found: Fetched) -> Stored:
    """Return the result of a delete that had no value to delete, and so wrote nothing."""
    return Stored(found.context, (), (), found.degraded, 0, 0)


def dot_text(dot: Dot) -> str:
    """The text of a dot, to be shown."""
    return f"{dot.boot:016x}.{dot.life}:{dot.counter}"
