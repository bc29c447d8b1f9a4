"""Restores keys to the values that they had when a backup was taken.

This module implements the rules of ``dyn-cli restore``:

    current state of the key             result
    deleted, expired, or never written   restored
    written before the backup's value    restored
    written after the backup's value     kept; with ``since``, restored unless written after that

Writes are ordered by their hybrid logical clock timestamps. Version vectors cannot be used, because
they are trimmed, and no longer show which writes a month-old record has seen. A restored value
counts as written at its original time. If both sides have the same write, the later `expire`
decides, unless `has_late_sibling` makes the key newer. Without ``since``, the newer value also
takes the expiry time from an even later `expire` on the other side.

A key is written in one step, with all its siblings, and only if no other client has written to it
since it was read. Otherwise it is read again.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from operator import attrgetter

import trio
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Record,
    Sibling,
    decode_record,
    encode_context,
    timestamp_at,
)
from dynamo_py.causality.field_merge import with_explicit_times
from dynamo_py.causality.late_siblings import has_late_sibling
from dynamo_py.causality.siblings import (
    EXPIRY_FIELD,
    TYPE_FIELD,
    ExpiryStamp,
    is_expire_after,
    last_expire,
)
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.causality.write_ids import ORIGINAL_TIMESTAMP_END, restored_write_id
from dynamo_py.cluster.maps.buckets import apply_write_defaults, is_last_write_wins
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    without_frames,
)
from dynamo_py.requests.coordinator.batch import Outcomes
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.multi_key.bulk import Outcome, raise_if_refused
from dynamo_py.requests.coordinator.put import PutRequest
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.backups import (
    ABSENT,
    EXPIRED,
    OLDER,
    RESTORED,
    SAME,
    YOUNGER,
    RestoredMany,
    RestoreMany,
    SavedKey,
    SavedValue,
    last_saved_expire,
    saved_value,
    without_saved_stamp,
)
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import VALUES_MAX, Get, Put, Quorum
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.keys import split_routing_key, text_or_bytes

ATTEMPTS_MAX = 5
"""Maximum number of attempts to restore a key that other clients keep changing."""
STEP_KEYS = 32
"""Number of keys that are restored per throttle permit."""


class Restorer:
    """Handles `RestoreMany` requests, which restore a batch of keys from a backup."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._wall_ms = coordinator.wall_ms

    async def restore(
        self, message: RestoreMany, *, deadline: float, is_paced: bool
    ) -> RestoredMany:
        """Restore each key. The failure of one key does not stop the others.

        With ``is_paced``, this is background work for the first half of its time.
        """
        if len(message.saved) > VALUES_MAX:
            raise InvalidRequest(f"{len(message.saved)} keys at once: at most {VALUES_MAX}")
        outcomes: dict[int, int | DynamoError] = {}
        remaining = list(enumerate(message.saved))
        pace = self._coordinator.pace if is_paced else None
        halfway_s = trio.current_time() + (deadline - self._coordinator.monotonic()) / 2
        while remaining:
            count = len(remaining)  # Without a permit, all remaining keys form one step.
            if pace is not None:
                with trio.move_on_at(halfway_s):
                    await pace.deferrable_permit()
                    count = STEP_KEYS
            step, remaining = dict(remaining[:count]), remaining[count:]
            for _ in range(ATTEMPTS_MAX):
                outcomes |= await self._restore(step, message, deadline)
                # Read the keys again that another client has written in the meantime.
                step = {n: step[n] for n in step if isinstance(outcomes[n], ConditionFailed)}
                if not step:
                    break
        raise_if_refused(outcomes.values())
        ordered = [outcomes[n] for n in range(len(message.saved))]
        return RestoredMany(
            [None if isinstance(each, DynamoError) else each for each in ordered],
            [to_message(each) for each in ordered if isinstance(each, DynamoError)],
            timestamp_at(self._wall_ms()),
            self._coordinator.view.members.has_transactions,
        )

    async def _restore(
        self, saved: dict[int, SavedKey], message: RestoreMany, deadline: float
    ) -> dict[int, int | DynamoError]:
        """Make one attempt: read these keys, and write the keys that need to change."""
        quorum = Quorum()
        gets = [Get(each.key, quorum, message.ring) for each in saved.values()]
        found = await self._coordinator.get_all(gets, deadline=deadline)
        if self._coordinator.monotonic() >= deadline:
            # A retry may have restored these keys, and clients may have deleted them since.
            late = DeadlineExceeded("the time was up before the write", outcome="not_applied")
            return dict.fromkeys(saved, late)
        own_ms = self._wall_ms()
        now = timestamp_at(own_ms)
        outcomes: dict[int, int | DynamoError] = {}
        writes: dict[int, tuple[bytes, Write]] = {}
        for (number, each), fetched in zip(saved.items(), found, strict=True):
            if isinstance(fetched, DynamoError):
                outcomes[number] = fetched
                continue
            record = EMPTY if fetched.record is None else decode_record(fetched.record)
            # Only the clock of its coordinator decides whether a strong value has expired.
            now_ms = fetched.now_ms if is_strong(each.key) else own_ms
            if len(each.values) > 1 and self._has_expired_winner(each, now_ms):
                outcomes[number] = EXPIRED
                continue
            values = self._values_in(each.key, record, now_ms)
            # Without `since`, the backup is merged with the current data, and the newer side wins.
            # That needs a saved timestamp that is small enough to be stored in a write id.
            is_merge = not message.since and each.timestamp < ORIGINAL_TIMESTAMP_END
            target = _merged(each, values, now_ms) if is_merge else each
            wanted = _unexpired(target.values, now_ms)
            status = _status_if_kept(target, wanted, record, values, message)
            if status is None and is_merge and self._has_late_sibling(each, record, values):
                status = YOUNGER
            if status is None:
                write = _write(target, wanted, record, message, now)
                if is_merge and values:
                    # Yield to an `expire` that arrives between the read and the write.
                    write = replace(write, expiry_seen=record.expiry_timestamp())
                writes[number] = each.key, write
            else:
                outcomes[number] = status
        # Strong keys cannot join the batch, because each needs its own consensus decision.
        strong = {n: writes.pop(n) for n, (key, _) in list(writes.items()) if is_strong(key)}
        written: dict[int, Outcome] = await self._write_together(writes, deadline)

        async def decide(number: int) -> None:
            written[number] = await self._write_strong(*strong[number], message.ring, deadline)

        if strong:
            at_once = self._coordinator.unbatched_max(saved[min(strong)].key)
            await for_each(strong, decide, at_once=at_once)
        for number, outcome in written.items():
            outcomes[number] = outcome if isinstance(outcome, DynamoError) else RESTORED
        return outcomes

    async def _write_together(
        self, writes: dict[int, tuple[bytes, Write]], deadline: float
    ) -> Outcomes:
        """Apply ``writes`` as one batch of puts."""
        view, written = self._coordinator.view, Outcomes()
        properties_of = view.buckets.properties_of_key
        puts = [
            PutRequest(
                number,
                view.partition_of(key),
                key,
                write,
                apply_write_defaults(properties_of(key), Quorum()),
            )
            for number, (key, write) in writes.items()
        ]
        self._coordinator.puts.begin(
            view, puts, written.take, wait_s=self._coordinator.left_s(deadline)
        )
        await written.wait(len(puts))
        return written

    async def _write_strong(self, key: bytes, write: Write, ring: int, deadline: float) -> Outcome:
        """Write one key of a strong bucket, in which each key needs its own consensus decision."""
        if write.siblings:
            name = text_or_bytes(split_routing_key(key)[1])
            return InvalidRequest(
                f"{name!r} had siblings, and a strong bucket keeps none: restore it into another"
                " bucket"
            )
        assert isinstance(write.context, Context)
        # A strong write goes through the usual routing, so turn it into a first attempt (0) of a
        # put.
        put = Put(
            key,
            write.value,
            encode_context(write.context),
            write.write_id,
            0,
            Quorum(),
            ring,
            ttl_ms=max(1, write.expires_ms - self._wall_ms()) if write.expires_ms else 0,
            fields=dict(write.fields),
            expires_ms=write.expires_ms,  # A coordinator of release 0.3 understands only `ttl_ms`.
            expiry_seen=write.expiry_seen,
        )
        try:
            return await self._coordinator.carry_out(put, deadline=deadline)
        except DynamoError as error:
            return without_frames(error)

    def _has_late_sibling(self, saved: SavedKey, held: Record, values: Sequence[Sibling]) -> bool:
        bucket = self._coordinator.view.buckets.properties_of_key(saved.key)
        identify = attrgetter("value", "expires_ms")
        known = map(identify, saved.values)
        times = saved.timestamp, last_saved_expire(saved.values)
        return has_late_sibling(held, values, identify, known, times, is_last_write_wins(bucket))

    def _has_expired_winner(self, saved: SavedKey, now_ms: int) -> bool:
        """Return whether the value that hides its siblings has expired since the client sent it."""
        # The siblings of an imported key have no timestamps, and so no winner.
        if _unexpired(saved.values[-1:], now_ms) or saved.timestamp >= ORIGINAL_TIMESTAMP_END:
            return False
        bucket = self._coordinator.view.buckets.properties_of_key(saved.key)
        return is_last_write_wins(bucket) and all(TYPE_FIELD not in v.fields for v in saved.values)

    def _values_in(self, key: bytes, held: Record, now_ms: int) -> Sequence[Sibling]:
        """Return the live values of ``held``, or none if a later delete hides them from readers."""
        bucket = self._coordinator.view.buckets.properties_of_key(key)
        is_visible = visible_values(held, now_ms, is_last_write_wins(bucket))
        return with_explicit_times(live_values(held, now_ms)) if is_visible else ()


