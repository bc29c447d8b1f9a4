"""The record of one key: which writes were seen, and the siblings that nothing has superseded.

Pure: a time to compare with is passed in.

Theory. A record is a pair of sets: the dots *seen* (a version vector) and, among them, the
*siblings*, each a dot with its value or tombstone. A dot that was seen and has no sibling was
superseded. A merge keeps a sibling if both records have it, or if one has it and the other has not
seen its dot. That is the join of a semilattice, so order and number of merges do not matter, and no
concurrent value is ever dropped.

Repeated writes. A client that got no answer repeats its put under the same *write id*, perhaps
through another coordinator, so that one write can have two dots: two *attempts*. Siblings with one
write id are one value, and superseding one attempt supersedes them all, also one that surfaces
later from a node that was cut off. For that,

- a record remembers in ``superseded`` the `ATTEMPTS_MAX` youngest attempts that are gone from it;
- a context remembers in ``seen`` the youngest attempts that its client has seen;
- a write of which two attempts are known to be gone is *retired*: its id stays in ``retired``;
- an attempt that falls out of ``superseded`` moves to ``retired`` if it is the last known write of
  its lane (`dynamo_py.causality.write_ids`). Earlier writes of a lane have no second attempt.

Both memories follow from the history of the key alone. As long as nothing has fallen out of them, a
merge is commutative, associative and idempotent. After that the order of merges can decide which
attempts were recognised, but the result is still an upper bound of both sides: replicas that go on
merging end with the same record.

Invariants: every sibling's dot is in the vector; no sibling's write id is retired or remembered as
superseded; siblings, retired ids and attempts are sorted, so that equal records are equal bytes.

Sources: Bieniusa et al. 2012 (the optimised observed-remove set); Almeida et al. 2014 (the dotted
version vector set).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import msgspec

from dynamo_py.causality.attempts import (
    ATTEMPTS_MAX,
    LANES_MAX,
    Attempt,
    attempt_of,
    has_attempt_of,
    has_lane,
    is_continued,
    is_memory,
    last_of_lanes,
    repeated_in,
    timestamp_of,
    with_one_more,
    without_earlier_of_lane,
    write_ids_of,
    youngest,
)
from dynamo_py.causality.version_vector import Dot, VersionVector
from dynamo_py.causality.write_ids import original_timestamp_of

NEVER_EXPIRES = 0


class Sibling(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One value, or one tombstone (``value`` is None), and the write that stored it.

    ``timestamp`` is the coordinator's hybrid timestamp, ``write_id`` the client's name for the
    write. ``retried`` marks a repeated attempt. From ``expires_ms``, milliseconds since 1970, the
    value counts as a tombstone (0: never).
    """

    dot: Dot
    value: bytes | None
    timestamp: Annotated[int, msgspec.Meta(ge=0)]
    write_id: bytes
    retried: bool = False
    expires_ms: Annotated[int, msgspec.Meta(ge=0)] = NEVER_EXPIRES

    @property
    def attempt(self) -> bytes:
        """The name of the attempt that stored this sibling."""
        return attempt_of(self.timestamp, self.write_id)

    @property
    def original_timestamp(self) -> int:
        """When the value was first written. Only a restored value is older than ``timestamp``."""
        return original_timestamp_of(self.write_id) or self.timestamp

    def is_value_at(self, now_ms: int) -> bool:
        """Whether this is a value at ``now_ms``: neither a tombstone nor expired."""
        if self.value is None:
            return False
        return self.expires_ms == NEVER_EXPIRES or now_ms < self.expires_ms


