"""Computes the effect of a transaction's steps on the record of one strong key. Does no I/O.

    step      key       effect
    hold      other     Store an intent, if the condition holds and the key is free.
    decide    anchor    Store the value and a mark, if the condition holds and the key is free.
                        Otherwise, make the write id void.
    abort     anchor    Make the write id void.
    apply     other     Store the pending write, and remove the intent.
    drop      other     Remove the intent.
    forget    anchor    Remove the mark.
    check     any       Report the record's number, if the condition holds and the key is free.

For a step that only reads it, a key is also free while other transactions hold it for reading. No
value changes under any intent, and expiry counts as a change: until the key is released, a value
that has expired stays in the record, and the key answers no request.

Only the first ``decide`` or ``abort`` of a write id has an effect, and later ones repeat its
result. Every step may be delayed and repeated freely.

Readers of a key can see its write id, and could reuse that id in a commit of their own. A step
therefore touches only an entry that also has the same related keys and the same ``writes``.

The *anchor* is the key whose write decides the transaction. An *intent* reserves one of the other
keys. A *mark* on the anchor records the commit until those keys are written. Intents and marks are
the *entries* of a record. A *void* write id is rejected for good.
"""

from __future__ import annotations

from dynamo_py.causality import NOTHING_SEEN, Context, HybridClock
from dynamo_py.causality.intents import (
    CommitMark,
    Intent,
    PendingWrite,
    encode_entries,
    entries_in,
    pending_write_in,
)
from dynamo_py.errors import ConditionFailed, DynamoError, settled
from dynamo_py.requests.coordinator.retries import KeyHeld
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.register import (
    Applied,
    Limits,
    StrongRegister,
    context_of,
    is_conditional,
    unchanged_since,
)
from dynamo_py.requests.strong.transactions.sharing import has_room
from dynamo_py.storage.replica.writes import Write, with_current_expiry
from dynamo_py.wire.peer.transactions import CommitStep

MARKED_BYTES_MAX = 128 * 1024
"""Size of the keys in an anchor's marks at which it counts as held, until some are forgotten."""

_DONE = Applied(NOTHING_SEEN, 0)


