"""`Bucket.update`: read a key, apply a function, and write the result with a compare-and-set.

Updates of one client take turns and share reads and writes
(`dynamo_py.client.updates.update_queue`). Different clients compete, and the loser backs off
(`dynamo_py.client.updates.backoff`).

The updates that share one read and one write form a *round*. Its *draft* is the value to be
written, which each update changes in turn. A *ticket* is an update's place in the key's queue.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from copy import copy
from functools import partial
from typing import Any, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, decode_outline, decode_record, has_fields
from dynamo_py.causality.field_changes import Baseline, FieldChange, split_context
from dynamo_py.causality.inherited_expiry import encoded_inheritance
from dynamo_py.causality.siblings import IF_NOT_EXPIRED, NEVER_EXPIRES, TIMES_FIELD, TYPE_FIELD
from dynamo_py.causality.visibility import live_values
from dynamo_py.client import strong
from dynamo_py.client.properties import TtlLike, ttl_ms
from dynamo_py.client.results import (
    Context,
    Fetched,
    Stored,
    Updated,
    nothing_deleted,
    plain_context,
    updated,
)
from dynamo_py.client.routing.requests import TIMEOUT_S, Countdown, Requests, expected
from dynamo_py.client.routing.side_writes import (
    Watch,
    note_side_write,
    refuse_repetition,
    watches,
    watches_of,
)
from dynamo_py.client.siblings import resolved
from dynamo_py.client.timeouts import Patience
from dynamo_py.client.updates import backoff
from dynamo_py.client.updates.by_field.edits import prepared_update, with_change
from dynamo_py.client.updates.by_field.notes import noted
from dynamo_py.client.updates.by_field.puts import after_defaults
from dynamo_py.client.updates.by_field.reads import StoredVersion, digests_as_read, stored_version
from dynamo_py.client.updates.deletes import confirm_deletion
from dynamo_py.client.updates.expiry import (
    UNSPECIFIED,
    expiry_timestamp_in,
    has_expired_value,
    lifetime_of,
    record_in,
    ttl_of,
)
from dynamo_py.client.updates.update_queue import (
    STALL_S,
    Draft,
    NextStep,
    Round,
    Ticket,
    UpdateQueues,
)
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.markers import DELETE, UNCHANGED
from dynamo_py.client.values.origins import Origins
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    SiblingsFound,
    UnreadableValue,
    WrongState,
    naming_key,
    with_final_outcome,
)
from dynamo_py.resolve import Resolver
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.terms import HEADER_INDEX

TICK_S = 0.001
"""Added to a wait that should last until the timeout, so that rounding cannot end it early."""
MERGE_PAUSE_S = 0.02
"""Initial upper bound of the pause between attempts to merge siblings. It doubles each time."""
ABANDONED_POLL_S = 0.05
"""Maximum interval at which a get checks whether the write of a cancelled update has ended."""
_FORMAT_FIELDS = (TIMES_FIELD, TYPE_FIELD, "ce")
"""The named fields that hold only for the old value's bytes. The last is its Content-Encoding."""
DROPPED_TERMS = (
    "siblings have different X-Riak-Index headers, and an update keeps the newest ones: write the"
    " key again over HTTP if they do not fit the merged value"
)

log = get_logger("dynamo_py.client.updates.update")

_changing: ContextVar[Ticket | None] = ContextVar("changing", default=None)
"""The update whose ``change`` function is currently running in this thread or task."""


class SendWrite(Protocol):
    """A function that sends a put, or a delete if ``data`` is None."""

    def __call__(
        self,
        key: str | bytes,
        data: bytes | None,
        context: bytes,
        quorum: wire.Quorum,
        timeout: float,
        *,
        ttl_ms: int,
        is_change: bool,
        expires_ms: int | None,
        expiry_seen: int | None,
        change: FieldChange | None,
        metadata: dict[str, bytes],
        inherited_expiry: bytes,
    ) -> Awaitable[Stored]:
        """With ``is_change``, raise `ConditionFailed` if the key was written since ``context``."""
        ...


