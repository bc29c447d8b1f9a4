"""Computation of a key's new record from its stored record and a client's write.

The code is pure, except that it issues a dot and a timestamp for each write.
`dynamo_py.storage.replica.replica` stores the result, either in this node's replica or as a hint.
Keys in strong buckets use `dynamo_py.requests.strong.register` instead.

A *dot* is a write's unique version, which the *minter* issues. It knows each key by its
`short_key`, here named ``short``. ``held`` is always the key's stored record, and ``seen`` is the
client's context. A *lane* is a series of writes by one client. A write id has an *original
timestamp* only if the write restores a backup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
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
from dynamo_py.causality.attempts import attempt_of, timestamp_of, with_attempt
from dynamo_py.causality.data_types import DATA_TYPES, END, EXPIRE, TYPE_FIELD
from dynamo_py.causality.field_times import date_in, dated
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.inherited_expiry import decode_inherited
from dynamo_py.causality.resets import Resets, encode_resets, merged_resets, resets_for_restore
from dynamo_py.causality.siblings import (
    EXPIRY_FIELD,
    IF_NOT_EXPIRED,
    NODE_FIELDS,
    RESETS_FIELD,
    TIMES_FIELD,
    stamp_in,
    with_expiry_changes,
    with_field,
)
from dynamo_py.causality.write_ids import ORIGINAL_TIMESTAMP_END, original_timestamp_of
from dynamo_py.config import LARGE_VALUE_BYTES, SIBLINGS_BYTES_MAX, SIBLINGS_MAX, SIBLINGS_WARNING
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    TooManySiblings,
    settled,
    without_frames,
)
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.actors import TypeActors
from dynamo_py.storage.replica.conflicts import (
    MISSED_EXPIRY,
    GrowthWarnings,
    MergeWarnings,
    SiblingWarnings,
)
from dynamo_py.storage.replica.data_types import (
    TypeDraft,
    amount_of,
    check_type,
    joined,
    kept,
    reject_sibling_of_data_type,
    resets_for_state,
    resets_for_tombstone,
)
from dynamo_py.storage.replica.expiry import (
    check_expiry_change,
    expiry_changed_since,
    with_inherited,
    with_inherited_stamp,
    with_new_expiry,
    with_origin,
    with_overlap_at,
)
from dynamo_py.storage.replica.recent_states import RecentStates
from dynamo_py.storage.replica.tombstones.collection_candidates import is_overgrown, trimmed
from dynamo_py.storage.replica.tombstones.safety import assert_keeps_versions
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.values import CounterBounds
from dynamo_py.wire.keys import SHORT_KEY_BYTES_MAX, short_key
from dynamo_py.wire.peer.transactions import CommitStep


class Write(msgspec.Struct, frozen=True, gc=False):
    """A client's write, before it has been assigned a dot (its unique version)."""

    context: Context | bytes | None
    """The versions that the client has seen and that this write replaces, possibly still encoded.
    None means all versions of the key that this node holds."""
    value: bytes | None
    write_id: bytes
    retried: bool
    expires_ms: int
    first_attempt_ms: int = 0
    """For a retry, the time of the first attempt in milliseconds since 1970, or 0 if unknown."""
    is_last_alone: bool = False
    """Whether the last write wins, so that this write replaces all versions on this node."""
    fields: Mapping[str, bytes] = MappingProxyType({})
    """Named fields that are stored with the value."""
    data_type: str = ""
    """If set, ``value`` is a change to a CRDT of this type. If empty, it is the new value."""
    if_unchanged: bool = False
    """Whether to reject the write if this node has a version that ``context`` does not cover."""
    siblings: tuple[Write, ...] = ()
    """Additional values for the key, which are stored as siblings in the same step."""
    is_in_lane: bool = False
    """Whether this is a retry that records can recognize by its lane (a client's write series)."""
    bounds: CounterBounds | None = None
    """The limits for the new value of a counter in a strong bucket."""
    expiry_seen: int | None = None
    """If set, a change of the expiry time after this timestamp overrides ``expires_ms``."""
    repeats_delete: bool = False
    """Whether this delete only replicates the deletion that ``context`` covers once more."""
    is_overwrite: bool = False
    """Whether this plain value replaces all versions on this node, and no read has preceded it."""
    keeps_damage: bool = False
    """Whether to fail if the stored record is damaged, as a read of the only replica would."""
    step: CommitStep | None = None
    """The step of a transaction that this write stands for."""
    needs_record: bool = False
    """Whether a strong delete stores a tombstone even for a missing key, for the other regions."""
    has_default_ttl: bool = False
    """Whether ``expires_ms`` is the bucket's TTL for an edit, which a permanent value ignores."""
    group: ChangeGroup | None = None
    """The changes of a CRDT that this write stands for."""
    replaces_states: bool = False
    """Whether a CRDT state in ``value`` replaces concurrent states, instead of merging them in."""
    is_restore: bool = False
    """Whether the values come from a backup or an imported file."""
    inherited_expiry: bytes = b""
    """The encoded `InheritedExpiry` of the values that the client has read, if it has sent one."""

    @property
    def may_be_repeated(self) -> bool:
        """Whether another attempt may be in transit, so that a rejection has to be stored."""
        return self.retried or self.step is not None

    @property
    def value_fields(self) -> dict[str, bytes]:
        """The fields to store. The `NODE_FIELDS` that a client has copied from a read are omitted.

        A restored value keeps the stamp of its last `expire`, which later restores compare.
        """
        fields = {name: content for name, content in self.fields.items() if name not in NODE_FIELDS}
        if EXPIRY_FIELD in self.fields and original_timestamp_of(self.write_id):
            stamp = stamp_in(self.fields)
            if stamp.is_change and stamp.timestamp < ORIGINAL_TIMESTAMP_END:
                fields[EXPIRY_FIELD] = self.fields[EXPIRY_FIELD]
        return fields

    @property
    def may_derive_expiry(self) -> bool:
        """Whether the new expiry time may depend on the old one."""
        if self.data_type or TYPE_FIELD in self.fields:  # A permanent CRDT needs only its stamp.
            return self.data_type in DATA_TYPES and self.expires_ms > 0
        if self.expiry_seen is None or self.value is None or self.is_restore:
            return False
        return self.has_default_ttl or self.expiry_seen != IF_NOT_EXPIRED

    @property
    def is_plain(self) -> bool:
        """Whether the write has an empty or no context, and no fields, data type or siblings."""
        context = self.context
        is_first = not context or context is NOTHING_SEEN
        return is_first and not (self.fields or self.data_type or self.siblings)


