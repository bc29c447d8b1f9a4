"""Computes the effect of gets and puts on the record of one strong key. Does no I/O.

A `StrongRegister` starts from the key's newest record, and applies the requests of one batch in
order. Its `proposal` then contains their combined effect. No result may reach a client before that
proposal is chosen. This includes rejections, which could otherwise reveal a value that only a
minority has accepted. The exception is a missing key that stays missing (`needs_no_record`).

The first of these rules that applies decides a put:

1. If an earlier attempt was applied or is *void* (rejected for good), the put gets the same result
   again (`dynamo_py.requests.strong.receipts`).
2. If an earlier attempt may have been applied without a remaining trace, the outcome is unknown.
3. If the put is rejected, for example because its condition fails, it gets that error. If it is a
   retry, it also becomes void, because an earlier attempt may still be in transit and could find
   the condition true.
4. Otherwise, the put is applied.

If the record is left with a value that has expired, the proposal deletes that value. Any result may
reveal the expiry, and the next coordinator's clock may be behind, so the clock alone is not enough.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    HybridClock,
    Record,
    Sibling,
    VersionVector,
    decode_context,
    decode_outline,
    decode_record,
    encode_record,
    later,
    timestamp_at,
    with_fields,
)
from dynamo_py.causality.attempts import attempt_of
from dynamo_py.causality.data_types import END, EXPIRE, TYPE_FIELD, decode_state
from dynamo_py.causality.intents import receipts_in
from dynamo_py.causality.siblings import unmatchable_context
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.causality.write_ids import TICKS_PER_MS, strong_sequence_of
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    WriteExpired,
    settled,
    without_frames,
)
from dynamo_py.requests.strong.ballots import Proposal
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.receipts import Receipts, WriteReceipt, lane_of
from dynamo_py.storage.replica.data_types import COUNTER, TypeDraft, amount_of
from dynamo_py.storage.replica.expiry import with_new_expiry
from dynamo_py.storage.replica.writes import (
    Write,
    cannot_retry,
    with_change_applied,
    with_current_expiry,
)
from dynamo_py.wire.client.values import CounterBounds

AGE_ERROR_MS = 5000
"""Margin for error in the age that a retry reports, which covers delays in transit and differences
between the nodes' clocks. Only `StrongRegister._may_be_forgotten` uses that age."""
ACTOR = 1
"""The actor id for all changes to strong counters, sets and maps. A single actor is enough, because
Paxos orders the changes."""
EXPIRY_ID = b"expired:"
"""Prefix of the write id of a tombstone that replaces an expired value. Its number follows."""


class Applied(NamedTuple):
    """The result of a put that was applied."""

    context: Context
    amount: int
    """The counter's value after the put, if the key is a counter."""


class Limits(NamedTuple):
    """The state outside a key's record that determines whether a write is admitted."""

    now_ms: int
    floor: int
    """The cluster's retry floor (`dynamo_py.requests.strong.floor`)."""
    has_older_members: bool
    """Whether a member that runs release 0.3, and so writes no receipts, may have coordinated the
    key."""
    may_share_holds: bool = False
    """Whether the cluster has switched to records with several reading intents."""

    def expired(self, *, own_floor: int = 0) -> WriteExpired:
        """Return the error for an expired write id. It has the time to use for a new id."""
        floor_ms = max(self.floor, own_floor) // TICKS_PER_MS
        return WriteExpired(
            "the write is too old to be applied: send it again",
            now_ms=max(self.now_ms, floor_ms + 1),
        )