def _status_if_kept(
    saved: SavedKey,
    wanted: list[SavedValue],
    held: Record,
    values: Sequence[Sibling],
    message: RestoreMany,
) -> int | None:
    """Return the status for a key that is left unchanged, or None to write ``wanted`` to it.

    ``held`` is the key's current record, and ``values`` are its live values. ``wanted`` are the
    backup's values that have not expired. A dry run (``message.is_trial``) always gets a status.
    `YOUNGER` and `OLDER` describe the current value, compared with the backup's value.
    """
    if not wanted:
        return EXPIRED
    if held is EMPTY:
        return ABSENT if message.is_trial else None
    since = message.since
    if message.is_once and held.has_write(_write_id(saved.write_id, saved.timestamp, 0)):
        return RESTORED  # An earlier attempt of this request has written the key.
    if not values:
        return ABSENT if message.is_trial else None
    # `written` is when the values were stored. `original` is the same, except that a restored value
    # counts with the time of its original write.
    written = max(sibling.timestamp for sibling in values)
    original = max(sibling.original_timestamp for sibling in values)
    # The two sides are ordered by the time of the write, and then by the time of the last `expire`.
    held_times = (original, last_expire(sibling.original_stamp for sibling in values))
    saved_times = (saved.timestamp, last_saved_expire(wanted))
    is_equal = list(map(saved_value, values)) == list(map(without_saved_stamp, wanted))
    if written > since and is_equal:
        # Rewrite equal values if they are dated earlier than in the backup. Otherwise, a backup
        # from between the two times would win a later merge.
        needs_saved_time = held_times < saved_times and saved.timestamp < ORIGINAL_TIMESTAMP_END
        return None if needs_saved_time and not message.is_trial else SAME
    if held_times > saved_times and (message.is_trial or not since):
        return YOUNGER
    # With `since`, only a write after that time protects the key.
    if since > 0 and written > since:
        return YOUNGER
    return OLDER if message.is_trial else None