class SiblingWithFields(Sibling, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A sibling with named fields, such as a content type. There is at least one.

    ``fields`` holds names and values, sorted by name. A node or client that does not know a name
    keeps the field and passes it on.
    """

    fields: tuple[tuple[str, bytes], ...] = ()


class Context(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What a client has seen of a key; opaque bytes to the client.

    ``timestamp`` is the highest hybrid timestamp among it: the next write gets a higher one, so
    that timestamps rise along a causal chain. ``seen`` holds the youngest attempts: a client that
    has seen one attempt has seen the write.
    """

    vector: VersionVector = VersionVector()
    timestamp: Annotated[int, msgspec.Meta(ge=0)] = 0
    seen: tuple[Attempt, ...] = ()

    def merge(self, other: Context) -> Context:
        """A context that covers what either of them covers."""
        return Context(
            self.vector.merge(other.vector),
            max(self.timestamp, other.timestamp),
            youngest({*self.seen, *other.seen}),
        )

    def with_write(self, sibling: Sibling) -> Context:
        """This context and ``sibling``, without the rest of the sibling's record."""
        attempt = sibling.attempt
        return Context(
            self.vector.with_dot(sibling.dot),
            max(self.timestamp, sibling.timestamp),
            self.seen if attempt in self.seen else with_one_more(self.seen, attempt),
        )

    def before(self, write_id: bytes) -> Context:
        """What a write may supersede with this context: nothing, if that has seen the write itself.

        Such a context was read between two attempts. An attempt that superseded the earlier one
        would supersede the whole write, itself too.
        """
        return NOTHING_SEEN if has_attempt_of(self.seen, write_id) else self

    def is_canonical(self) -> bool:
        """Whether this is the canonical form of its content. Only bytes from outside can differ.

        A forged attempt younger than ``timestamp`` would stay for ever, and push out all others.
        """
        is_in_time = not self.seen or timestamp_of(self.seen[-1]) <= self.timestamp
        return self.vector.is_canonical() and is_memory(self.seen) and is_in_time


NOTHING_SEEN = Context()


def unmatchable_context(write_id: bytes) -> Context:
    """Return a context that names the write ``write_id``, and matches no state of a strong key."""
    return Context(seen=(attempt_of(0, write_id),))


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The state of one key on one replica, or merged over several."""

    vector: VersionVector = VersionVector()
    siblings: tuple[Sibling, ...] = ()
    retired: tuple[bytes, ...] = ()
    superseded: tuple[Attempt, ...] = ()

    def update(self, context: Context, write: Sibling) -> Record:
        """The record after ``write`` of a client that had seen ``context``.

        Siblings that the context covers are superseded; the others stay beside the new one.
        ``write.dot`` must be new, issued for this very record (`dynamo_py.causality.minter`). The
        caller asks `has_write` first, so that a repeated write is not stored twice.
        """
        assert not self.vector.covers(write.dot), "a dot is issued once"
        if context.vector == self.vector and self._gone_leave(self.siblings, context.seen):
            # The usual case: a client overwrites the one value that it has read.
            return self.overwritten(write, context.seen)
        context = context.before(write.write_id)
        vector = self.vector.merge(context.vector).with_dot(write.dot)
        covered_ids = self._covered_ids(context)
        gone = [s for s in self.siblings if s.write_id in covered_ids]
        kept = [s for s in self.siblings if s.write_id not in covered_ids]
        siblings = tuple(sorted((*kept, write), key=_by_dot))
        if not (gone or context.seen or self.retired):
            return Record(vector, siblings, self.retired, self.superseded)
        attempts = {*self.superseded, *context.seen}
        return _remembering(vector, siblings, attempts, gone, old=self.retired)

    def overwritten(self, write: Sibling, memory: tuple[bytes, ...]) -> Record:
        """As `update`, if ``write`` replaces the only sibling, which was not retried.

        ``memory`` is ``superseded`` with that sibling's attempt.
        """
        vector, retired, before = self.vector.with_dot(write.dot), self.retired, self.superseded
        oldest = before[0] if len(before) == ATTEMPTS_MAX else b""
        if oldest == memory[0] or len(retired) >= LANES_MAX:
            return _remembering(vector, (write,), set(before), list(self.siblings), old=retired)
        # The usual case changes only the lanes of the write and of the attempt that falls out.
        if retired:
            retired = without_earlier_of_lane(retired, write.write_id)
        if has_lane(oldest) and not is_continued(oldest, memory, write.write_id):
            retired = retired if oldest in retired else tuple(sorted((*retired, oldest)))
        return Record(vector, (write,), retired, memory)

    def left_by(self, context: Context) -> list[Sibling]:
        """The siblings that an `update` with ``context`` would leave beside its own."""
        covered_ids = self._covered_ids(context)
        return [sibling for sibling in self.siblings if sibling.write_id not in covered_ids]

    def _covered_ids(self, context: Context) -> set[bytes]:
        """The ids of writes that ``context`` covers by any of their attempts."""
        covered = {s.write_id for s in self.siblings if context.vector.covers(s.dot)}
        if len(covered) < len(self.siblings):
            covered |= write_ids_of(context.seen)
        return covered

    def merge(self, other: Record) -> Record:
        """The join of both records: commutative, idempotent, an upper bound of both.

        Associative as long as nothing has fallen out of ``superseded``. Of two records of a strong
        bucket the one with the higher number is the join: it was made from the other.
        """
        if self is other or self == other:
            return self
        if self.vector.number != other.vector.number:
            return self if self.vector.number > other.vector.number else other
        kept, gone = self._split_by(other)
        theirs_kept, theirs_gone = other._split_by(self)
        vector = self.vector.merge(other.vector)
        retired = (*self.retired, *other.retired)
        if (
            not (retired or kept or theirs_gone)
            and self._gone_leave(gone, other.superseded)
            and not any(map(has_lane, {*self.superseded, gone[0].attempt} - {*other.superseded}))
        ):
            return Record(vector, other.siblings, (), other.superseded)
        mine = {s.dot for s in self.siblings}
        kept += [s for s in theirs_kept if s.dot not in mine]
        gone += theirs_gone
        attempts = {*self.superseded, *other.superseded}
        if kept and (gone or attempts or retired):
            gone_ids = {*write_ids_of((*attempts, *retired)), *retired, *(s.write_id for s in gone)}
            gone += [s for s in kept if s.write_id in gone_ids]
            kept = [s for s in kept if s.write_id not in gone_ids]
        siblings = tuple(sorted(kept, key=_by_dot))
        # Earlier releases never drop a lane. Their records would differ from ours for ever, unless
        # a side that has seen all writes keeps its entries.
        final = [each for side in (self, other) if side.vector == vector for each in side.retired]
        return _remembering(vector, siblings, attempts, gone, old=retired, final=final)

    def _gone_leave(self, gone: Sequence[Sibling], memory: tuple[bytes, ...]) -> bool:
        """Whether ``memory`` is what this record remembers after ``gone`` are superseded.

        The usual case, and a quick check for it: one value was overwritten by a client that had
        seen all that this record has, so no other attempt needs to be looked for.
        """
        return (
            len(gone) == 1
            and not gone[0].retried
            and with_one_more(self.superseded, gone[0].attempt) == memory
        )

    def descends(self, other: Record) -> bool:
        """Whether merging ``other`` would change nothing."""
        return self is other or self == other or self.merge(other) == self

    def timestamp(self) -> int:
        """The highest timestamp of a sibling or a remembered attempt; 0 if there is none."""
        highest = timestamp_of(self.superseded[-1]) if self.superseded else 0
        for sibling in self.siblings:
            highest = max(highest, sibling.timestamp)
        return highest

    def has_write(self, write_id: bytes) -> bool:
        """Whether an attempt of this write is known here, superseded or not."""
        return (
            write_id in self.retired
            or any(s.write_id == write_id for s in self.siblings)
            or has_attempt_of((*self.superseded, *self.retired), write_id)
        )

    def may_lack_since(self, timestamp: int) -> bool:
        """Whether superseded attempts since ``timestamp`` may have fallen out of the memory."""
        is_full = len(self.superseded) == ATTEMPTS_MAX
        return is_full and timestamp_of(self.superseded[0]) > timestamp

    def may_lack_lanes(self) -> bool:
        """Whether the last write of some lane may have fallen out of the memory."""
        return len(self.retired) >= LANES_MAX

    def sibling_of(self, write_id: bytes) -> Sibling | None:
        """The first sibling of the write ``write_id``, or None."""
        return next((s for s in self.siblings if s.write_id == write_id), None)

    def context(self) -> Context:
        """A context that covers everything this record has seen."""
        if len(self.siblings) == 1:
            seen = with_one_more(self.superseded, self.siblings[0].attempt)
        else:
            seen = youngest({*self.superseded, *(s.attempt for s in self.siblings)})
        return Context(self.vector, timestamp_of(seen[-1]) if seen else 0, seen)

    def values(self, now_ms: int) -> tuple[Sibling, ...]:
        """The siblings that are values at ``now_ms``, oldest first, one for each write."""
        if len(self.siblings) == 1:
            return self.siblings if self.siblings[0].is_value_at(now_ms) else ()
        firsts: dict[bytes, Sibling] = {}
        for sibling in sorted(self.siblings, key=_by_age):
            if sibling.is_value_at(now_ms):
                firsts.setdefault(sibling.write_id, sibling)
        return tuple(firsts.values())

    def winner(self, now_ms: int) -> Sibling | None:
        """The youngest write, if it is a value at ``now_ms``, else None.

        It is what readers see where the last write wins. A younger delete hides older values. A
        write is as old as its first attempt.
        """
        firsts = {s.write_id: s for s in sorted(self.siblings, key=_by_age, reverse=True)}
        if not firsts:
            return None
        youngest = max(firsts.values(), key=_by_age).write_id
        return next((s for s in self.values(now_ms) if s.write_id == youngest), None)

    def writes(self) -> int:
        """The number of writes among the siblings, tombstones included."""
        siblings = self.siblings
        return len(siblings) if len(siblings) < 2 else len({s.write_id for s in siblings})

    def _split_by(self, other: Record) -> tuple[list[Sibling], list[Sibling]]:
        """This record's siblings: those that a merge with ``other`` keeps, and the others."""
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
    """``sibling`` with named fields in place of those that it has."""
    known = {name: getattr(sibling, name) for name in Sibling.__struct_fields__}
    if not fields:
        return Sibling(**known)
    return SiblingWithFields(**known, fields=tuple(sorted(fields.items())))


def merge_all(records: Iterable[Record]) -> Record:
    """The join of all ``records``; the empty record if there are none."""
    merged = EMPTY
    for record in records:
        merged = merged.merge(record)
    return merged


def _remembering(
    vector: VersionVector,
    siblings: tuple[Sibling, ...],
    attempts: set[bytes],
    gone: list[Sibling],
    *,
    old: Sequence[bytes],
    final: Sequence[bytes] = (),
) -> Record:
    """A record of ``siblings`` that remembers ``attempts`` and those of ``gone`` as superseded.

    ``old`` are the entries of ``retired`` so far. Its attempts stay if their lane has not gone on,
    or if they are in ``final``. Writes of which two attempts are superseded are retired.
    """
    attempts.update(s.attempt for s in gone)
    memory = youngest(attempts)
    ids = [each for each in old if not has_lane(each)]
    ids += repeated_in(attempts)
    ids += [s.write_id for s in gone if s.retried]
    lanes = [each for each in (*old, *attempts.difference(memory)) if has_lane(each)]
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