class Target(Struct, frozen=True):
    """A key, and the functions with which its `Bucket` reads and writes it."""

    key: str | bytes
    routing_key: bytes
    is_strong: bool
    properties: BucketProperties
    codec: Callable[[], Codec]
    fetched: Callable[[str | bytes, wire.Fetched], Fetched]
    undecoded: Callable[[str | bytes, wire.Fetched], Fetched]
    encoded: Callable[[Any, Sequence[bytes], Origins | None], bytes]
    """Encodes a value, given the encoded values that it replaces and its objects' origins."""
    write: SendWrite
    has_new_codec: Callable[[Codec, Countdown], Awaitable[bool]]
    """Asks the cluster whether the bucket's codec differs from the given codec."""


class _ByField(NamedTuple):
    """The object that an update changes, in a bucket that merges by field."""

    baseline: Baseline
    stored: StoredVersion | None


class Update:
    """One call of `Bucket.update`."""

    def __init__(
        self,
        requests: Requests,
        queues: UpdateQueues,
        target: Target,
        change: Callable[[Any], Any],
        resolve: Resolver | None,
        ttl: TtlLike,
        timeout_s: float,
    ) -> None:
        self._requests = requests
        self._queues = queues
        self._target = target
        self._change = change
        self._resolve = resolve
        self._lifetime = lifetime_of(ttl)
        self._left = Countdown(requests, timeout_s)
        self._timeout_s = timeout_s
        self._ticket = Ticket(self._left)
        self._error: Exception | None = None
        """The exception that ``change`` raised for a draft. It is re-raised once the draft is
        stored."""
        self._value: Any = None
        """The value in this update's latest draft."""
        self._deletes_nothing = False
        """Whether this update's latest draft deletes only values that have already expired."""
        self._origins: Origins | None = None
        """The objects of the value that the function has last received."""
        self._field_change: FieldChange | None = None
        """The record of changed fields in the draft that has this update's value."""
        self._kept: Fetched | None = None
        """The read whose value the function has left `UNCHANGED`."""
        self._version_read: tuple[bytes, int] | None = None
        """The context and the expiry stamp of this update's latest read."""
        self._enclosing = watches_of(requests.writes.destination) if watches.get() else ()
        self._watch: Watch | None = None
        """The watch of the function's latest run. One run may change the key with a separate call,
        for example to create it, but a retry must not repeat that."""

    async def run(self, *, merges_siblings: bool) -> Updated:
        """Apply the change exactly once, and return the result of the write with the new value."""
        done = await self._apply(merges_siblings=merges_siblings)
        return updated(with_change(done, self._field_change), self._value)

    async def _apply(self, *, merges_siblings: bool) -> Stored:
        """Join the key's queue, follow its steps, and return the result of the write."""
        ticket = self._ticket
        outer = _changing.get()
        # An update called from inside another update's function must not queue, because the outer
        # update holds the turn. `changing_since_s` is finite only while that function runs.
        is_nested = outer is not None and outer.changing_since_s != math.inf
        self._queues.join(self._target.routing_key, ticket, is_private=is_nested)
        unwritten = None  # The read, if the update ends without a write.
        try:
            while (step := ticket.step) is not NextStep.DONE:
                if step is NextStep.CHANGE:
                    if (unwritten := await self._take_turn()) is not None:
                        break
                elif step is NextStep.WAIT:
                    await self._wait()
                elif len(ticket.queue.round.members) > 1:
                    await self._requests.runtime.run_to_end(
                        self._write
                    )  # Other updates share this write.
                else:
                    await self._write()
        except BaseException:
            ticket.queue.leave(ticket)
            raise
        finally:
            if watches.get():
                self._report_side_write()
        if self._kept is not None:  # The function has returned `UNCHANGED`.
            return nothing_deleted(self._kept)
        if unwritten is not None:  # The function has deleted a key that has no value.
            key, properties = self._target.routing_key, self._target.properties
            await confirm_deletion(
                self._requests, key, unwritten, wire.Quorum(), properties, timeout_s=self._left()
            )
            return nothing_deleted(self._target.undecoded(self._target.key, unwritten))
        done = self._result()
        if not ticket.has_changed or self._deletes_nothing:
            # Report that this update changed no value, although its round has written.
            return replace(done, acked=(), hinted=(), siblings_count=0, primaries=0)
        # Siblings of a value that merges by field need no further write: reads merge them.
        if not merges_siblings or done.siblings_count < 2 or self._field_change:
            return done
        try:
            return await self._merge_siblings(done)
        except DynamoError as error:
            # The update itself was written, even though merging the siblings failed.
            raise with_final_outcome(error, has_earlier_attempt=True) from None

    def _report_side_write(self) -> None:
        """Report this update to enclosing functions, because another task may have sent it."""
        result = self._ticket.result
        is_rejected = isinstance(result, DynamoError) and result.outcome == "not_applied"
        is_sent = result is not None or self._ticket.queue.round.sent_s is not None
        if self._ticket.has_changed and is_sent and not is_rejected:
            note_side_write(self._requests.writes.destination, (self._target.routing_key,))

    def _result(self) -> Stored:
        """Return the result of the round's write, or raise the write's or the function's error."""
        result, error = self._ticket.result, self._error
        try:
            if isinstance(result, DynamoError):
                raise result
            if error is not None:
                raise error
            assert result is not None, "the round has ended"
            return result
        finally:
            # The traceback refers to this object, and that cycle would keep the values in memory.
            result = error = self._ticket.result = self._error = None

    async def _wait(self) -> None:
        """Wait a while for the queue to set the next step, or raise `DeadlineExceeded`."""
        ticket, left_s = self._ticket, self._left()
        if ticket.wakeup is None:
            # Return without waiting. Another thread may have set the next step before there was a
            # wakeup to signal, so the caller has to check the step again.
            ticket.wakeup = self._requests.runtime.wakeup()
        elif not left_s and ticket.queue.expire(ticket):
            raise self._timed_out()
        else:
            # Even after its timeout, an update waits for a write in flight that contains its
            # change.
            await ticket.wakeup.wait(min(left_s + TICK_S, STALL_S) if left_s else STALL_S)
            if ticket.step is NextStep.WAIT:
                ticket.queue.skip_stalled()

    async def _take_turn(self) -> wire.Fetched | None:
        """Apply the user's function. Return the read only if the update ends without a write."""
        ticket = self._ticket
        queue = ticket.queue
        current = queue.round
        is_first_attempt_in_queue = ticket.number == 1 and not queue.conflicts
        if not is_first_attempt_in_queue:
            await self._back_off(current)
        if current.read is None:
            # Only updates that have arrived before the read starts may use its result.
            arrivals = queue.arrivals
            current.started_s = self._requests.monotonic()
            current.read = await self._read()
            current.arrivals_before_read = arrivals
        has_timed_two_writes = queue.last_writes_s[0] != 0
        if has_timed_two_writes and self._is_too_late_to_write():
            raise self._timed_out()
        draft = current.draft
        # Discard the results of this update's previous attempt.
        self._error = self._value = self._field_change = None
        self._deletes_nothing = False
        ticket.changing_since_s = self._requests.monotonic()
        token = _changing.set(ticket)
        try:
            # The round's first change starts from the stored value, and later ones from the draft.
            if draft is None:
                found = self._target.fetched(self._target.key, current.read)
                changed = self._change_stored(found, current.read)
                if changed is None:
                    queue.leave(ticket)
                    return current.read
            else:
                changed = self._change_draft(draft)
        finally:
            _changing.reset(token)
        if queue.is_inherited:  # The function has forked, and this is the child.
            self._queues.adopt(ticket)
        ticket.queue.changed(ticket, changed)
        return None

    async def _back_off(self, current: Round) -> None:
        """Pause after a conflict. Raises `DeadlineExceeded` if no time is left for an attempt."""
        queue = self._ticket.queue
        if current.draft is not None:  # The round's first update has already backed off.
            return
        if self._left() <= backoff.reserve_s(queue.attempt_s):
            raise self._timed_out()
        # Pause before the read, so that the read is as fresh as possible for the write.
        if current.backs_off and current.read is None:
            pause_s = backoff.pause_s_max(queue.conflicts, queue.attempt_s, self._left())
            await self._requests.pause(pause_s)

    def _is_too_late_to_write(self) -> bool:
        """Return whether the timeout would cut off the write, including other updates' changes."""
        last_writes_s = self._ticket.queue.last_writes_s
        return self._left() <= backoff.write_reserve_s(last_writes_s, self._timeout_s or TIMEOUT_S)

    async def _read(self) -> wire.Fetched:
        requests = self._requests
        message = wire.Get(self._target.routing_key, wire.Quorum(), requests.ring_digest, None)
        return expected(wire.Fetched, await requests.ask(message, timeout_s=self._left()), message)

    def _call(self, value: Any) -> Any:
        """Run the user's function once, and return its result."""
        self._watch = watch = Watch(self._requests.writes.destination, self._watch)
        watch.read.add(self._target.routing_key)
        self._origins = self._target.codec().origins_in(value)
        with watch:
            changed = _checked(self._change(value))
        if self._enclosing and changed is not UNCHANGED:
            # Check this here, because an unrelated task may send the write.
            refuse_repetition(self._enclosing, (self._target.routing_key,))
        return changed

    def _change_stored(self, found: Fetched, read: wire.Fetched) -> Draft | None:
        """Apply the user's function to the stored value, and return the draft to write.

        Returns None if the function returns `UNCHANGED`, or deletes a key that has no value. An
        expired value is deleted, because another replica may have extended it.
        """
        _refuse_data_type(found)
        if self._target.is_strong and len(found.siblings) > 1 and not found.are_equal:
            raise strong.siblings_from_before(found.key, len(found.siblings))
        value = self._call(resolved(found, self._resolve))
        if value is UNCHANGED:
            # Decode the value again, because the function may have modified its argument.
            self._kept = self._target.fetched(self._target.key, read)
            self._value = resolved(self._kept, self._resolve)
            return None
        self._deletes_nothing = value is DELETE and not found.exists
        if self._deletes_nothing and not has_expired_value(read):
            return None
        # Normally, the write must fail if the value has expired since this read. The writing node
        # may, however, have missed an `expire`, or its clock may be ahead, so it could reject every
        # attempt. Drop the check if a read after a rejection finds the key unchanged.
        context, baseline = split_context(found.context.data)
        version = context, expiry_timestamp_in(read)
        is_confirmed = self._ticket.queue.conflicts and version == self._version_read
        self._version_read = version
        before = unchanged_draft(found, read, checks_expiry=found.exists and not is_confirmed)
        # The coordinator may lack this value, unless the bucket is strong or it is the only node.
        if found.exists and not (self._target.is_strong or self._requests.is_single_node):
            values = record_in(read).values(read.now_ms)
            inherited = encoded_inheritance(values, before.expires_ms or NEVER_EXPIRES)
            before = replace(before, inherited_expiry=inherited)
        # The context has a baseline, which describes the fields that were read, only if the bucket
        # merges by field.
        if baseline is None:
            return self._draft(value, before, self._replaced(read))
        before = replace(before, context=after_defaults(before.context, baseline.times.latest))
        stored = stored_version(read, self._target.codec())
        return self._draft(value, before, _ByField(baseline, stored))

    def _change_draft(self, draft: Draft) -> Draft | None:
        """Apply the user's function to the previous update's draft, and return the new draft.

        Returns None if the function leaves the draft as it is, or raises an exception.
        """
        try:
            # Decoding gives the function its own copy of the value, exactly as a read would.
            before = None if draft.data is None else self._decoded(draft.data)
            origin = self._origin_in(draft, before)
            value = self._call(before)
            if value is UNCHANGED:
                self._field_change = draft.change
                self._value = None if draft.data is None else self._decoded(draft.data)
                return None
            if value is DELETE and draft.data is None:
                return None
            return self._draft(value, draft, origin)
        except Exception as error:
            # The function saw a value that is not stored yet, so its error is raised only later.
            self._error = error
            return None

    def _origin_in(self, draft: Draft, value: Any) -> Sequence[bytes] | _ByField:
        """Describe the draft's value anew, because the previous update may have another model."""
        if draft.data is None:
            return ()
        codec = self._target.codec()
        if draft.change is None or (digests := digests_as_read(codec, value, draft.data)) is None:
            return (draft.data,)
        times = draft.change.result.times
        baseline = noted(Baseline(times, digests), codec, draft.data)
        return _ByField(baseline, StoredVersion(draft.data, times, [draft.data]))

    def _decoded(self, data: bytes) -> Any:
        try:
            return self._target.codec().decode(data)
        except UnreadableValue as error:
            raise naming_key(error, self._target.key) from error.__cause__

    def _replaced(self, read: wire.Fetched) -> Sequence[bytes]:
        """Return the encoded values that the update is based on, if the codec needs them."""
        if self._target.codec().keep_unknown is None or read.record is None:
            return ()
        record = decode_record(read.record)
        if len(record.siblings) == 1:  # No resolver is involved, so skip building a whole result.
            return [each.value or b"" for each in record.values(read.now_ms)]
        return self._target.undecoded(self._target.key, read).values

    def _draft(self, value: Any, before: Draft, origin: Sequence[bytes] | _ByField) -> Draft:
        """Return the draft that stores ``value``. Without a new TTL, it keeps the expiry time.

        ``before`` supplies the context and the expiry time. Unless the bucket merges by field,
        ``origin`` holds the stored values whose unknown fields are kept.
        """
        if value is DELETE:
            return Draft(data=None, ttl_ms=0, context=before.context)
        change = None
        if isinstance(origin, _ByField):
            data = self._target.encoded(value, (), None)
            codec = self._target.codec().for_edit(self._origins, value)
            data, change = prepared_update(codec, *origin, value, data)
        else:
            data = self._target.encoded(value, origin, self._origins)
        # Decode the value again, so that the caller gets it as a read would return it.
        self._value = self._decoded(data)
        self._field_change = change
        draft = replace(before, data=data, change=change)
        lifetime = self._lifetime
        # The bucket's TTL restarts for an expiring value, but a permanent one stays permanent.
        if lifetime is not UNSPECIFIED or (draft.ttl_ms and self._target.properties.ttl_ms):
            # This special `expiry_seen` makes the put fail if the value has expired meanwhile.
            seen = IF_NOT_EXPIRED if draft.checks_expiry else None
            if seen is None and lifetime is UNSPECIFIED:
                seen = draft.expiry_seen  # A concurrent `expire` still wins over the bucket's TTL.
            return replace(
                draft, ttl_ms=lifetime.ttl_ms, expiry_seen=seen, expires_ms=lifetime.expires_ms
            )
        return draft

    async def _write(self) -> None:
        """Write the round's draft, and report the result to the queue."""
        queue = self._ticket.queue
        key = self._target.key
        # After a conflict, only the updates that have arrived by now may use the rejection's state.
        arrivals = queue.arrivals
        draft = queue.start_write()
        if draft is None:
            return
        try:
            done = await self._put(draft, is_change=True)
        except ConditionFailed as error:
            if error.outcome == "unknown":
                # A retry was rejected, but an earlier attempt may have been applied. Running the
                # functions again could apply their changes twice.
                queue.failed(partial(_may_be_changed, key), is_applied_maybe=True)
            else:
                queue.conflicted(strong.found_by(error), arrivals)
        except DynamoError as error:
            queue.failed(partial(copy, error), is_applied_maybe=error.outcome == "unknown")
        else:
            # Only the update with the last change gets the new context. The others get the context
            # of the read, because they must not replace later changes that they have not seen.
            queue.stored(done, lambda: replace(done, context=Context(draft.context)))

    def _put(self, draft: Draft, *, is_change: bool) -> Awaitable[Stored]:
        """Send ``draft``. With ``is_change``, fail if the key was written since the read."""
        return self._target.write(
            self._target.key,
            draft.data,
            draft.context,
            wire.Quorum(),
            self._left(),
            ttl_ms=draft.ttl_ms,
            is_change=is_change,
            expires_ms=draft.expires_ms,
            expiry_seen=draft.expiry_seen,
            change=draft.change,
            metadata=draft.metadata,
            inherited_expiry=draft.inherited_expiry,
        )

    async def _merge_siblings(self, done: Stored) -> Stored:
        """Put the merged value until the key has no siblings, or another client has merged them.

        This is needed only for nodes before release 0.3, which store a conflicting update as a
        sibling instead of rejecting it.
        """
        key = self._target.key
        merge_backoff = Backoff(MERGE_PAUSE_S, backoff.PAUSE_S_MAX)
        while done.siblings_count > 1:
            read = await self._read()
            found = self._target.fetched(key, read)
            if len(found.siblings) < 2:
                return replace(done, siblings_count=1)
            value = resolved(found, self._resolve)
            if self._left() <= merge_backoff.pause_s:
                raise SiblingsFound(
                    f"{key!r} still has several values: other clients go on writing it. Give this"
                    " call more time, or use a counter, a set or a map",
                    count=done.siblings_count,
                )
            merged = self._draft(value, unchanged_draft(found, read), self._replaced(read))
            done = await self._put(merged, is_change=False)
            if done.siblings_count > 1:
                await self._requests.pause(merge_backoff.take_pause_s())
        return done

    def _timed_out(self) -> DeadlineExceeded:
        key = self._target.key
        reason = (
            f"other clients have written {key!r} each time since it was read"
            if self._ticket.queue.conflicts
            else f"this update timed out while it waited for earlier updates of {key!r}"
        )
        return DeadlineExceeded(
            f"{reason}: give this call more time, or use a counter, a set or a map",
            outcome="not_applied",
        )