def _write(
    saved: SavedKey, wanted: list[SavedValue], held: Record, message: RestoreMany, now: int
) -> Write:
    """Build the write that replaces the record ``held`` with the ``wanted`` values."""
    # If the old cluster's clock was ahead, the value's original time is still in the future. Date
    # this write after that time, so that later writes are newer than the restored value.
    original = saved.timestamp if now < saved.timestamp < ORIGINAL_TIMESTAMP_END else 0
    seen = _replacing_context(held, max(message.since, original))
    seed = saved.write_id
    # `is_once` means that the client never uses a write id twice.
    if is_strong(saved.key) and not message.is_once:
        # The loop below cannot avoid the write ids that a deleted strong key remembers, because a
        # get does not show them. So make the id depend on the key's current context.
        seed = blake2b(seed + encode_context(seen), digest_size=16).digest()
    # A write id that the record knows would be mistaken for a retry, even though that value has
    # since been deleted.
    while True:
        write_ids = [_write_id(seed, saved.timestamp, number) for number in range(len(wanted))]
        if held is EMPTY or not any(map(held.has_write, write_ids)):
            break
        seed = blake2b(seed, digest_size=16, person=b"again").digest()
    writes = [
        Write(
            seen,
            value.value,
            write_id,
            False,
            value.expires_ms,
            fields=value.fields,
            if_unchanged=True,
            is_restore=True,
        )
        for write_id, value in zip(write_ids, wanted, strict=True)
    ]
    return writes[0] if len(writes) == 1 else replace(writes[0], siblings=tuple(writes[1:]))


