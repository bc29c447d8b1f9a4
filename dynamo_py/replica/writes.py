"""Makes the record of a key after a client's write.

Pure but for the dot and the timestamp that each write gets. `dynamo_py.replica.replica` stores the
result as this node's copy or as a hint. Strong keys have `dynamo_py.strong.register` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    HybridClock,
    Minter,
    Record,
    Sibling,
    SiblingWithFields,
    VersionVector,
    decode_context,
    decode_outline,
    decode_record,
    encode_context,
    encode_record,
    has_fields,
    later,
    timestamp_at,
    with_fields,
)
from dynamo_py.causality.attempts import attempt_of, with_one_more
from dynamo_py.causality.data_types import END, TYPE_FIELD
from dynamo_py.config import LARGE_VALUE_BYTES, SIBLINGS_BYTES_MAX, SIBLINGS_MAX, SIBLINGS_WARNING
from dynamo_py.errors import ConditionFailed, DeadlineExceeded, InvalidRequest, TooManySiblings
from dynamo_py.replica.conflicts import SiblingWarnings
from dynamo_py.replica.data_types import (
    amount_of,
    changed,
    joined,
    kept,
    refuse_beside_data_type,
)
from dynamo_py.replica.tombstones.collection_candidates import is_overgrown, trimmed
from dynamo_py.replica.trees.hash_tree import digest_of


class Write(msgspec.Struct, frozen=True, gc=False):
    """A client's write, before it has a dot."""

    context: Context | bytes | None
    """What the client has seen, perhaps still as it has sent it; None: all that this node holds of
    the key."""
    value: bytes | None
    write_id: bytes
    retried: bool
    expires_ms: int
    begun_ms: int = 0
    """When the first attempt of a repeated write was sent, in ms since 1970; 0: not known."""
    is_last_alone: bool = False
    """Whether the last write wins: this one supersedes everything that is known here."""
    fields: Mapping[str, bytes] = MappingProxyType({})
    """Named fields of the value."""
    data_type: str = ""
    """The data type that ``value`` is a change of; empty: it is the value itself."""
    if_unchanged: bool = False
    """Whether it is refused where ``context`` does not cover all that is known here."""
    siblings: tuple[Write, ...] = ()
    """Further values of the key, which become siblings of this one in the same step."""
    is_in_lane: bool = False
    """Whether this is a retry whose lane every record remembers."""

    @property
    def is_plain(self) -> bool:
        """Whether there is only a value, of a client that has seen nothing else."""
        context = self.context
        is_first = not context or context is NOTHING_SEEN
        return is_first and not (self.fields or self.data_type or self.siblings)


