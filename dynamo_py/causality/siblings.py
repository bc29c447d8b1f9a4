"""The record of one key: the writes that it has seen, and the values that are still current.

This module is pure. Functions that need the current time take it as an argument.

A *dot* uniquely identifies one write. A record consists of the set of dots that it has *seen* (a
version vector), and of its *siblings*. A sibling is a seen dot together with its value or
tombstone. A dot that was seen but has no sibling has been superseded. A merge keeps a sibling if
both records have it, or if one record has it and the other has not seen its dot. This is the join
of a semilattice, so the order and the number of merges do not matter, and no concurrent value is
ever dropped.

A client that gets no reply retries its put with the same *write id*, possibly through a different
coordinator. One write can therefore have two dots, called *attempts*. Siblings with the same write
id count as one value. Superseding one attempt supersedes all of them, including an attempt that
arrives later from a node that was cut off. This requires the following bookkeeping:

- A record keeps its `ATTEMPTS_MAX` newest superseded attempts in ``superseded``.
- A context keeps the newest attempts that its client has seen in ``seen``.
- If two attempts of a write are known to be superseded, the write is *retired*: its id stays in
  ``retired``.
- An attempt that is evicted from ``superseded`` moves to ``retired`` if it is the last known write
  of its lane (see `dynamo_py.causality.write_ids`). Earlier writes of a lane never have a second
  attempt.

Both bounded lists of attempts depend only on the history of the key. As long as nothing has been
evicted from them, merging is commutative, associative and idempotent. After an eviction, the order
of merges can affect which attempts are recognized as the same write. The result is still an upper
bound of both inputs, so replicas that keep merging converge on the same record.

The expiry time is the only part of a sibling that can change. A changed sibling keeps its dot, and
gets an `ExpiryStamp` in a reserved named field. In a merge, each remaining sibling takes the expiry
time from the latest change to the same write. An *edit* (an update, or a change of a CRDT) replaces
a sibling. It therefore also takes the time from other versions, even superseded ones, unless it had
already expired next to the changed version. Plain values must share an `ExpiryOrigin`. These
rules for edits are not associative, but stamps only increase, so replicas still converge.

Invariants:

- The version vector contains the dot of every sibling.
- No sibling has a write id that is retired or listed as superseded.
- Siblings, retired ids and attempts are sorted, so equal records encode to equal bytes.

Sources: Bieniusa et al. 2012 (the optimized observed-remove set); Almeida et al. 2014 (the dotted
version vector set).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec

from dynamo_py.causality.attempts import (
    ATTEMPTS_MAX,
    LANES_MAX,
    TIMESTAMP_BYTES,
    Attempt,
    attempt_of,
    has_attempt_of,
    has_lane,
    is_continued,
    is_memory,
    last_of_lanes,
    repeated_in,
    timestamp_of,
    with_attempt,
    with_newest_lanes,
    without_earlier_of_lane,
    write_ids_of,
    youngest,
)
from dynamo_py.causality.hlc import AHEAD_MS_MAX, TIMESTAMP_MAX, milliseconds
from dynamo_py.causality.version_vector import Dot, VersionVector
from dynamo_py.causality.write_ids import original_timestamp_of
from dynamo_py.errors import UNREADABLE

NEVER_EXPIRES = 0
TYPE_FIELD = "type"
"""Name of the sibling field that stores the value's data type."""
EXPIRY_FIELD = ":expiry"
"""Name of the sibling field that stores the `ExpiryStamp`. Nodes ignore it in a client's write,
unless the write restores a backup."""
TIMES_FIELD = ":times"
"""Name of the sibling field that stores the times of `dynamo_py.causality.field_times`."""
RESETS_FIELD = ":resets"
"""Name of the sibling field that stores the resets of `dynamo_py.causality.resets`."""
ORIGIN_FIELD = ":origin"
"""Name of the sibling field that stores the `ExpiryOrigin`."""
NODE_FIELDS = (EXPIRY_FIELD, RESETS_FIELD, ORIGIN_FIELD)
"""The fields that nodes maintain, and that are not part of a value."""
DORMANT = b"\0"
"""Suffix of a *dormant* stamp, which only backups and restores read. In a merge, it counts as no
stamp, also on nodes of release 0.4. See `with_dormant_stamp`."""
IF_NOT_EXPIRED = TIMESTAMP_MAX
"""The ``expiry_seen`` of a put that sets a new TTL, and is derived from the value that it replaces.
No stamp is later, so no `expire` overrides the TTL. The put fails if that value has expired."""