def _merged(saved: SavedKey, values: Sequence[Sibling], now_ms: int) -> SavedKey:
    """Return the state that a merge of ``saved`` should give a key that has these ``values``.

    This is ``saved``, unless one side has the newer write and the other an even later `expire`.
    """
    wanted = _unexpired(saved.values, now_ms)
    if not (values and wanted):
        return saved
    written = max(each.original_timestamp for each in values)
    held = [_with_stamp(saved_value(each), each.original_stamp) for each in values]
    if written == saved.timestamp:
        return saved
    # Keep the newer side's values. They take their expiry time from the older side if that side's
    # last `expire` came after both the write and the last `expire` of the newer side.
    older, newer = (wanted, held) if saved.timestamp < written else (held, wanted)
    timestamp = max(saved.timestamp, written)
    expire = last_saved_expire(older)
    if not is_expire_after(expire, timestamp, last_saved_expire(newer)):
        return saved
    last = max(older, key=lambda each: last_saved_expire([each]))
    stamp = ExpiryStamp(expire, is_change=True)
    changed = [_with_stamp(each._replace(expires_ms=last.expires_ms), stamp) for each in newer]
    return saved._replace(timestamp=timestamp, values=changed)


def _with_stamp(value: SavedValue, stamp: ExpiryStamp) -> SavedValue:
    return value._replace(fields={**value.fields, EXPIRY_FIELD: stamp.encode()})


def _replacing_context(held: Record, since: int) -> Context:
    """Return the context for a write that replaces ``held`` and is dated after ``since``.

    The date must be later regardless of this node's clock. At the end of a restore, a client of
    release 0.3 deletes all earlier values, because it takes them for keys that are not in its
    backup.
    """
    seen = NOTHING_SEEN if held is EMPTY else held.context()
    return replace(seen, timestamp=since) if since > seen.timestamp else seen


def _unexpired(values: list[SavedValue], now_ms: int) -> list[SavedValue]:
    return [value for value in values if not 0 < value.expires_ms <= now_ms]


def _write_id(seed: bytes, timestamp: int, number: int) -> bytes:
    """Return the write id for one sibling. It encodes the original timestamp, if there is any.

    ``number`` is the sibling's index, which gives each sibling of a key a different id.
    """
    if 0 < timestamp < ORIGINAL_TIMESTAMP_END:
        return restored_write_id(timestamp, int.from_bytes(seed[-4:], "big") + number)
    salt = number.to_bytes(4, "big")
    return blake2b(seed, digest_size=16, salt=salt).digest() if number else seed
