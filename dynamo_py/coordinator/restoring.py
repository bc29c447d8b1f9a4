"""Makes keys what they were when a backup was taken.

The table of ``dyn-cli restore``: what the key has now, and what becomes of it.

    deleted, expired, or never there    as in the backup
    written later than the backup's     stays; with ``since`` as in the backup
    written earlier                     as in the backup

Earlier and later go by hybrid time, since version vectors are trimmed and no longer tell what a
record of last month has seen. A key is written in one step, with all its siblings, and only as long
as nobody else writes to it: else it is looked at again.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Record,
    Sibling,
    SiblingWithFields,
    decode_record,
    encode_context,
    timestamp_at,
)
from dynamo_py.cluster.buckets import apply_write_defaults
from dynamo_py.coordinator.bulk import ALONE_AT_ONCE, Outcome, Outcomes, raise_if_refused
from dynamo_py.coordinator.coordinator import Coordinator, KeyRequest
from dynamo_py.coordinator.put import PutRequest
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    without_frames,
)
from dynamo_py.replica.writes import Write
from dynamo_py.runtime.lifetimes import for_each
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
)
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import VALUES_MAX, Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.failures import to_message

LOOKS_MAX = 5
"""How often a key is looked at that others write to meanwhile."""


class Restorer:
    """Carries out `RestoreMany`."""

    def __init__(
        self,
        coordinator: Coordinator,
        monotonic: Callable[[], float],
    ) -> None:
        self._coordinator = coordinator
        self._monotonic = monotonic
        self._wall_ms = coordinator.wall_ms

    async def restore(self, message: RestoreMany, *, deadline: float) -> RestoredMany:
        """Restore each key; one that fails keeps no other from being restored."""
        if len(message.saved) > VALUES_MAX:
            raise InvalidRequest(f"{len(message.saved)} keys at once: at most {VALUES_MAX}")
        outcomes: dict[int, int | DynamoError] = {}
        left = dict(enumerate(message.saved))
        for _ in range(LOOKS_MAX):
            outcomes |= await self._restore_strong(left, message, deadline)
            if others := {n: saved for n, saved in left.items() if not is_strong(saved.key)}:
                outcomes |= await self._restore(others, message, deadline)
            changed = {n for n in left if isinstance(outcomes[n], ConditionFailed)}
            left = {n: left[n] for n in changed}
            if not left:
                break
        raise_if_refused(outcomes.values())
        ordered = [outcomes[n] for n in range(len(message.saved))]
        return RestoredMany(
            [None if isinstance(each, DynamoError) else each for each in ordered],
            [to_message(each) for each in ordered if isinstance(each, DynamoError)],
            timestamp_at(self._wall_ms()),
        )

    async def _restore(
        self, saved: dict[int, SavedKey], message: RestoreMany, deadline: float
    ) -> dict[int, int | DynamoError]:
        """Look at these keys once, and write those that are to change."""
        view = self._coordinator.view
        partitions = {number: view.partition_of(each.key) for number, each in saved.items()}
        outcomes: dict[int, int | DynamoError] = {}
        writes: dict[int, Write] = {}
        for number, found in (await self._read(saved, partitions, message, deadline)).items():
            if isinstance(found, DynamoError):
                outcomes[number] = found
                continue
            assert isinstance(found, Fetched), "a get is answered by nothing else"
            record = EMPTY if found.record is None else decode_record(found.record)
            wanted = _alive(saved[number].values, self._wall_ms())
            kept = self._kept(saved[number], wanted, record, message)
            if kept is None:
                writes[number] = _write(saved[number].write_id, wanted, record, message.since)
            else:
                outcomes[number] = kept
        written = Outcomes(len(writes))
        properties_of = view.buckets.properties_of_key
        puts = [
            PutRequest(
                partitions[number],
                key := saved[number].key,
                write,
                apply_write_defaults(properties_of(key), Quorum()),
                answer,
            )
            for (number, write), answer in zip(writes.items(), written.answers(writes), strict=True)
        ]
        if puts:
            wait_s = max(0.0, deadline - self._monotonic())
            self._coordinator.puts.begin(view, puts, wait_s=wait_s)
        await written.wait()
        for number, outcome in written.items():
            assert isinstance(outcome, Stored | DynamoError), "a put is answered by nothing else"
            outcomes[number] = RESTORED if isinstance(outcome, Stored) else outcome
        return outcomes

    async def _restore_strong(
        self, saved: dict[int, SavedKey], message: RestoreMany, deadline: float
    ) -> dict[int, int | DynamoError]:
        """As `_restore` for those in strong buckets, of which each is decided by itself."""
        outcomes: dict[int, int | DynamoError] = {}

        async def restore(number: int) -> None:
            outcomes[number] = await self._restore_one(saved[number], message, deadline)

        strong = [number for number, each in saved.items() if is_strong(each.key)]
        await for_each(strong, restore, at_once=ALONE_AT_ONCE)
        return outcomes

    async def _restore_one(
        self, saved: SavedKey, message: RestoreMany, deadline: float
    ) -> int | DynamoError:
        try:
            get = Get(saved.key, Quorum(), message.ring)
            found = await self._coordinator.carry_out(get, deadline=deadline)
            assert isinstance(found, Fetched), "a get is answered by nothing else"
            record = EMPTY if found.record is None else decode_record(found.record)
            now_ms = self._wall_ms()
            wanted = _alive(saved.values, now_ms)
            kept = self._kept(saved, wanted, record, message)
            if kept is not None:
                return kept
            value, *others = wanted
            if others:
                raise InvalidRequest(
                    "this key had siblings, and a strong bucket keeps none: restore it into another"
                    " bucket"
                )
            put = Put(
                saved.key,
                value.value,
                encode_context(_seen(record, message.since)),
                _write_id(saved.write_id, 0, record),
                0,
                Quorum(),
                message.ring,
                ttl_ms=value.expires_ms - now_ms if value.expires_ms else 0,
                fields=value.fields,
            )
            await self._coordinator.carry_out(put, deadline=deadline)
        except DynamoError as error:
            return without_frames(error)
        return RESTORED

    async def _read(
        self,
        saved: dict[int, SavedKey],
        partitions: dict[int, int],
        message: RestoreMany,
        deadline: float,
    ) -> dict[int, Outcome]:
        """What a quorum has of these keys."""
        found = Outcomes(len(saved))
        gets = [
            KeyRequest(partitions[number], Get(each.key, Quorum(), message.ring), answer)
            for (number, each), answer in zip(saved.items(), found.answers(saved), strict=True)
        ]
        self._coordinator.begin(gets, wait_s=max(0.0, deadline - self._monotonic()))
        await found.wait()
        return found

    def _kept(
        self, saved: SavedKey, wanted: list[SavedValue], held: Record, message: RestoreMany
    ) -> int | None:
        """The outcome where the key stays as it is; None if it is to have the ``wanted`` values."""
        if not wanted:
            return EXPIRED
        values = held.values(self._wall_ms())
        if not values:
            return ABSENT if message.is_trial else None
        written = max(sibling.timestamp for sibling in values)
        if written > message.since and [_saved(sibling) for sibling in values] == wanted:
            return SAME
        if written > saved.timestamp and (message.is_trial or not message.since):
            return YOUNGER
        if written > message.since > 0:
            return YOUNGER
        return OLDER if message.is_trial else None


def _write(write_id: bytes, wanted: list[SavedValue], held: Record, since: int) -> Write:
    """The write that gives a key the ``wanted`` values in place of what was ``held``."""
    seen = _seen(held, since)
    first, *others = (
        Write(
            seen,
            value.value,
            _write_id(write_id, number, held),
            False,
            value.expires_ms,
            fields=value.fields,
            if_unchanged=True,
        )
        for number, value in enumerate(wanted)
    )
    return replace(first, siblings=tuple(others)) if others else first


def _seen(held: Record, since: int) -> Context:
    """The context of a write that replaces ``held``, and is later than ``since`` by any clock.

    What is earlier is deleted in the end, as a key that is not in the backup.
    """
    seen = NOTHING_SEEN if held is EMPTY else held.context()
    return replace(seen, timestamp=since) if since > seen.timestamp else seen


def _alive(values: list[SavedValue], now_ms: int) -> list[SavedValue]:
    return [value for value in values if not 0 < value.expires_ms <= now_ms]


def _write_id(write_id: bytes, number: int, held: Record) -> bytes:
    """The id of one sibling's write. The first has that of its key: most keys have no other.

    An id that ``held`` knows would be taken for a repetition, though that value was deleted since.
    """
    salt = number.to_bytes(4, "big")
    found = blake2b(write_id, digest_size=16, salt=salt).digest() if number else write_id
    while held.has_write(found):
        found = blake2b(found, digest_size=16, person=b"again").digest()
    return found


def _saved(sibling: Sibling) -> SavedValue:
    fields = dict(sibling.fields) if isinstance(sibling, SiblingWithFields) else {}
    return SavedValue(sibling.value or b"", sibling.expires_ms, fields)