class ExpiryStamp(NamedTuple):
    """The time at which a sibling's expiry time was set. A later stamp is greater."""

    timestamp: int
    is_change: bool
    """True if `expire` set the expiry time, and False if a write did. Only changes spread to other
    siblings."""

    def encode(self) -> bytes:
        """Return the content of `EXPIRY_FIELD`: a big-endian timestamp and a flag byte."""
        return self.timestamp.to_bytes(TIMESTAMP_BYTES, "big") + bytes((self.is_change,))


NO_STAMP = ExpiryStamp(0, is_change=False)


class ExpiryOrigin(NamedTuple):
    """Describes how an edit has derived its expiry time, for an `expire` that it has not seen."""

    write_id: bytes
    """The last write that has set the expiry time regardless of the old one. Empty for a CRDT."""
    ttl_set_at: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The timestamp of the last edit that has set a TTL because of the old expiry time, or 0."""
    expires_ms: Annotated[int, msgspec.Meta(ge=0)] = NEVER_EXPIRES
    """The expiry time that this edit has set."""
    merged_ids: tuple[bytes, ...] = ()
    """If the write ``write_id`` has merged values of several origins, their ``write_id``. An
    origin that is itself a merge contributes its ``merged_ids`` instead, if there is room."""
    is_partial: bool = False
    """Whether any merge has lacked that room, so that earlier origins are unknown."""

    @property
    def write_ids(self) -> set[bytes]:
        """The origins whose `expire` concerns this edit."""
        return {self.write_id, *self.merged_ids}

    def encode(self) -> bytes:
        """Return the content of `ORIGIN_FIELD`."""
        return msgspec.msgpack.encode(self)


_origins = msgspec.msgpack.Decoder(ExpiryOrigin)


def stamp_in(fields: Mapping[str, bytes]) -> ExpiryStamp:
    """Return the stamp in a value's named fields, or `NO_STAMP` if there is no valid stamp."""
    return _decode_stamp(fields.get(EXPIRY_FIELD, b""))


def _decode_stamp(stamp: bytes) -> ExpiryStamp:
    if len(stamp) != TIMESTAMP_BYTES + 1:
        return NO_STAMP
    return ExpiryStamp(timestamp_of(stamp), is_change=bool(stamp[-1]))


def last_expire(stamps: Iterable[ExpiryStamp]) -> int:
    """Return the timestamp of the latest `expire` among ``stamps``, or 0 if there is none."""
    return max((each.timestamp for each in stamps if each.is_change), default=0)


def is_expire_after(timestamp: int, written: int, other_expire: int) -> bool:
    """Return whether an `expire` at ``timestamp`` is later than a write and another `expire`."""
    # Stamps and writes take their counters from different clocks, so compare only milliseconds.
    return milliseconds(timestamp) > milliseconds(written) and timestamp > other_expire