class TransactionRegister(StrongRegister):
    """A strong key that has a transaction's entries, or gets a transaction's steps."""

    def __init__(
        self, held: bytes | None, proposer: Proposer, clock: HybridClock, limits: Limits
    ) -> None:
        super().__init__(held, proposer, clock, limits)
        self._intents: dict[bytes, Intent] = {}
        self._pending = pending_write_in(self._record)
        self._marks: dict[bytes, CommitMark] = {}
        for entry in entries_in(self._record):
            if isinstance(entry, Intent):
                self._intents[entry.write_id] = entry
            else:
                self._marks[entry.write_id] = entry

    @property
    def has_readers(self) -> bool:
        """Whether transactions hold the key for reading."""
        return bool(self._intents) and self._pending is None

    def get(self) -> bytes | DynamoError:
        """Like `StrongRegister.get`, but a key that is about to change has to be read again."""
        return KeyHeld(outcome="not_applied") if self._is_changing() else super().get()

    def put(self, write: Write, *, is_admitted: bool) -> Applied | DynamoError:
        """Like `StrongRegister.put`, but ``write`` may be a step."""
        step = write.step
        if step is None:
            if not self._intents:
                return super().put(write, is_admitted=is_admitted)
            # An ordinary put has to wait for the release, unless it has been decided before.
            return self._earlier_result(write) or KeyHeld(outcome="not_applied")
        match step.kind:
            case "hold":
                return self._hold(write, step)
            case "decide" | "abort":
                return self._decide(write, step, may_commit=is_admitted and step.kind == "decide")
            case "apply" if step.writes and self._has_no_trace_of(write):
                return ConditionFailed("the key has lost the intent of a committed write")
            case "apply" | "drop":
                self._release(step)
            case "check":
                self._ensure_own_number()
                conflict = self._conflict(write, context_of(write))
                return conflict or unchanged_since(self._record.vector.number)
            case "forget":
                self._forget(step)
        return _DONE

    def commit_in_batch(self, write: Write) -> bool:
        """Give a ``hold`` or a ``decide`` the effect of its whole transaction, without any entry.

        Return False if the key has a conflict, or may have seen the write id. The caller must
        store the proposals of all keys atomically, and only if all of them have returned True.
        """
        assert write.step is not None
        seen = context_of(write)
        is_new = self._earlier_result(write) is None and not self._is_below_floor(write)
        if not is_new or self._conflict(write, seen):
            return False
        if write.step.writes:
            self._write_value(write, seen)
        return True

    def _hold(self, write: Write, step: CommitStep) -> Applied | DynamoError:
        """Reserve the key with an intent, unless it is held or its condition fails."""
        # The hold is a repetition, and its intent is stored already.
        if self._is_held_for(step):
            return _DONE
        # A delayed hold must not bring back an intent that has been applied.
        if self._earlier_result(write) is not None or self._is_below_floor(write):
            return self._expired()
        seen = context_of(write)
        if conflict := self._conflict(write, seen):
            return conflict
        self._delete_expired()  # The transaction may rely on an expiry that came before its hold.
        intent = Intent(write.write_id, step.related[0], step.writes, step.node)
        self._intents[write.write_id] = intent
        if step.writes:
            expires_ms = with_current_expiry(write, self._record, seen).expires_ms
            self._pending = PendingWrite(write.value, expires_ms, write.value_fields)
        self._renumber()
        return _DONE

    def _decide(self, write: Write, step: CommitStep, *, may_commit: bool) -> Applied | DynamoError:
        """Commit or abort the transaction on its anchor, or repeat an earlier decision."""
        if write.write_id in self._marks:  # Unlike a receipt, a mark is never evicted.
            return _DONE
        if (earlier := self._earlier_result(write)) is not None:
            if may_commit and not write.retried and isinstance(earlier, DynamoError):
                # The id has not expired, so report the abort as a conflict, which clients retry.
                return settled(ConditionFailed("the transaction was aborted", is_held=True))
            return earlier
        if self._is_below_floor(write):
            return self._refuse_below_floor(write)
        # The step is an abort, or its write id is too old or too new.
        if not may_commit:
            return self._make_void(write, self._expired())
        seen = context_of(write)
        if conflict := self._conflict(write, seen):
            return self._make_void(write, conflict)
        if step.writes:
            self._apply(write, seen)
        else:  # The holds will be released, so another attempt must not rely on them.
            self._make_void(write, self._expired())
        # The mark proves the commit until the other written keys (`related`) have been released.
        if step.related:
            self._marks[write.write_id] = CommitMark(write.write_id, step.related)
        return _DONE

    def _release(self, step: CommitStep) -> None:
        """Remove the step's intent. An ``apply`` also stores the intent's pending write."""
        # The step is a repetition, or its hold never succeeded.
        if not self._is_held_for(step):
            return
        del self._intents[step.write_id]
        pending, self._pending = self._pending, None
        if step.kind == "apply" and pending is not None:
            value, expires_ms = pending.value, pending.expires_ms
            write = Write(None, value, step.write_id, False, expires_ms, fields=pending.fields)
            self._apply(write, NOTHING_SEEN)
        else:
            self._renumber()

    def _forget(self, step: CommitStep) -> None:
        if self._marks.get(step.write_id) == CommitMark(step.write_id, step.related):
            del self._marks[step.write_id]
            self._renumber()

    def _has_no_trace_of(self, write: Write) -> bool:
        """Return whether the key certainly has neither the intent nor the result of a write."""
        if write.write_id in self._intents:
            return False
        return self._earlier_result(write) is None and not self._is_below_floor(write)

    def _is_held_for(self, step: CommitStep) -> bool:
        intent, wanted = self._intents.get(step.write_id), (step.related[0], step.writes)
        return intent is not None and (intent.anchor, intent.writes) == wanted

    def _is_changing(self) -> bool:
        """Return whether the release of the key may change its value."""
        if self.has_readers:
            return self._record.has_expired_value(self._limits.now_ms)
        return self._pending is not None

    def _delete_expired(self) -> None:
        if not self._intents:
            super()._delete_expired()

    def _fits_beside_readers(self, write: Write) -> bool:
        step = write.step
        assert step is not None
        if step.writes or step.write_id in self._intents:
            return False
        may_share = self._limits.may_share_holds
        return step.kind != "hold" or has_room(self._intents.values(), may_share=may_share)

    def _conflict(self, write: Write, seen: Context) -> ConditionFailed | None:
        """Return the error if the key is held, has too many marks, or fails its condition."""
        # A pending write comes first, because its transaction may already have committed it.
        marked_bytes = sum(len(key) for mark in self._marks.values() for key in mark.others)
        if self._is_changing() or marked_bytes >= MARKED_BYTES_MAX:
            return ConditionFailed("another transaction holds the key", is_held=True)
        if is_conditional(write) and not self._matches(seen):
            return ConditionFailed("the key has been written since it was read")
        if self._intents and not self._fits_beside_readers(write):
            return ConditionFailed("another transaction holds the key", is_held=True)
        return None

    def _encoded_entries(self) -> tuple[bytes, ...]:
        return encode_entries((*self._intents.values(), *self._marks.values()), self._pending)

    def _check(self) -> None:
        super()._check()
        writes = [each.writes for each in self._intents.values()]
        assert not any(writes) if self._pending is None else writes == [True]