class ChangeGroup(msgspec.Struct, gc=False):
    """Changes of one CRDT that are stored as one version. `RecordMaker` fills in the results."""

    writes: Sequence[Write]
    results: Sequence[int | DynamoError] = ()
    """For each change, its `Written.amount`, or the error with which it was rejected."""
    last_id: bytes = b""
    """The id of the write to which `Written.context` belongs."""
    is_suspect: bool = False
    """Whether the amounts may be wrong after a race with a delete, a restore or an expiry."""


class Written(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: the new record, and the context to return to the client."""

    record: Record
    encoded: bytes
    context: Context
    base: int
    """The digest of the stored record that the write was applied to, or 0 if there was none."""
    amount: int = 0
    """If the write changed a counter, the counter's new value."""
    dropped_writes: int = 0
    """After `without_record`, the `Record.writes` of the dropped record."""

    def without_record(self) -> Written:
        """Return only the parts that the reply to the client needs."""
        return Written(EMPTY, b"", self.context, self.base, self.amount, self.record.writes())


class RecordMaker:
    """Applies clients' writes to a key's stored record, and returns the new record."""

    def __init__(
        self,
        minter: Minter,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        before_fields: Callable[[], None],
        may_hold_hints: Callable[[], bool],
    ) -> None:
        """``before_fields`` is called before a record with named fields is returned.

        It can reject the write by raising an exception.
        """
        self.minter = minter
        self._clock = clock
        self._wall_ms = wall_ms
        self._before_fields = before_fields
        self._may_hold_hints = may_hold_hints
        self._recent_states = RecentStates()
        self.actors = TypeActors(minter)
        self.sibling_warnings = SiblingWarnings(wall_ms)
        self.growth_warnings = GrowthWarnings(wall_ms)
        self.expiry_warnings = MergeWarnings(wall_ms)
        self.is_alone = False
        """Whether this node has been the only member since the process started. If so, metadata
        that only guards against older records is trimmed during each write. A short-lived process
        would exit before the tombstone collector could trim it."""
        self.stores_marks = False
        """Whether to store resets and expiry origins, which need other members, all on 0.7."""
        self.before_forgetting: Subscribers[[]] = Subscribers()
        """Called before a node that `is_alone` trims or purges a record, or folds a data type."""
        self.retry_window_ms: Callable[[], int] = lambda: 0
        """Returns the maximum age of a retry for `knows_all_attempts`."""

    def knows_all_attempts(self, age_ms: int) -> bool:
        """Return whether no other node can have applied a write that was first sent ``age_ms`` ago,
        and the tombstone collector cannot have removed its id from this node's record."""
        return self.is_alone and age_ms < self.retry_window_ms()

    def first(self, writes: Sequence[tuple[int, bytes, Write]]) -> list[Written]:
        """Return the records for plain writes to new keys. This is a bulk version of `after`."""
        dots = self.minter.mint_first([short_key(key) for _, key, _ in writes])
        timestamps = self._clock.several(len(writes))
        return [
            _write_to_new_key(write, dot, timestamp)
            for (_, _, write), dot, timestamp in zip(writes, dots, timestamps, strict=True)
        ]

    def after(
        self, partition: int, key: bytes, copy: bytes | None, write: Write, hint: bytes | None
    ) -> Written:
        """Assign a dot to ``write``, and return the record that results from applying it.

        ``copy`` is the key's stored record and ``hint`` is the record in its hint, both encoded.
        The write is applied to the merge of the two. Call `HybridClock.follow_wall` before each
        batch of writes.
        """
        short = key if len(key) <= SHORT_KEY_BYTES_MAX else short_key(key)  # Saves a call.
        # Two fast paths: an overwrite of the only value, and a plain write to a new key.
        if hint is None:
            if copy is not None:
                if (written := self._overwritten(key, short, copy, write)) is not None:
                    return written
            elif write.is_plain:
                dot = self.minter.mint(short, EMPTY.vector)
                return _write_to_new_key(write, dot, self._clock.now())
        # A damaged record counts as lost. The minter then sees an empty record, and uses a new
        # actor.
        held = EMPTY if copy is None else decode_record(copy)
        if hint is not None:
            held = held.merge(decode_record(hint))
        if write.data_type in DATA_TYPES:
            group = write.group or ChangeGroup([write])
            record, context, amount = self._with_changes(partition, key, held, group)
        else:
            record, context = self._with_write(key, short, held, write)
            amount = amount_of(record, self._wall_ms()) if write.data_type else 0
        if self.is_alone:
            record = self._trimmed(record)
        encoded = encode_record(record)
        if has_fields(encoded):
            self._before_fields()
        base = digest_of(key, copy) if copy is not None and hint is None else 0
        return Written(record, encoded, context, base, amount)

    def _with_write(
        self, key: bytes, short: bytes, held: Record, write: Write
    ) -> tuple[Record, Context]:
        """Return the record after ``write``, and the context for the reply."""
        seen = _context_of(write, held)
        # `EXPIRE` is no real data type. It changes the expiry time in place, and adds no sibling.
        if write.data_type == EXPIRE:
            record, sibling = self._with_new_expiry(held, seen, write), None
        # This is a retry of a write that has already been applied.
        elif held.has_write(write.write_id):
            record = held
            sibling = held.sibling_of(write.write_id)
        elif write.repeats_delete:
            record, sibling = self._with_deletion(short, held, seen, write), None
        else:
            if write.is_overwrite:  # The reply's context must cover the replaced versions.
                seen = held.context()
            record, sibling = self._with_new_write(key, held, seen, write)
        return record, _seen(seen, sibling)

    def _with_new_write(
        self, key: bytes, held: Record, seen: Context, write: Write
    ) -> tuple[Record, Sibling]:
        """Check and apply a write that ``held`` lacks. Return the record and the new sibling."""
        write = self._with_conditions(held, seen, write)
        if write.data_type == END:
            write = _with_current_value(write, held, self._wall_ms())
        # A put with named fields may hold the whole state of a CRDT.
        elif write.fields and not write.replaces_states:
            write = _with_concurrent_states(held, seen, write, self._wall_ms)
        # Under last-write-wins, the write also replaces the versions that the client has not seen.
        context = seen.merge(held.context()) if write.is_last_alone else seen
        self._check_sibling_allowed(held, context, write)
        _reject_late_retry(held, write)
        resets = self._resets_for(held, context, write) if self.stores_marks else None
        record, sibling = self._updated(key, held, context, write, resets)
        if write.value is not None and len(record.siblings) >= SIBLINGS_WARNING:
            self.sibling_warnings.note(key, record.writes())
        return record, sibling

    def _resets_for(self, held: Record, context: Context, write: Write) -> Resets | None:
        """Return the resets for a write that deletes or replaces a CRDT as a whole."""
        if write.value is None:
            return resets_for_tombstone(held, context)
        if not any(TYPE_FIELD in each.fields for each in (write, *write.siblings)):
            return None
        if write.data_type == END:
            return merged_resets(held.siblings)
        now = self._clock.after(held.timestamp())
        if write.is_restore:
            return resets_for_restore(write.write_id, held.timestamp(), now)
        data_type = write.fields[TYPE_FIELD].decode(errors="replace")
        return resets_for_state(held, data_type, write.value, now, self._wall_ms())

    def _with_conditions(self, held: Record, seen: Context, write: Write) -> Write:
        """Raise `ConditionFailed`, or return ``write`` with the expiry time that it must have."""
        if write.if_unchanged and (
            held.siblings_surviving(seen)
            or self._revives(held, write)
            or _ends_permanence(held, write)
        ):
            raise self._condition_failed(held, write)
        # A write that keeps the key's expiry time must also keep a change of it since the read.
        if write.expiry_seen is not None and not self._starts_again(held, write):
            return with_current_expiry(write, held, seen)
        return write

    def _revives(self, held: Record, write: Write) -> bool:
        """Return whether ``write`` may be derived from a value that has expired since its read."""
        if write.expiry_seen != IF_NOT_EXPIRED:
            return False
        # Without any sibling, the expired value may have been purged already.
        return not held.siblings or held.has_expired_value(self._wall_ms())

    def _starts_again(self, held: Record, write: Write) -> bool:
        """Return whether ``write`` creates a new CRDT, to which no earlier expiry time applies."""
        return bool(write.data_type) and not held.values(self._wall_ms())

    def _condition_failed(self, held: Record, write: Write) -> ConditionFailed:
        """Return the error for a conditional write that ``held`` rejects, and does not contain."""
        error = ConditionFailed("the key has been written since it was read")
        # The only node has seen every attempt that was applied, so the client can safely try again.
        is_final = (
            write.retried
            and self.knows_all_attempts(self._wall_ms() - write.first_attempt_ms)
            and not _may_have_forgotten(held, write)
        )
        return settled(error) if is_final else error

    def record_loss(self, partition: int) -> None:
        """Record the loss of a record or hint that may have contained this process's changes."""
        self.actors.record_loss(partition)

    def _with_new_expiry(self, held: Record, seen: Context, write: Write) -> Record:
        """Apply a change of the expiry time. The value of ``write`` is the change's timestamp."""
        timestamp, now_ms = timestamp_of(write.value or b""), self._wall_ms()
        check_expiry_change(held, seen, timestamp, write.expires_ms, now_ms)
        return with_new_expiry(held, timestamp, write.expires_ms, now_ms)

    def _with_deletion(self, short: bytes, held: Record, seen: Context, write: Write) -> Record:
        """Return ``held`` with the deletion that a client has read, which keeps its age.

        A newer tombstone would hide a concurrent value under last-write-wins, and a key that is
        deleted regularly would never be purged.
        """
        # A replica that has seen everything that the client has read already has the deletion.
        if held.vector.descends(seen.vector):
            return held
        dot = self.minter.mint(short, held.vector)
        # Use the timestamp just after the client's read, and not the current time.
        timestamp = later(0, seen.timestamp)
        return held.update(seen, Sibling(dot, None, timestamp, write.write_id, write.retried, 0))

    def _updated(
        self, key: bytes, held: Record, context: Context, write: Write, resets: Resets | None
    ) -> tuple[Record, Sibling]:
        """Apply ``write`` and its extra siblings to ``held``. Return the record and new sibling."""
        # Records remember superseded writes by timestamp. This write must therefore be newer than
        # every write that it supersedes, even a write from a node whose clock was ahead. A write
        # that only changes the expiry time keeps the value's age, so that concurrent puts are
        # newer.
        before = max(context.timestamp, held.timestamp())
        if TIMES_FIELD in write.fields:
            # An update elsewhere may date its defaults one tick after any of these versions.
            before = later(0, before)
        short = key if len(key) <= SHORT_KEY_BYTES_MAX else short_key(key)  # Saves a call.
        first = None
        record = held
        for each in (write, *write.siblings):
            timestamp = later(0, before) if write.data_type == END else self._clock.after(before)
            sibling = Sibling(
                self.minter.mint(short, record.vector),
                each.value,
                timestamp,
                each.write_id,
                each.retried,
                each.expires_ms,
            )
            if each.fields:
                sibling = with_fields(sibling, _dated_fields(each, context, timestamp))
                sibling = with_inherited_stamp(sibling, held, self._wall_ms())
                # Values that are merged by field must not expire because this write replaces the
                # sibling that has kept them alive.
                if TIMES_FIELD in each.fields:
                    record = with_overlap_at(record, milliseconds(timestamp))
            sibling = self._with_origin(sibling, held, context, each)
            if resets is not None and (each.value is None or TYPE_FIELD in each.fields):
                sibling = with_field(sibling, RESETS_FIELD, encode_resets(resets))
            record = record.update(context, sibling)
            if first is None:
                first = sibling
            before = timestamp
        assert first is not None, "there is one write"
        return record, first

    def _with_origin(self, new: Sibling, held: Record, seen: Context, write: Write) -> Sibling:
        """Return ``new`` with the origin of its expiry time, if ``write`` is an edit."""
        if not (self.stores_marks and write.may_derive_expiry):
            return new
        # A replica that lacks a write or an `expire` which the client has read is outdated.
        expire_seen = 0 if write.expiry_seen == IF_NOT_EXPIRED else write.expiry_seen
        if held.vector.descends(seen.vector) and (
            not expire_seen or expire_seen <= held.expiry_timestamp()
        ):
            self._before_fields()
            return with_origin(new, held, self._wall_ms(), has_default_ttl=write.has_default_ttl)
        inherited = decode_inherited(write.inherited_expiry)
        if inherited is None or write.data_type or TYPE_FIELD in write.fields:
            return new
        self._before_fields()
        new = with_inherited(new, inherited, sets_ttl=write.has_default_ttl)
        # The replica's older version may have an `expire` that the client has missed.
        return with_expiry_changes((new,), held.siblings)[0]

    def _overwritten(self, key: bytes, short: bytes, copy: bytes, write: Write) -> Written | None:
        """Apply a write that replaces the record's only value, or return None for any other write.

        This is the fast path of `after` for the usual case, in which the client has read that
        value. It costs half as much, because it compares the context in encoded form, and has
        nothing to merge or reject.
        """
        sent, write_id = None if write.is_overwrite else write.context, write.write_id
        # An empty context replaces nothing, whereas None replaces everything that is stored.
        if sent == b"" or write.retried or write.fields or write.data_type or write.siblings:
            return None
        # The tombstone of a CRDT needs resets.
        if write.value is None and (write.repeats_delete or has_fields(copy)):
            return None
        if len(copy) < LARGE_VALUE_BYTES:
            held = decode_record(copy)
            # A search of the bytes is a cheap test. A false match only leads to the general path.
            may_be_applied = copy.find(write_id) >= 0
        else:  # Copying or searching the value would take milliseconds.
            held = decode_outline(copy)
            may_be_applied = held.has_write(write_id)
        if may_be_applied or len(held.siblings) != 1 or held.siblings[0].retried:
            return None
        # The general path handles an expiry time that has changed or passed since the read.
        if write.expiry_seen is not None and (
            held.expiry_timestamp() > (0 if write.has_default_ttl else write.expiry_seen)
            or self._revives(held, write)
        ):
            return None
        seen = held.context()
        # The client must have read exactly the stored record.
        if sent is not None and sent != encode_context(seen):
            return None
        dot = self.minter.mint(short, held.vector)
        timestamp = self._clock.next_after(seen.timestamp)
        sibling = Sibling(dot, write.value, timestamp, write_id, False, write.expires_ms)
        if write.expiry_seen is not None:
            sibling = self._with_origin(sibling, held, seen, write)
        record = held.overwritten(sibling, seen.seen)
        if self.is_alone:
            record = self._trimmed(record)
        attempts = with_attempt(seen.seen, attempt_of(timestamp, write_id))
        context = Context(record.vector, timestamp, attempts)
        return Written(record, encode_record(record), context, digest_of(key, copy))

    def _with_changes(
        self, partition: int, key: bytes, held: Record, group: ChangeGroup
    ) -> tuple[Record, Context, int]:
        """Apply the changes that ``held`` lacks. Return the record, a context and the last amount.

        A rejected change does not affect the others. If all are rejected, an error is raised.
        """
        known, held_amount = held.write_ids(), None
        draft = None
        applied: dict[bytes, tuple[Write, Context]] = {}
        results: list[int | DynamoError] = []
        for write in group.writes:
            try:
                seen = _context_of(write, held)
                if write.write_id in known:
                    held_amount = held_amount or amount_of(held, self._wall_ms())
                    results.append(held_amount)
                    continue
                checked = self._with_conditions(held, seen, write)
                if draft is None or (not applied and draft.data_type != write.data_type):
                    draft = self._draft(partition, key, held, write.data_type, group)
                if write.write_id not in applied:
                    if write.if_unchanged and applied:
                        raise self._condition_failed(held, write)
                    self._apply(draft, held, checked)
                    applied[write.write_id] = write, seen
                results.append(draft.amount())
            except DynamoError as error:
                results.append(without_frames(error))
        group.results = results
        if draft is not None and applied:
            group.last_id, group.is_suspect = next(reversed(applied)), draft.is_suspect
            return *self._with_draft(key, held, draft, list(applied.values())), draft.amount()
        for write, result in zip(group.writes, results, strict=True):
            if isinstance(result, int):  # A retry, for which the record is replicated again.
                group.last_id, sibling = write.write_id, held.sibling_of(write.write_id)
                return held, _seen(_context_of(write, held), sibling), result
        assert isinstance(results[0], DynamoError)
        raise results[0]

    def _apply(self, draft: TypeDraft, held: Record, write: Write) -> None:
        check_type(draft.data_type, write.data_type)
        if write.retried:
            _reject_late_retry(held, write)
        self.actors.changed_at = now = self._clock.next_after(self.actors.changed_at)
        change = write.value or b""
        draft.apply(change, now, write.expires_ms, has_default_ttl=write.has_default_ttl)

    def _with_draft(
        self, key: bytes, held: Record, draft: TypeDraft, applied: Sequence[tuple[Write, Context]]
    ) -> tuple[Record, Context]:
        """Replace all versions by ``draft``. Return the record, and the last change's context.

        Only the last change gets a dot. The record lists the others as superseded, so that it
        recognizes their retries.
        """
        self.actors.end_change(key, draft.latest_change)
        *earlier, (last, seen) = applied
        context = held.context()
        for _, each in applied:
            if each is not NOTHING_SEEN:
                context = context.merge(each)
        attempts, timestamp = [], context.timestamp
        for write, _ in earlier:
            timestamp = self._clock.next_after(timestamp)
            attempts.append(attempt_of(timestamp, write.write_id))
        context = Context(context.vector, timestamp, context.seen)
        resets = draft.resets if self.stores_marks else None
        # The group only restarts the bucket's TTL if none of its changes has a TTL of its own.
        if last.has_default_ttl and not all(write.has_default_ttl for write, _ in earlier):
            last = msgspec.structs.replace(last, has_default_ttl=False)
        record, sibling = self._updated(key, held, context, _with_value_of(draft, last), resets)
        if draft.hides_expiry_race:
            self.expiry_warnings.note(key, MISSED_EXPIRY)
        if draft.is_overgrown:
            self.growth_warnings.note(key, len(sibling.value or b""))
        if earlier:
            retried_ids = [write.write_id for write, _ in earlier if write.retried]
            record = record.with_superseded(attempts, retried_ids)
        return record, _seen(seen, sibling)

    def _draft(
        self, partition: int, key: bytes, held: Record, data_type: str, group: ChangeGroup
    ) -> TypeDraft:
        """Decode the CRDT in ``held``, so that this node can apply the changes of ``group``."""
        self.actors.start_change(self._clock.now())
        may_fold = self.is_alone and not self._may_hold_hints()
        return TypeDraft(
            held,
            data_type,
            [write.value or b"" for write in group.writes],
            actor=partial(self.actors.actor_for, partition, key),
            now_ms=self._wall_ms(),
            on_fold=self.before_forgetting if may_fold else None,
            recent=self._recent_states,
        )

    def _trimmed(self, record: Record) -> Record:
        """Trim the record if it has much obsolete metadata. Only for a cluster of one node.

        A hint may hold an older record, against which that metadata still guards.
        """
        if not is_overgrown(record) or self._may_hold_hints():
            return record
        self.before_forgetting()
        after = trimmed(record)
        assert_keeps_versions(record, after)
        return after

    def _check_sibling_allowed(self, held: Record, context: Context, write: Write) -> None:
        """Reject a write that exceeds the sibling limits, or would become a sibling of a CRDT.

        This must run before a dot is issued, because an unused dot would force the record to use a
        new actor.
        """
        if write.value is None or not held.siblings:
            return
        reject_sibling_of_data_type(held, context, self._wall_ms)
        available_bytes = SIBLINGS_BYTES_MAX - len(write.value)
        # Usually the limits hold even if the write replaces nothing, so skip the exact count.
        if len(held.siblings) < SIBLINGS_MAX and _size_bytes(held.siblings) <= available_bytes:
            return
        surviving = held.siblings_surviving(context)
        # Siblings with the same write id, such as those of a retry, count as one.
        count = 1 + len({sibling.write_id for sibling in surviving})
        if count > SIBLINGS_MAX:
            detail = f", at most {SIBLINGS_MAX} are allowed"
        elif surviving and _size_bytes(surviving) > available_bytes:
            detail = f" of more than {SIBLINGS_BYTES_MAX:,} bytes"
        else:
            return
        self.sibling_warnings.refused += 1
        raise TooManySiblings(
            f"this put would leave {count} siblings{detail}:"
            " get the key, merge its values, and put the result with the context",
            count=count,
            limit=SIBLINGS_MAX,
        )


def _context_of(write: Write, held: Record) -> Context:
    """Return the versions that the client of ``write`` has seen."""
    if isinstance(write.context, bytes):
        seen = decode_context(write.context)
    else:
        seen = write.context or held.context()
    # Only the vectors of strong buckets have a version number, and this bucket is not strong.
    if seen is not NOTHING_SEEN and seen.vector.number > held.vector.number:
        raise InvalidRequest("this context is of a strong bucket: pass one of this key")
    return seen


def with_change_applied(
    write: Write, held: Record, *, actor: int, timestamp: int, now_ms: int
) -> Write:
    """Return ``write`` with the value that results from applying its change to ``held``.

    See `TypeDraft` for the errors.
    """
    assert write.value is not None, "a change is no delete"
    if write.data_type == END:
        return _with_current_value(write, held, now_ms)
    draft = TypeDraft(held, write.data_type, [write.value], actor=actor, now_ms=now_ms)
    draft.apply(write.value, timestamp, write.expires_ms, has_default_ttl=write.has_default_ttl)
    return _with_value_of(draft, write)


def _with_current_value(write: Write, held: Record, now_ms: int) -> Write:
    """Return the write for an `END`, which stores the value again with a new expiry time."""
    sibling = kept(held, now_ms)
    return msgspec.structs.replace(
        write, value=sibling.value, fields=sibling.value_fields, is_last_alone=True
    )


def _with_value_of(draft: TypeDraft, write: Write) -> Write:
    fields = {**write.fields, TYPE_FIELD: write.data_type.encode()}
    return msgspec.structs.replace(
        write, value=draft.encode(), expires_ms=draft.expires_ms, fields=fields, is_last_alone=True
    )


def _ends_permanence(held: Record, write: Write) -> bool:
    """Return whether an update would give the bucket's TTL to a value that `expire` made permanent.

    That `expire` has followed the client's read, or this replica has missed a later one. Only the
    client can tell, by reading again.
    """
    if not write.has_default_ttl or write.expiry_seen != IF_NOT_EXPIRED:
        return False
    return any(each.expiry_stamp.timestamp and not each.expires_ms for each in held.siblings)


def with_current_expiry(write: Write, held: Record, seen: Context) -> Write:
    """If ``write`` should keep the key's expiry time, return it with any change that it missed."""
    if write.expiry_seen is None:
        return write
    if write.has_default_ttl and write.expiry_seen == IF_NOT_EXPIRED:
        # The client has read an expiring value, so a removal of the expiry time came later.
        latest = expiry_changed_since(held, seen, 0)
        return write if latest is None or latest.expires_ms else _with_expiry_of(latest, write)
    latest = expiry_changed_since(held, seen, write.expiry_seen)
    return write if latest is None else _with_expiry_of(latest, write)


def _with_expiry_of(source: Sibling, write: Write) -> Write:
    """Return ``write`` and its extra siblings with the expiry time of ``source``."""
    fields = write.fields
    if original_timestamp_of(write.write_id):  # Later restores compare the stamp.
        fields = {**fields, EXPIRY_FIELD: source.expiry_stamp.encode()}
    others = tuple(_with_expiry_of(source, each) for each in write.siblings)
    return msgspec.structs.replace(
        write, expires_ms=source.expires_ms, fields=fields, siblings=others
    )


def _write_to_new_key(write: Write, dot: Dot, timestamp: int) -> Written:
    """Return the result of a plain ``write`` to a key that has no record on this node."""
    write_id = write.write_id
    sibling = Sibling(dot, write.value, timestamp, write_id, write.retried, write.expires_ms)
    vector = VersionVector((dot,))
    record = Record(vector, (sibling,))
    context = Context(vector, timestamp, (attempt_of(timestamp, write_id),))
    return Written(record, encode_record(record), context, 0)


def _with_concurrent_states(
    held: Record, seen: Context, write: Write, now_ms: Callable[[], int]
) -> Write:
    """If ``write`` puts a CRDT state, merge in the concurrent states that it does not cover.

    Any other write is returned unchanged.
    """
    data_type = write.fields.get(TYPE_FIELD, b"").decode(errors="replace")
    if not data_type or write.value is None:
        return write
    value = joined(held, seen, data_type, write.value, now_ms())
    if value is None:
        return write
    return msgspec.structs.replace(write, value=value, is_last_alone=True)


def _size_bytes(siblings: Iterable[Sibling]) -> int:
    return sum(len(sibling.value or b"") for sibling in siblings)


def _dated_fields(write: Write, seen: Context, timestamp: int) -> dict[str, bytes]:
    """Return the named fields to store, with the time of the write in their `TIMES_FIELD`.

    That field says when each field of a JSON object last changed, for merging by field. A restored
    value keeps the times from its backup.
    """
    fields = write.value_fields
    if TIMES_FIELD in fields and not original_timestamp_of(write.write_id):
        # Date a retry like its first attempt, so that it cannot override the changes that have
        # followed that attempt. It must still be later than everything that the client has seen.
        if write.first_attempt_ms > 0:
            timestamp = min(timestamp, later(timestamp_at(write.first_attempt_ms), seen.timestamp))
        fields[TIMES_FIELD] = dated(fields[TIMES_FIELD], timestamp)
    return fields


def _reject_late_retry(held: Record, write: Write) -> None:
    """Reject a retry if its first attempt may have been applied, replaced and then purged."""
    if _may_have_forgotten(held, write):
        raise cannot_retry()


def _may_have_forgotten(held: Record, write: Write) -> bool:
    """Return whether ``held`` may have evicted an earlier attempt of ``write``."""
    if write.is_in_lane and not held.may_have_evicted_lanes():
        return False
    first_ms = write.first_attempt_ms
    return bool(first_ms) and held.may_have_evicted_since(timestamp_at(first_ms))


def cannot_retry() -> DeadlineExceeded:
    """Return the error for a retry whose first attempt may have been applied and forgotten."""
    return DeadlineExceeded(
        "cannot retry safely: the key has changed too often to tell whether the first attempt"
        " succeeded; read the key before you write again"
    )


def _seen(context: Context, sibling: Sibling | None) -> Context:
    """Return the context for a write's reply: the client's own context plus the new write.

    The result deliberately does not cover the whole record, because a sibling that the client has
    never seen must survive the client's next put. If the write has already been superseded
    (``sibling`` is None), the context is unchanged.
    """
    if sibling is None:
        return context
    if sibling.retried and (date := date_in(sibling.value_fields.get(TIMES_FIELD, b""))):
        # A retry's field changes are dated like its first attempt. The client takes their date from
        # the oldest attempt in the context, so add an attempt with that time.
        first = msgspec.structs.replace(sibling, timestamp=min(date, sibling.timestamp))
        context = context.with_write(first)
    return context.with_write(sibling)