class Sibling(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One value of a key, or a tombstone if ``value`` is None, with the metadata of its write.

    ``timestamp`` is the coordinator's hybrid timestamp, and ``write_id`` is the id that the client
    gave the write. ``retried`` is true if the sibling was stored by a retry. ``expires_ms`` is the
    time, in milliseconds since 1970, from which the value counts as a tombstone; 0 means never.
    """

    dot: Dot
    value: bytes | None
    timestamp: Annotated[int, msgspec.Meta(ge=0)]
    write_id: bytes
    retried: bool = False
    expires_ms: Annotated[int, msgspec.Meta(ge=0)] = NEVER_EXPIRES

    @property
    def attempt(self) -> bytes:
        """The identifier of the write attempt that stored this sibling."""
        return attempt_of(self.timestamp, self.write_id)

    @property
    def original_timestamp(self) -> int:
        """The time of the original write. It differs from ``timestamp`` only for a restored
        value."""
        return original_timestamp_of(self.write_id) or self.timestamp

    @property
    def expiry_stamp(self) -> ExpiryStamp:
        """The stamp of ``expires_ms``. Most siblings have `NO_STAMP`."""
        return NO_STAMP

    @property
    def original_stamp(self) -> ExpiryStamp:
        """The stamp that backups save and restores compare, which may be a dormant stamp."""
        return NO_STAMP

    @property
    def expiry_origin(self) -> ExpiryOrigin:
        """The origin of ``expires_ms``. A write that is not an edit is its own origin."""
        return ExpiryOrigin(self.write_id)

    @property
    def is_edit(self) -> bool:
        """Whether this plain value has derived its expiry time from the values that it replaces."""
        origin = self.expiry_origin
        return origin.write_id != self.write_id or bool(origin.merged_ids)

    def expiry_after(self, stamp: ExpiryStamp, expires_ms: int) -> int:
        """Return the expiry time if an `expire` to ``expires_ms`` takes effect as of ``stamp``.

        A later edit would have restarted any TTL with the bucket's TTL. In a counter, it would only
        have given a TTL to a permanent value.
        """
        origin, is_counter = self.expiry_origin, self.value_fields.get(TYPE_FIELD) == b"counter"
        would_set_ttl = expires_ms == NEVER_EXPIRES if is_counter else expires_ms != NEVER_EXPIRES
        is_edit_later = stamp.timestamp < origin.ttl_set_at
        return origin.expires_ms if is_edit_later and would_set_ttl else expires_ms

    @property
    def value_fields(self) -> dict[str, bytes]:
        """The named fields that belong to the value, which excludes the `NODE_FIELDS`."""
        return {}

    def is_value_at(self, now_ms: int) -> bool:
        """Return whether this sibling is neither a tombstone nor expired at ``now_ms``."""
        if self.value is None:
            return False
        return self.expires_ms == NEVER_EXPIRES or now_ms < self.expires_ms


class SiblingWithFields(Sibling, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A sibling that has at least one named field, such as a content type.

    ``fields`` holds (name, value) pairs, sorted by name. A node or client that does not recognize a
    name must keep the field and pass it on.
    """

    fields: tuple[tuple[str, bytes], ...] = ()

    @property
    def expiry_stamp(self) -> ExpiryStamp:
        """See `Sibling.expiry_stamp`."""
        return stamp_in(dict(self.fields))

    @property
    def original_stamp(self) -> ExpiryStamp:
        """See `Sibling.original_stamp`."""
        return _decode_stamp(dict(self.fields).get(EXPIRY_FIELD, b"")[: TIMESTAMP_BYTES + 1])

    @property
    def expiry_origin(self) -> ExpiryOrigin:
        """See `Sibling.expiry_origin`."""
        if content := dict(self.fields).get(ORIGIN_FIELD):
            with suppress(*UNREADABLE):  # An older node stores any field that a client sends.
                return _origins.decode(content)
        return ExpiryOrigin(self.write_id)

    @property
    def value_fields(self) -> dict[str, bytes]:
        """See `Sibling.value_fields`."""
        return {name: content for name, content in self.fields if name not in NODE_FIELDS}


class Context(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The writes to a key that a client has seen. Clients treat a context as opaque bytes.

    ``timestamp`` is the highest hybrid timestamp of these writes. The client's next write gets a
    higher timestamp, so timestamps increase along a causal chain. ``seen`` lists the newest write
    attempts. A client that has seen one attempt of a retried write has seen that write.
    """

    vector: VersionVector = VersionVector()
    timestamp: Annotated[int, msgspec.Meta(ge=0)] = 0
    seen: tuple[Attempt, ...] = ()

    def merge(self, other: Context) -> Context:
        """Return a context that covers all writes covered by either context."""
        return Context(
            self.vector.merge(other.vector),
            max(self.timestamp, other.timestamp),
            youngest({*self.seen, *other.seen}),
        )

    def with_write(self, sibling: Sibling) -> Context:
        """Return this context extended by the write of ``sibling``, but by no other sibling."""
        attempt = sibling.attempt
        return Context(
            self.vector.with_dot(sibling.dot),
            max(self.timestamp, sibling.timestamp),
            self.seen if attempt in self.seen else with_attempt(self.seen, attempt),
        )

    def before(self, write_id: bytes) -> Context:
        """Return the context that the write ``write_id`` should use to supersede other writes.

        Normally that is this context. If this context has already seen the write itself, it was
        read between two attempts of the write, and the empty context is returned instead. With this
        context, the retry would supersede the earlier attempt. That would supersede the whole
        write, including the retry itself.
        """
        return NOTHING_SEEN if has_attempt_of(self.seen, write_id) else self

    def is_canonical(self) -> bool:
        """Return whether this context is in canonical form. Only untrusted input can fail this.

        It also checks that no attempt is newer than ``timestamp``. A forged attempt from the future
        would stay in the record forever and evict all real attempts.
        """
        is_in_time = not self.seen or timestamp_of(self.seen[-1]) <= self.timestamp
        return self.vector.is_canonical() and is_memory(self.seen) and is_in_time


NOTHING_SEEN = Context()


def unmatchable_context(write_id: bytes) -> Context:
    """Return a context that refers to ``write_id`` and matches no state of a strong key."""
    return Context(seen=(attempt_of(0, write_id),))


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The state of one key, either on one replica or merged from several replicas."""

    vector: VersionVector = VersionVector()
    siblings: tuple[Sibling, ...] = ()
    retired: tuple[bytes, ...] = ()
    superseded: tuple[Attempt, ...] = ()

    def update(self, context: Context, write: Sibling) -> Record:
        """Return the record after applying ``write`` from a client that has seen ``context``.

        The write supersedes the siblings that the context covers, and all other siblings remain.
        ``write.dot`` must be newly issued for this record (see `dynamo_py.causality.minter`). Call
        `has_write` first, so that a retried write is not stored twice.
        """
        assert not self.vector.covers(write.dot), "a dot is issued once"
        if context.vector == self.vector and self._is_simple_overwrite(self.siblings, context.seen):
            # The usual case: a client overwrites the single value that it has read.
            return self.overwritten(write, context.seen)
        # A retry must not supersede its own earlier attempt.
        context = context.before(write.write_id)
        vector = self.vector.merge(context.vector).with_dot(write.dot)
        covered_ids = self._covered_ids(context)
        gone = [s for s in self.siblings if s.write_id in covered_ids]
        kept = [s for s in self.siblings if s.write_id not in covered_ids]
        siblings = tuple(sorted((*kept, write), key=_by_dot))
        # The write supersedes nothing, so the lists of attempts stay as they are.
        if not (gone or context.seen or self.retired):
            return Record(vector, siblings, self.retired, self.superseded)
        attempts = {*self.superseded, *context.seen}
        return _build_record(vector, siblings, attempts, gone, old=self.retired)

    def overwritten(self, write: Sibling, memory: tuple[bytes, ...]) -> Record:
        """Return the record after ``write`` has replaced its only sibling. A fast path of `update`.

        The replaced sibling must not come from a retry. ``memory`` must be ``superseded`` with that
        sibling's attempt added.
        """
        vector = self.vector.with_dot(write.dot)
        retired, before = self.retired, self.superseded
        # ``superseded`` has a limited length. If it is full, the new attempt evicts another one,
        # which is normally the oldest.
        oldest = before[0] if len(before) == ATTEMPTS_MAX else b""
        if oldest == memory[0]:  # A different attempt was evicted, so take the general path.
            return _build_record(vector, (write,), set(before), list(self.siblings), old=retired)
        # ``retired`` keeps the last write of each lane (a client's sequence of writes). So drop the
        # write that this one follows, and add the evicted attempt if it is the last of its lane.
        if retired:
            retired = without_earlier_of_lane(retired, write.write_id)
        if has_lane(oldest) and not is_continued(oldest, memory, write.write_id):
            retired = retired if oldest in retired else tuple(sorted((*retired, oldest)))
        if len(retired) > LANES_MAX:
            retired = with_newest_lanes(retired, LANES_MAX)
        return Record(vector, (write,), retired, memory)

    def with_superseded(self, attempts: Iterable[bytes], retried_ids: Iterable[bytes]) -> Record:
        """Return this record with the ``attempts`` of writes that were replaced before storage.

        ``retried_ids`` lists the writes among them that were retries.
        """
        old = (*self.retired, *retried_ids)
        return _build_record(self.vector, self.siblings, {*self.superseded, *attempts}, [], old=old)

    def siblings_surviving(self, context: Context) -> list[Sibling]:
        """Return the siblings that would survive an `update` with ``context``."""
        covered_ids = self._covered_ids(context)
        return [sibling for sibling in self.siblings if sibling.write_id not in covered_ids]

    def _covered_ids(self, context: Context) -> set[bytes]:
        """Return the ids of the writes of which ``context`` covers at least one attempt."""
        covered = {s.write_id for s in self.siblings if context.vector.covers(s.dot)}
        # The client may have seen a remaining sibling's write as another attempt, with another dot.
        if len(covered) < len(self.siblings):
            covered |= write_ids_of(context.seen)
        return covered

    def merge(self, other: Record) -> Record:
        """Merge two records. The result includes every write that either record has seen.

        Merging is commutative and idempotent. It is also associative as long as no attempt has been
        evicted from ``superseded``. In a strong bucket, the record with the higher version number
        wins, because it was derived from the other record.
        """
        if self is other or self == other:
            return self
        if self.vector.number != other.vector.number:
            return self if self.vector.number > other.vector.number else other
        merged = self._merge_writes(other)
        siblings = with_expiry_changes(merged.siblings, (*self.siblings, *other.siblings))
        if siblings is merged.siblings:
            return merged
        return Record(merged.vector, siblings, merged.retired, merged.superseded)

    def _merge_writes(self, other: Record) -> Record:
        """Merge two records, without regard to changed expiry times.

        ``kept`` are the siblings that survive, and ``gone`` are those that are superseded.
        """
        kept, gone = self._split_by(other)
        theirs_kept, theirs_gone = other._split_by(self)
        vector = self.vector.merge(other.vector)
        retired = (*self.retired, *other.retired)
        # The usual case: the other record has overwritten the only value, and already has the
        # result. That holds only if no attempt of a lane has to move into ``retired``.
        if (
            not (retired or kept or theirs_gone)
            and self._is_simple_overwrite(gone, other.superseded)
            and not any(map(has_lane, {*self.superseded, gone[0].attempt} - {*other.superseded}))
        ):
            return Record(vector, other.siblings, (), other.superseded)
        mine = {s.dot for s in self.siblings}
        kept += [s for s in theirs_kept if s.dot not in mine]
        gone += theirs_gone
        attempts = {*self.superseded, *other.superseded}
        if kept and (gone or attempts or retired):
            # Superseding one attempt of a write supersedes its other attempts too. ``retired`` is
            # listed twice, because it has both whole attempts and plain write ids.
            gone_ids = {*write_ids_of((*attempts, *retired)), *retired, *(s.write_id for s in gone)}
            gone += [s for s in kept if s.write_id in gone_ids]
            kept = [s for s in kept if s.write_id not in gone_ids]
        siblings = tuple(sorted(kept, key=_by_dot))
        # Older releases never drop a lane. To converge with their records, keep all `retired`
        # entries of an input that has already seen every write.
        final = [each for side in (self, other) if side.vector == vector for each in side.retired]
        return _build_record(vector, siblings, attempts, gone, old=retired, final=final)

    def _is_simple_overwrite(self, gone: Sequence[Sibling], memory: tuple[bytes, ...]) -> bool:
        """Return whether ``gone`` is one sibling, and ``memory`` only adds its attempt.

        ``memory`` is compared with ``superseded``. This is a quick test for the usual case, in
        which a client that has seen the whole record overwrites one value that no retry has stored.
        There is then no need to search for other attempts.
        """
        return (
            len(gone) == 1
            and not gone[0].retried
            and with_attempt(self.superseded, gone[0].attempt) == memory
        )

    def descends(self, other: Record) -> bool:
        """Return whether this record already includes ``other``, so a merge would change
        nothing."""
        return self is other or self == other or self.merge(other) == self

    def timestamp(self) -> int:
        """Return the highest timestamp of any sibling or superseded attempt, or 0 if none
        exists."""
        highest = timestamp_of(self.superseded[-1]) if self.superseded else 0
        for sibling in self.siblings:
            highest = max(highest, sibling.timestamp)
        return highest

    def expiry_timestamp(self) -> int:
        """Return the highest timestamp of any sibling's expiry stamp, or 0 if none has a stamp."""
        return max((each.expiry_stamp.timestamp for each in self.siblings), default=0)

    def has_write(self, write_id: bytes) -> bool:
        """Return whether this record knows any attempt of the write, even a superseded one."""
        return (
            write_id in self.retired
            or any(s.write_id == write_id for s in self.siblings)
            or has_attempt_of((*self.superseded, *self.retired), write_id)
        )

    def write_ids(self) -> set[bytes]:
        """Return the ids for which `has_write` is true, to test many ids at once."""
        ids = write_ids_of((*self.superseded, *self.retired))
        return ids.union(self.retired, [s.write_id for s in self.siblings])

    def may_have_evicted_since(self, timestamp: int) -> bool:
        """Return whether attempts made since ``timestamp`` may have been evicted from the
        record."""
        is_full = len(self.superseded) == ATTEMPTS_MAX
        return is_full and timestamp_of(self.superseded[0]) > timestamp

    def may_have_evicted_lanes(self) -> bool:
        """Return whether the last write of some client's lane may have been evicted."""
        return len(self.retired) >= LANES_MAX

    def sibling_of(self, write_id: bytes) -> Sibling | None:
        """Return the first sibling that the write ``write_id`` stored, or None."""
        return next((s for s in self.siblings if s.write_id == write_id), None)

    def context(self) -> Context:
        """Return a context that covers every write that this record has seen."""
        if len(self.siblings) == 1:
            only = self.siblings[0]
            attempt = attempt_of(only.timestamp, only.write_id)
            seen = with_attempt(self.superseded, attempt)
            if seen[-1] is attempt:  # It is the newest, so no timestamp has to be decoded.
                return Context(self.vector, only.timestamp, seen)
        else:
            seen = youngest({*self.superseded, *(s.attempt for s in self.siblings)})
        return Context(self.vector, timestamp_of(seen[-1]) if seen else 0, seen)

    def values(self, now_ms: int) -> tuple[Sibling, ...]:
        """Return the siblings that are neither deleted nor expired at ``now_ms``, oldest first.

        A write that was stored more than once because of a retry appears only once. Values that are
        merged by field expire together.
        """
        if len(self.siblings) == 1:
            return self.siblings if self.siblings[0].is_value_at(now_ms) else ()
        firsts: dict[bytes, Sibling] = {}
        for sibling in _with_shared_expiry(_without_late_attempts(self.siblings)):
            if sibling.is_value_at(now_ms):
                firsts.setdefault(sibling.write_id, sibling)
        return tuple(firsts.values())

    def has_expired_value(self, now_ms: int) -> bool:
        """Return whether any sibling is a value that has expired at ``now_ms``."""
        return any(s.value is not None and not s.is_value_at(now_ms) for s in self.siblings)

    def winner(self, now_ms: int) -> Sibling | None:
        """Return the newest write, or None if that is a delete or has expired at ``now_ms``.

        The age of a retried write is the age of its first attempt. To learn what readers see, call
        `dynamo_py.causality.visibility.visible_values` instead.
        """
        if not self.siblings:
            return None
        newest_id = self.first_attempts()[-1].write_id
        return next((s for s in self.values(now_ms) if s.write_id == newest_id), None)

    def first_attempts(self) -> list[Sibling]:
        """Return the first attempt of each write, including deletes, oldest first."""
        firsts: dict[bytes, Sibling] = {}
        for sibling in sorted(self.siblings, key=_by_age):
            firsts.setdefault(sibling.write_id, sibling)
        return list(firsts.values())

    def writes(self) -> int:
        """Return the number of distinct writes among the siblings, including tombstones."""
        siblings = self.siblings
        return len(siblings) if len(siblings) < 2 else len({s.write_id for s in siblings})

    def _split_by(self, other: Record) -> tuple[list[Sibling], list[Sibling]]:
        """Split the siblings into (kept, superseded) for a merge with ``other``."""
        theirs = {s.dot for s in other.siblings}
        kept: list[Sibling] = []
        gone: list[Sibling] = []
        for sibling in self.siblings:
            superseded = sibling.dot not in theirs and other.vector.covers(sibling.dot)
            (gone if superseded else kept).append(sibling)
        return kept, gone

    def _check(self) -> None:
        self.vector._check()
        dots = [s.dot for s in self.siblings]
        assert dots == sorted(set(dots)), "siblings are sorted by dot, each once"
        assert all(self.vector.covers(dot) for dot in dots), "a sibling that was never seen"
        assert self.retired == _sorted_ids(self.retired), "retired ids are sorted, each once"
        assert not any(s.write_id in self.retired for s in self.siblings), "retired and alive"
        assert is_memory(self.superseded), "attempts are sorted, each once, and bounded"
        gone_ids = write_ids_of((*self.superseded, *self.retired))
        assert not any(s.write_id in gone_ids for s in self.siblings), "superseded and alive"
        repeated = repeated_in(set(self.superseded))
        assert set(repeated) <= set(self.retired), "superseded twice and not retired"


EMPTY = Record()


def with_fields(sibling: Sibling, fields: Mapping[str, bytes]) -> Sibling:
    """Return a copy of ``sibling`` whose named fields are replaced by ``fields``."""
    known = msgspec.structs.astuple(sibling)[: len(Sibling.__struct_fields__)]
    if not fields:
        return Sibling(*known)
    return SiblingWithFields(*known, tuple(sorted(fields.items())))  # type: ignore[call-arg]


def with_field(sibling: Sibling, name: str, content: bytes) -> Sibling:
    """Return a copy of ``sibling`` with one field replaced. Empty ``content`` removes the field."""
    fields = dict(sibling.fields) if type(sibling) is SiblingWithFields else {}
    fields[name] = content
    if not content:
        del fields[name]
    return with_fields(sibling, fields)


def with_expiry(sibling: Sibling, expires_ms: int, stamp: ExpiryStamp) -> Sibling:
    """Return a copy of ``sibling`` with another expiry time and its stamp."""
    changed = msgspec.structs.replace(sibling, expires_ms=expires_ms)
    return with_field(changed, EXPIRY_FIELD, stamp.encode())


def with_dormant_stamp(sibling: Sibling) -> Sibling:
    """Return a copy of ``sibling`` that takes no expiry time from other versions in a merge."""
    return with_field(sibling, EXPIRY_FIELD, sibling.expiry_stamp.encode() + DORMANT)


def without_stamp(sibling: Sibling) -> Sibling:
    """Return ``sibling`` without its expiry stamp."""
    return with_field(sibling, EXPIRY_FIELD, b"")


def _without_late_attempts(siblings: Iterable[Sibling]) -> list[Sibling]:
    """Sort ``siblings`` by age, and omit the attempts that were stored after a retry of the write.

    Such an attempt may have been delayed until after the client's call, and would start the TTL
    again. The versions of a CRDT all remain, because they have their own expiry rules.
    """
    retried_ids: set[bytes] = set()
    by_age = []
    for sibling in sorted(siblings, key=_by_age):
        if sibling.write_id not in retried_ids:
            by_age.append(sibling)
            if sibling.retried and TYPE_FIELD not in sibling.value_fields:
                retried_ids.add(sibling.write_id)
    return by_age


def _with_shared_expiry(by_age: list[Sibling]) -> list[Sibling]:
    """If the values are merged by field, let those whose lifetimes overlap expire together.

    Otherwise, the edits of the first sibling to expire would vanish from an object that lives on.
    """
    names = {name for s in by_age if type(s) is SiblingWithFields for name, _ in s.fields}
    # Field times show that the values are merged by field. CRDTs have their own expiry rules.
    if TIMES_FIELD not in names or TYPE_FIELD in names:
        return by_age
    groups: list[list[Sibling]] = []
    for sibling in by_age:
        if sibling.value is None:
            continue
        written_ms = milliseconds(sibling.timestamp)
        # A sibling joins the latest group if a value in that group was alive at its write.
        if groups and any(each.is_value_at(written_ms) for each in groups[-1]):
            groups[-1].append(sibling)
        else:
            groups.append([sibling])
    shared = []
    for group in groups:
        ends_ms = [each.expires_ms for each in group]
        last_ms = NEVER_EXPIRES if NEVER_EXPIRES in ends_ms else max(ends_ms)
        shared += [msgspec.structs.replace(each, expires_ms=last_ms) for each in group]
    return shared


def with_expiry_changes(
    kept: tuple[Sibling, ...], versions: Iterable[Sibling]
) -> tuple[Sibling, ...]:
    """Return ``kept`` after each `expire` that has changed ``versions``, even superseded ones."""
    changes = [s for s in versions if type(s) is SiblingWithFields and s.expiry_stamp.is_change]
    return tuple(_with_latest_expiry(each, changes, kept) for each in kept) if changes else kept


def _with_latest_expiry(
    sibling: Sibling, changes: Sequence[Sibling], kept: Sequence[Sibling]
) -> Sibling:
    """Return ``sibling`` with the expiry time from the latest of ``changes`` that applies to it.

    ``kept`` holds all siblings that remain after the merge.
    """
    latest = sibling.expiry_stamp, sibling.expires_ms
    has_reached_all: dict[ExpiryStamp, bool] = {}  # One `expire` may have changed many siblings.
    for change in changes:
        stamp = change.expiry_stamp
        if change.write_id == sibling.write_id:
            latest = max(latest, (stamp, change.expires_ms))
        elif sibling.expiry_stamp < stamp and are_versions(sibling, change):
            expires_ms = sibling.expiry_after(stamp, change.expires_ms)
            # If that time had passed when this version was written, its edit would be lost.
            is_in_time = not NEVER_EXPIRES < expires_ms <= milliseconds(sibling.timestamp)
            is_shorter = NEVER_EXPIRES < expires_ms < (sibling.expires_ms or math.inf)
            if is_shorter and stamp not in has_reached_all:
                has_reached_all[stamp] = _has_reached_all_origins(sibling, stamp, changes)
            if is_shorter and not has_reached_all[stamp]:
                continue  # It would also end a merged value for which it was not meant.
            if is_in_time and not _had_expired_beside(sibling, change, kept):
                latest = max(latest, (stamp, expires_ms))
    stamp, expires_ms = latest
    if (stamp, expires_ms) == (sibling.expiry_stamp, sibling.expires_ms):
        return sibling
    return with_expiry(sibling, expires_ms, stamp)


def are_versions(sibling: Sibling, change: Sibling) -> bool:
    """Return whether the `expire` of ``change`` concerns the value that ``sibling`` has too."""
    data_type = sibling.value_fields.get(TYPE_FIELD)
    if not change.expiry_stamp.timestamp or change.value_fields.get(TYPE_FIELD) != data_type:
        return False
    if data_type:
        # Release 0.3 drops the stamp of a CRDT, or copies it next to a new expiry time. Its nodes
        # would never accept another expiry time for such a write, so replicas would not converge.
        return sibling.expiry_stamp > NO_STAMP
    return not change.expiry_origin.write_ids.isdisjoint(sibling.expiry_origin.write_ids)


def _has_reached_all_origins(edit: Sibling, stamp: ExpiryStamp, changes: Iterable[Sibling]) -> bool:
    """Return whether the `expire` with ``stamp`` has changed all values that ``edit`` merges."""
    origin = edit.expiry_origin
    origins = [each.expiry_origin for each in changes if each.expiry_stamp == stamp]
    reached = set().union(*(each.write_ids for each in origins))
    return origin.write_id in reached or reached.issuperset(origin.merged_ids)


def _had_expired_beside(sibling: Sibling, change: Sibling, kept: Sequence[Sibling]) -> bool:
    """Return whether ``sibling`` had expired when an `expire` changed another version in ``kept``.

    ``change`` is the sibling with the stamp of that `expire`. If the result is True, ``sibling``
    keeps its own expiry time, so that its expired contents do not come back. If ``kept`` has no
    such other version, ``sibling`` has replaced it and must take over its expiry time.
    """
    stamp = change.expiry_stamp
    changed_ms = milliseconds(stamp.timestamp)
    # Timestamps that a wrong clock has pushed far ahead cannot be compared with expiry times.
    is_comparable = milliseconds(sibling.timestamp) - AHEAD_MS_MAX < sibling.expires_ms
    if sibling.is_value_at(changed_ms) or not is_comparable:
        return False
    # Look for a remaining version that the change has reached: the changed write itself, one with
    # that stamp or a later one, or a CRDT that was alive at the time.
    return any(
        each.write_id == change.write_id
        or each.expiry_stamp >= stamp
        or (each.is_value_at(changed_ms) and TYPE_FIELD in each.value_fields)
        for each in kept
    )


def merge_all(records: Iterable[Record]) -> Record:
    """Merge all ``records``. Return the empty record if there are none."""
    merged = EMPTY
    for record in records:
        merged = merged.merge(record)
    return merged


def _build_record(
    vector: VersionVector,
    siblings: tuple[Sibling, ...],
    attempts: set[bytes],
    gone: list[Sibling],
    *,
    old: Sequence[bytes],
    final: Sequence[bytes] = (),
) -> Record:
    """Build a record of ``siblings`` that lists ``attempts`` and ``gone`` as superseded.

    ``old`` holds the previous entries of ``retired``. An attempt in ``old`` is kept if its lane has
    no later write, or if it is in ``final``. A write is retired if two of its attempts are
    superseded.
    """
    attempts.update(s.attempt for s in gone)
    memory = youngest(attempts)
    # ``retired`` holds plain write ids, and whole attempts for the last write of each lane.
    distinct = set(old)  # In a merge, most entries come from both records.
    lanes = list(filter(has_lane, distinct))
    ids = [*distinct.difference(lanes), *repeated_in(attempts)]
    # If a retry has stored a sibling, an earlier attempt may still exist on another node.
    ids += [s.write_id for s in gone if s.retried]
    # The last write of a lane is either in ``old``, or an attempt that has just been evicted from
    # ``memory``. It needs no entry if the record knows a later write of the same lane.
    lanes += filter(has_lane, attempts.difference(memory))
    if lanes:
        known = (*write_ids_of(memory), *(s.write_id for s in siblings))
        lanes = sorted(last_of_lanes(lanes, known))[-LANES_MAX:]
    retired = _sorted_ids((*ids, *lanes, *final)) if ids or lanes or final else ()
    return Record(vector, siblings, retired, memory)


def _by_dot(sibling: Sibling) -> Dot:
    return sibling.dot


def _by_age(sibling: Sibling) -> tuple[int, Dot]:
    return (sibling.timestamp, sibling.dot)


def _sorted_ids(ids: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple(sorted(set(ids)))