class Written(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: the new record, and the context for its client."""

    record: Record
    encoded: bytes
    context: Context
    base: int
    """The digest of the copy that the record was made from; 0 if there was none."""
    amount: int = 0
    """The value of a counter after its change."""


class RecordMaker:
    """Applies writes to what a node holds of a key."""

    def __init__(
        self,
        minter: Minter,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        before_fields: Callable[[], None],
        may_hold_hints: Callable[[], bool],
    ) -> None:
        """``before_fields`` is called before a record with named fields is made.

        What it raises refuses the write.
        """
        self.minter = minter
        self._clock = clock
        self._wall_ms = wall_ms
        self._before_fields = before_fields
        self._may_hold_hints = may_hold_hints
        self._losses: dict[int, int] = {}
        """By partition: how often a copy or hint that may have held changes of its own went."""
        self._changed_at = 0
        """The timestamp of the last change of a counter, a set or a map."""
        self.sibling_warnings = SiblingWarnings(wall_ms)
        self.is_alone = False
        """Whether no other node has held anything since this process started. Then what only older
        records could need is left out at once, not by a collector, for which a process that ends
        soon has no time."""

    def first(self, writes: Sequence[tuple[int, bytes, Write]]) -> list[Written]:
        """As `after` for each of some plain writes to keys of which nothing is held."""
        dots = self.minter.mint_first([key for _, key, _ in writes])
        timestamps = self._clock.several(len(writes))
        return [
            _first_written(write, dot, timestamp)
            for (_, _, write), dot, timestamp in zip(writes, dots, timestamps, strict=True)
        ]

    def after(
        self, partition: int, key: bytes, copy: bytes | None, write: Write, hint: bytes | None
    ) -> Written:
        """The record after ``write``, which gets a dot, on top of ``copy`` and a hint's record."""
        if copy is None and hint is None and write.is_plain:
            return _first_written(write, self.minter.mint(key, EMPTY.vector), self._clock.now())
        # A damaged copy counts as lost: the minter sees an empty one, and takes a new actor.
        held = EMPTY if copy is None else decode_outline(copy)
        sent = write.context
        if hint is None and copy is not None and (sent or sent is None):
            written = self._overwritten(key, copy, held, write)
            if written is not None:
                return written
        if copy is not None and len(copy) >= LARGE_VALUE_BYTES:
            held = decode_record(copy)  # Its value may be needed.
        if hint is not None:
            held = held.merge(decode_record(hint))
        seen = decode_context(sent) if isinstance(sent, bytes) else sent or held.context()
        if seen.vector.number > held.vector.number:
            raise InvalidRequest("this context is of a strong bucket: pass one of this key")
        if held.has_write(write.write_id):
            record = held
            sibling = held.sibling_of(write.write_id)
        else:
            if write.if_unchanged and held.left_by(seen):
                raise ConditionFailed("the key has been written since it was read")
            if write.data_type:
                write = self._applied(partition, held, write)
            elif write.fields:
                write = _joined(held, seen, write)
            context = seen.merge(held.context()) if write.is_last_alone else seen
            self._refuse_sibling(held, context, write)
            _refuse_too_late(held, write)
            record, sibling = self._updated(key, held, context, write)
            if write.value is not None and len(record.siblings) >= SIBLINGS_WARNING:
                self.sibling_warnings.note(key, record.writes())
        if self.is_alone:
            record = self._trimmed(record)
        encoded = encode_record(record)
        if has_fields(encoded):
            self._before_fields()
        base = digest_of(key, copy) if copy is not None and hint is None else 0
        amount = amount_of(record) if write.data_type else 0
        return Written(record, encoded, _seen(seen, sibling), base, amount)

    def note_loss(self, partition: int) -> None:
        """Note that a copy or hint went that may have held changes of this process."""
        self._losses[partition] = self._losses.get(partition, 0) + 1

    def _updated(
        self, key: bytes, held: Record, context: Context, write: Write
    ) -> tuple[Record, Sibling]:
        """``held`` after ``write``, whose ``siblings`` come with it, and the new sibling."""
        # Superseded writes are remembered by their age, so this one must be younger than all that
        # it supersedes, also than those of a node whose clock was ahead. A value that only gets
        # another end stays as old as it is: what others put meanwhile is younger.
        before = max(context.timestamp, held.timestamp())
        first, record = None, held
        for each in (write, *write.siblings):
            timestamp = later(0, before) if write.data_type == END else self._clock.after(before)
            sibling = Sibling(
                self.minter.mint(key, record.vector),
                each.value,
                timestamp,
                each.write_id,
                each.retried,
                each.expires_ms,
            )
            if each.fields:
                sibling = with_fields(sibling, each.fields)
            record = record.update(context, sibling)
            first, before = first or sibling, timestamp
        assert first is not None, "there is one write"
        return record, first

    def _overwritten(self, key: bytes, copy: bytes, held: Record, write: Write) -> Written | None:
        """As `after`, for a client that has read the one value of ``copy``: the usual case.

        None for any other write. It costs half as much: what the client has seen is compared as
        bytes, and nothing is left to be merged or refused.
        """
        if len(held.siblings) != 1 or held.siblings[0].retried or write.retried:
            return None
        if write.fields or write.data_type or write.siblings:
            return None
        is_large = len(copy) >= LARGE_VALUE_BYTES  # To search it would take milliseconds.
        if held.has_write(write.write_id) if is_large else write.write_id in copy:
            return None  # It may be here already.
        seen = held.context()
        if write.context is not None and write.context != encode_context(seen):
            return None
        dot = self.minter.mint(key, held.vector)
        timestamp, write_id = self._clock.after(seen.timestamp), write.write_id
        sibling = Sibling(dot, write.value, timestamp, write_id, False, write.expires_ms)
        record = held.overwritten(sibling, seen.seen)
        if self.is_alone:
            record = self._trimmed(record)
        attempts = with_one_more(seen.seen, attempt_of(timestamp, write_id))
        context = Context(record.vector, timestamp, attempts)
        return Written(record, encode_record(record), context, digest_of(key, copy))

    def _applied(self, partition: int, held: Record, write: Write) -> Write:
        """``write`` with the value that its change makes of what is ``held``.

        This node counts as one actor as long as it keeps what it has written: after a loss it is
        another one, so that no change of its own is taken for a later one.
        """
        timestamp = self._clock.now()
        if timestamp < self._changed_at:
            # The clock was set back. What an actor changes rises, so this is another actor.
            self.minter.draw_boot()
        self._changed_at = timestamp
        return with_change_applied(
            write,
            held,
            actor=self.minter.boot ^ self._losses.get(partition, 0),
            timestamp=timestamp,
            now_ms=self._wall_ms(),
            is_alone=self.is_alone and not self._may_hold_hints(),
        )

    def _trimmed(self, record: Record) -> Record:
        """``record`` of a node that is alone, without vector entries if it has many for nothing."""
        return trimmed(record) if is_overgrown(record) and not self._may_hold_hints() else record

    def _refuse_sibling(self, held: Record, context: Context, write: Write) -> None:
        """Refuse one sibling too many, or one beside a counter, a set or a map.

        Before a dot is issued: after an unused dot the copy would need a new actor.
        """
        if write.value is None or not held.siblings:
            return
        refuse_beside_data_type(held, context)
        room_bytes = SIBLINGS_BYTES_MAX - len(write.value)
        if len(held.siblings) < SIBLINGS_MAX and _size_bytes(held.siblings) <= room_bytes:
            return
        left = held.left_by(context)
        count = 1 + len({sibling.write_id for sibling in left})
        if count > SIBLINGS_MAX:
            why = f", at most {SIBLINGS_MAX} are allowed"
        elif left and _size_bytes(left) > room_bytes:
            why = f" of more than {SIBLINGS_BYTES_MAX:,} bytes"
        else:
            return
        self.sibling_warnings.refused += 1
        raise TooManySiblings(
            f"this put would leave {count} siblings{why}:"
            " get the key, merge its values, and put the result with the context",
            count=count,
            limit=SIBLINGS_MAX,
        )


def with_change_applied(
    write: Write, held: Record, *, actor: int, timestamp: int, now_ms: int, is_alone: bool = False
) -> Write:
    """Return ``write`` with the value that results from applying its change to ``held``.

    `dynamo_py.replica.data_types.changed` describes the other arguments and the errors.
    """
    assert write.value is not None, "a change is no delete"
    if write.data_type == END:
        sibling = kept(held, now_ms)
        fields = dict(sibling.fields) if isinstance(sibling, SiblingWithFields) else {}
        return msgspec.structs.replace(
            write, value=sibling.value, fields=fields, is_last_alone=True
        )
    value, expires_ms = changed(
        held,
        write.value,
        write.data_type,
        actor=actor,
        timestamp=timestamp,
        now_ms=now_ms,
        expires_ms=write.expires_ms,
        is_alone=is_alone,
    )
    fields = {**write.fields, TYPE_FIELD: write.data_type.encode()}
    return msgspec.structs.replace(
        write, value=value, expires_ms=expires_ms, fields=fields, is_last_alone=True
    )


def _first_written(write: Write, dot: Dot, timestamp: int) -> Written:
    """The result of a plain ``write`` to a key of which nothing is held."""
    write_id = write.write_id
    sibling = Sibling(dot, write.value, timestamp, write_id, write.retried, write.expires_ms)
    vector = VersionVector((dot,))
    record = Record(vector, (sibling,))
    context = Context(vector, timestamp, (attempt_of(timestamp, write_id),))
    return Written(record, encode_record(record), context, 0)


def _joined(held: Record, seen: Context, write: Write) -> Write:
    """``write`` itself, or with what it would leave beside it, if that merges by itself."""
    data_type = write.fields.get(TYPE_FIELD, b"").decode(errors="replace")
    if not data_type or write.value is None:
        return write
    value = joined(held, seen, data_type, write.value)
    if value is None:
        return write
    return msgspec.structs.replace(write, value=value, is_last_alone=True)


def _size_bytes(siblings: Iterable[Sibling]) -> int:
    return sum(len(sibling.value or b"") for sibling in siblings)


def _refuse_too_late(held: Record, write: Write) -> None:
    """Refuse a write that may have happened, been superseded and been collected since."""
    if write.is_in_lane and not held.may_lack_lanes():
        return
    if write.begun_ms and held.may_lack_since(timestamp_at(write.begun_ms)):
        raise cannot_retry()


def cannot_retry() -> DeadlineExceeded:
    """Return the error for a retry whose first attempt may have been applied and forgotten."""
    return DeadlineExceeded(
        "cannot retry safely: the key has changed too often to tell whether the first attempt"
        " succeeded; read the key before you write again"
    )


def _seen(context: Context, sibling: Sibling | None) -> Context:
    """The context that a client gets for its write: what it had seen, and the write itself.

    It does not cover the whole record: a sibling that the client never saw must survive its next
    put. A write that was superseded meanwhile adds nothing.
    """
    return context if sibling is None else context.with_write(sibling)