class StrongRegister:
    """The state of one strong key while a batch of requests is applied to it."""

    def __init__(
        self, held: bytes | None, proposer: Proposer, clock: HybridClock, limits: Limits
    ) -> None:
        """``held`` is the key's newest record. ``proposer`` issues the record numbers, and
        ``clock`` issues the timestamps."""
        self._held = held
        self._record = EMPTY if held is None else decode_record(held)
        self._receipts = Receipts(receipts_in(self._record))
        self._proposer = proposer
        self._clock = clock
        self._limits = limits
        self._is_changed = False
        self._expected: Sequence[bytes] = ()
        self._draft: TypeDraft | None = None
        """The value of the only sibling, while that holds a placeholder. See `expect`."""

    def expect(self, writes: Iterable[Write | None]) -> None:
        """Announce the batch, so that a series of changes decodes and encodes a set or map once."""
        self._expected = [w.value or b"" for w in writes if w and w.data_type in ("set", "map")]

    def get(self) -> bytes | DynamoError:
        """Return the current record as clients see it."""
        return self._shown()

    def _shown(self) -> bytes:
        if self._draft:
            self._store_draft(self._draft)
        self._ensure_own_number()
        return encode_record(_visible(self._record, self._limits.now_ms))

    def put(self, write: Write, *, is_admitted: bool) -> Applied | DynamoError:
        """Apply or reject a put, and return its result.

        A put that is not admitted is never applied, but it still gets the result of an earlier
        attempt.
        """
        earlier = self._earlier_result(write)
        if earlier is not None:
            return earlier
        # The write is so old that the receipt of an earlier attempt may have been removed.
        if self._is_below_floor(write):
            return self._refuse_below_floor(write)
        try:
            seen = context_of(write)
            if self._may_be_forgotten(write, seen):
                return cannot_retry()
            if not is_admitted:
                raise self._expired()
            self._check_condition(write, seen)
            return self._apply(write, seen)
        except DynamoError as refusal:
            # The error is returned as a result, so remove its traceback.
            without_frames(refusal)
            # Store the rejection of a retry, so that a delayed earlier attempt is rejected too.
            return self._make_void(write, refusal) if write.retried else refusal

    def proposal(self) -> Proposal:
        """Return the record to propose. If nothing had to change, this is the original record."""
        if self._draft:
            self._store_draft(self._draft)
        self._delete_expired()
        self._ensure_own_number()
        number = self._record.vector.number
        if not self._is_changed and self._held is not None:
            return Proposal(number, self._held)
        limits = self._limits
        # The floor can be ahead of this node's clock if some clock was wrong.
        self._receipts.evict(max(limits.now_ms * TICKS_PER_MS, limits.floor))
        record = replace(self._record, retired=self._receipts.encoded() + self._encoded_entries())
        return Proposal(number, encode_record(record))

    def _encoded_entries(self) -> tuple[bytes, ...]:
        """Return the entries of transactions, which only a `TransactionRegister` has."""
        return ()

    # --- earlier attempts -----------------------------------------------------------------------

    def _earlier_result(self, write: Write) -> Applied | DynamoError | None:
        """Return the result of an earlier attempt, or None if the record shows no such attempt."""
        sibling = self._record.sibling_of(write.write_id)
        if sibling is not None:
            return _applied(self._receipt_of(sibling), write)
        receipt = self._receipts.last_of_lane(write.write_id)
        if receipt is not None and receipt.write_id == write.write_id:
            # A receipt with the number 0 marks the write as void.
            return _applied(receipt, write) if receipt.number else self._repeat_refusal(write)
        if not self._record.has_write(write.write_id):
            return None
        # The write was applied, but has no receipt, so its exact result is lost. Report success
        # with a context that matches nothing, unless the client needs the counter's new value.
        if write.data_type == COUNTER:
            return DeadlineExceeded(
                "an earlier attempt made this change, but its result is lost because others have"
                " changed the counter since: read the counter"
            )
        return Applied(unmatchable_context(write.write_id), 0)

    def _repeat_refusal(self, write: Write) -> DynamoError:
        """Reject a void write again. Its condition may hold now, so the client starts over."""
        if strong_sequence_of(write.write_id):
            return settled(self._expired())
        return settled(self._condition_failed())

    def _is_below_floor(self, write: Write) -> bool:
        """Return whether the write's receipt may have been removed or replaced.

        The *floor* is the highest sequence number whose receipt may have been removed. The cluster
        has one, and so has each key. A write id without a sequence number is never below it.
        """
        sequence = strong_sequence_of(write.write_id)
        if not sequence:
            return False
        if sequence <= max(self._limits.floor, self._receipts.floor):
            return True
        # A later write of the same lane replaces the receipt, with its own receipt or its value.
        last = self._receipts.last_of_lane(write.write_id)
        if last is not None and last.write_id > write.write_id:
            return True
        lane = lane_of(write.write_id)
        return any(
            sibling.write_id > write.write_id and sibling.write_id.startswith(lane)
            for sibling in self._record.siblings
        )

    def _refuse_below_floor(self, write: Write) -> DynamoError:
        """Return the error for a write that is too old, and keep its other attempts out too."""
        sequence = strong_sequence_of(write.write_id)
        if write.may_be_repeated and self._receipts.floor < sequence <= self._limits.floor:
            # Only this node's copy of the cluster's floor rejects the write. Another coordinator
            # may have a lower floor, and would apply a delayed attempt. So raise the key's own
            # floor.
            self._receipts.floor = sequence
            self._renumber()
        return self._expired()

    def _may_be_forgotten(self, write: Write, seen: Context) -> bool:
        """Return whether an earlier attempt may have been applied without leaving a trace.

        This can happen only with a client or a coordinator of release 0.3. The answer is estimated
        from the age of the retry.
        """
        has_receipts = strong_sequence_of(write.write_id) and not self._limits.has_older_members
        # A receipt would be such a trace, and a first attempt has no earlier attempt.
        if has_receipts or not write.retried or seen == unmatchable_context(write.write_id):
            return False
        if seen.seen and is_conditional(write) and self._matches(seen):
            return False  # Nothing has been written since the client's read.
        # A record remembers only its latest write ids. Check whether it may have dropped any since
        # the first attempt.
        return self._record.may_have_evicted_since(
            timestamp_at(write.first_attempt_ms - AGE_ERROR_MS)
        )

    def _make_void(self, write: Write, refusal: DynamoError) -> DynamoError:
        """Store a receipt that rejects every attempt of ``write``, and return the final error."""
        self._receipts.add(WriteReceipt(write.write_id, timestamp_at(self._limits.now_ms)))
        self._renumber()
        return settled(refusal)

    def _receipt_of(self, sibling: Sibling) -> WriteReceipt:
        amount = amount_of(self._record)
        return WriteReceipt(sibling.write_id, sibling.timestamp, sibling.dot.counter, amount)

    # --- conditions -----------------------------------------------------------------------------

    def _check_condition(self, write: Write, seen: Context) -> None:
        if is_conditional(write) and not self._matches(seen):
            raise self._condition_failed()

    def _matches(self, seen: Context) -> bool:
        """Return whether the key is unchanged since the client read the context ``seen``.

        If the client saw no value, the context matches exactly when the key has no value. If the
        client saw a value, the context matches as long as that value is stored and has not expired.
        """
        now_ms, siblings = self._limits.now_ms, self._record.siblings
        has_value = any(each.is_value_at(now_ms) for each in siblings)
        # `seen.seen` lists the write attempts that the client has read.
        if not seen.seen:
            return not has_value
        # Release 0.3 returned contexts that refer to a tombstone.
        is_deleted = bool(siblings) and all(each.value is None for each in siblings)
        return (has_value or is_deleted) and all(each.attempt in seen.seen for each in siblings)

    def _check_bounds(self, bounds: CounterBounds, state: bytes) -> None:
        """Raise `ConditionFailed` if the counter's new ``state`` lies outside ``bounds``."""
        amount = decode_state(state).amount()
        minimum, maximum = bounds
        if minimum is not None and amount < minimum:
            limit = f"below the minimum of {minimum}"
        elif maximum is not None and amount > maximum:
            limit = f"above the maximum of {maximum}"
        else:
            return
        raise self._condition_failed(f"the counter would be {amount}, {limit}: nothing was added")

    def _condition_failed(
        self, reason: str = "the key has been written since it was read"
    ) -> ConditionFailed:
        record = b64encode(self._shown()).decode()
        return ConditionFailed(reason, record=record, now_ms=self._limits.now_ms)

    def _expired(self) -> WriteExpired:
        return self._limits.expired(own_floor=self._receipts.floor)

    # --- changes --------------------------------------------------------------------------------

    def _apply(self, write: Write, seen: Context) -> Applied:
        """Apply a write to the record. If this raises, nothing has changed."""
        if self._draft and self._draft.data_type != write.data_type:
            self._store_draft(self._draft)
        if write.data_type == EXPIRE:
            return self._change_expiry(write)
        return _applied(self._receipt_of(self._write_value(write, seen)), write)

    def _write_value(self, write: Write, seen: Context) -> Sibling:
        """Replace the record's value or delete it, and return the new sibling."""
        held = self._record
        write = with_current_expiry(write, held, seen)
        latest = max(seen.timestamp, held.timestamp())
        # A write that only changes the expiry time does not make the value newer.
        # `later(0, t)` is the timestamp directly after `t`, regardless of the clock.
        timestamp = later(0, latest) if write.data_type == END else self._clock.after(latest)
        if self._expected and write.data_type in ("set", "map"):
            write = self._drafted(write, timestamp)
        elif write.data_type:
            write = with_change_applied(
                write, held, actor=ACTOR, timestamp=timestamp, now_ms=self._limits.now_ms
            )
        if write.bounds is not None:
            self._check_bounds(write.bounds, write.value or b"")
        # The dot of a strong write is its record number. `ORDERED` marks this kind of dot.
        dot = Dot(ORDERED, 0, self._proposer.issue())
        sibling = Sibling(
            dot, write.value, timestamp, write.write_id, write.retried, write.expires_ms
        )
        if write.fields:
            sibling = with_fields(sibling, write.value_fields)
        self._replace_siblings(sibling)
        return sibling

    def _drafted(self, write: Write, timestamp: int) -> Write:
        """Apply a change to the draft, and return a write with a placeholder for the new value."""
        assert write.value is not None, "a change is no delete"
        draft = self._draft or TypeDraft(
            self._record, write.data_type, self._expected, actor=ACTOR, now_ms=self._limits.now_ms
        )
        draft.apply(write.value, timestamp, write.expires_ms, has_default_ttl=write.has_default_ttl)
        self._draft = draft
        fields = {**write.fields, TYPE_FIELD: write.data_type.encode()}
        return replace(write, value=b"", expires_ms=draft.expires_ms, fields=fields)

    def _store_draft(self, draft: TypeDraft) -> None:
        (sibling,) = self._record.siblings
        self._record = replace(self._record, siblings=(replace(sibling, value=draft.encode()),))
        self._draft = None

    def _replace_siblings(self, sibling: Sibling) -> None:
        """Make ``sibling`` the only sibling, and keep receipts for the writes that it replaces."""
        held = self._record
        for replaced in held.siblings:
            # A write needs a receipt only if another attempt of it may still arrive.
            has_lane = lane_of(replaced.write_id) != replaced.write_id
            # A dot without `ORDERED` is from before the bucket was strong, and has no record
            # number.
            if (has_lane or replaced.retried) and replaced.dot.boot == ORDERED:
                self._receipts.add(self._receipt_of(replaced))
            if replaced.retried and self._limits.has_older_members:
                # Its first attempt may still reach a coordinator that cannot read receipts.
                self._receipts.add_plain_id(replaced.write_id)
        self._receipts.discard_lane(sibling.write_id)
        vector = held.vector.with_dot(sibling.dot)
        self._record = Record(vector, (sibling,), held.retired, held.context().seen)
        self._is_changed = True

    def _delete_expired(self) -> None:
        """Remove the values that have expired, so that no clock can bring them back."""
        held, now_ms = self._record, self._limits.now_ms
        kept = tuple(s for s in held.siblings if s.value is None or s.is_value_at(now_ms))
        if len(kept) == len(held.siblings):
            return
        if kept:  # The key has siblings from before its bucket was strong.
            self._record = replace(held, siblings=kept)
            self._renumber()
            return
        dot = Dot(ORDERED, 0, self._proposer.issue())
        write_id = EXPIRY_ID + dot.counter.to_bytes(8, "big")
        # The tombstone's timestamp directly follows the value's, because no client has written.
        self._replace_siblings(Sibling(dot, None, later(0, held.timestamp()), write_id))

    def _change_expiry(self, write: Write) -> Applied:
        """Change the expiry time in place, so that contexts which cover the value still match.

        No new sibling carries the write id, so the write needs a receipt to recognize a retry.
        """
        held, now_ms = self._record, self._limits.now_ms
        if not held.values(now_ms):
            raise self._condition_failed("the key has no value")
        timestamp = self._clock.after(held.expiry_timestamp())
        self._record = with_new_expiry(held, timestamp, write.expires_ms, now_ms)
        self._renumber()
        receipt = WriteReceipt(write.write_id, timestamp, self._record.vector.number)
        self._receipts.add(receipt)
        return _applied(receipt, write)

    def _ensure_own_number(self) -> None:
        """Give the record a number from this ballot, so that no older proposal can replace it."""
        if not self._proposer.has_issued(self._record.vector.number):
            self._renumber()

    def _renumber(self) -> None:
        """Give the record a new number from this ballot, so that it replaces older versions."""
        dot = Dot(ORDERED, 0, self._proposer.issue())
        self._record = replace(self._record, vector=self._record.vector.with_dot(dot))
        self._is_changed = True

    def _check(self) -> None:
        self._receipts._check()
        record, held = self._record, EMPTY if self._held is None else decode_record(self._held)
        replace(record, retired=())._check()  # The receipts replace that field.
        if self._is_changed:
            assert self._proposer.has_issued(record.vector.number), "a change needs a new number"
            assert record.vector.number > held.vector.number, "numbers rise"
        else:
            assert record == held, "an unnumbered change would never be proposed"
        assert self._receipts.floor >= Receipts(held.retired).floor, "a key's floor never falls"