async def wait_for_abandoned(
    requests: Requests, queues: UpdateQueues, key: bytes, timeout_s: float
) -> float:
    """Wait until no cancelled update of ``key`` is being written, and return the seconds left.

    A get of a strong key needs this for its guarantee: if the get does not show a cancelled change,
    that change will never be applied.
    """
    has_ended = queues.abandoned_write(key)
    if has_ended is None:
        return timeout_s
    left = Countdown(requests, float(timeout_s) if type(timeout_s) is Patience else timeout_s)
    while not has_ended():
        if not left():
            text = "a cancelled update of this key is still being written: try again"
            raise DeadlineExceeded(text, outcome="not_applied")
        await requests.pause(min(ABANDONED_POLL_S, left() + TICK_S))
    return left()


def _checked(value: Any) -> Any:
    if value is None:
        raise InvalidRequest(
            "the function given to update returned None: have it return the new value, or"
            " dynamo_py.DELETE or dynamo_py.UNCHANGED"
        )
    return value


def _may_be_changed(key: str | bytes) -> NodeUnavailable:
    return NodeUnavailable(
        f"the node that was to change {key!r} has not answered, and others have written it since:"
        " read it to see whether the change was made",
        outcome="unknown",
    )


def unchanged_draft(found: Fetched, read: wire.Fetched, *, checks_expiry: bool = False) -> Draft:
    """Return a draft without data that has the context, expiry time and metadata of a read.

    The TTL is the longest remaining TTL of the visible values, or 0 if any of them never expires.
    """
    left_ms = ttl_ms(ttl_of(found))
    # Stamps and metadata are named fields, so a record without any need not be decoded.
    record = decode_outline(read.record) if read.record and has_fields(read.record) else EMPTY
    # With this, a node notices an `expire` that follows the read, and keeps its expiry time.
    expiry_seen = record.expiry_timestamp() if found.exists else None
    expires_ms = None
    if found.exists:  # An exact time also keeps the bucket's TTL away from a permanent value.
        expires_ms = read.now_ms + left_ms if left_ms else NEVER_EXPIRES
    metadata = _metadata(found, record, read.now_ms) if found.exists and record.siblings else {}
    context = plain_context(found)
    return Draft(None, left_ms, context, expiry_seen, expires_ms, checks_expiry, None, metadata)


def _metadata(found: Fetched, record: Record, now_ms: int) -> dict[str, bytes]:
    """Return the named fields of the newest value, or those that a merge by field shows."""
    every = [each.value_fields for each in live_values(record, now_ms)]
    kept = every if any(TIMES_FIELD in each for each in every) else every[-1:]
    metadata = {
        name: data for each in kept for name, data in each.items() if name not in _FORMAT_FIELDS
    }
    is_newest_chosen = found.chosen and found.chosen[0] is found.siblings[-1]
    if len(every) > 1 and not is_newest_chosen:
        terms = (
            item for each in every for item in each.items() if item[0].startswith(HEADER_INDEX)
        )
        if any(metadata.get(name) != data for name, data in terms):
            log.warning(DROPPED_TERMS, key=found.key)
    return metadata


def _refuse_data_type(found: Fetched) -> None:
    for sibling in found.siblings:
        if sibling.type:
            call = "set_of" if sibling.type == "set" else sibling.type
            raise WrongState(
                f"{found.key!r} holds a {sibling.type}: change it by bucket.{call}({found.key!r})"
            )