def visible(record: bytes | None, now_ms: int) -> bytes | None:
    """Return an encoded record as clients see it."""
    if record is None:
        return None
    outline = decode_outline(record)
    if _visible(outline, now_ms) is outline:
        return record
    return encode_record(_visible(decode_record(record), now_ms))


def _visible(record: Record, now_ms: int) -> Record:
    """Return the record without its receipts. If it has no value, keep only its number.

    Clients derive their context from this record. A context for a missing key therefore refers to
    no write, and matches whether or not the tombstone has been purged since.
    """
    if not record.values(now_ms):
        return Record(record.vector)
    return replace(record, retired=()) if record.retired else record


def _applied(receipt: WriteReceipt, write: Write) -> Applied:
    """Build the result of an applied write from its receipt, the same for every attempt."""
    vector = VersionVector((Dot(ORDERED, 0, receipt.number),))
    seen = () if write.value is None else (attempt_of(receipt.timestamp, receipt.write_id),)
    return Applied(Context(vector, receipt.timestamp, seen), receipt.amount)


def unchanged_since(number: int) -> Applied:
    """Return the result of a transaction's check, whose context has only a record number."""
    return Applied(Context(VersionVector((Dot(ORDERED, 0, number),)), 0, ()), 0)


def needs_no_record(write: Write, *, is_rejected: bool) -> bool:
    """Return whether a request for a key without a record may leave the key without one.

    Such a request has changed nothing, so it can be answered like a get. A retry needs a receipt,
    because its first attempt may arrive after another client has created the key.
    """
    if write.step is not None:
        return write.step.kind == "check" or (write.step.kind == "hold" and is_rejected)
    return not write.retried and (is_rejected or (write.value is None and not write.needs_record))


def context_of(write: Write) -> Context:
    """Return the decoded context of a write. Raises `InvalidRequest`."""
    sent = write.context
    return decode_context(sent) if isinstance(sent, bytes) else sent or NOTHING_SEEN


def is_conditional(write: Write) -> bool:
    """Return whether a write needs its context to match."""
    return not (write.is_last_alone or write.data_type)
