"""The coordinator's state machine for `OverwriteMany`, which replaces the values of many keys.

    read      read the keys from a quorum, unless a get would read only this node's replica
    write     put the values as one batch, with the contexts that the read has found
    finish    write the values that cannot be batched or have to be restarted, one by one

The write starts in the callback of the read, and not in the request's task. It can therefore share
a commit with the records that arrive from the call's other coordinators.

Clients send each value to the arbiter of its key, which orders it against other writes. A counter,
set or map is replaced through its arbiter in any case, because a concurrent change carries the
whole value, and would bring the old contents back.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import (
    NOTHING_SEEN,
    Context,
    decode_outline,
    decode_record,
    encode_context,
)
from dynamo_py.cluster.maps.buckets import apply_read_defaults
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    with_final_outcome,
    without_frames,
)
from dynamo_py.requests.coordinator.bucket_kinds import check_sorted
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.get import GetRequest
from dynamo_py.requests.coordinator.multi_key.bulk import (
    Outcome,
    is_typed,
    put_requests,
    raise_if_refused,
    stored_many,
)
from dynamo_py.requests.coordinator.put import PutRequest
from dynamo_py.requests.coordinator.replicas.quorum import needs_of_get
from dynamo_py.requests.coordinator.retries import Retry, RetryAlone
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Latch
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import (
    VALUES_MAX,
    Fetched,
    Get,
    NewValue,
    OverwriteMany,
    Put,
    Quorum,
    Stored,
    StoredMany,
)
from dynamo_py.wire.keys import SEPARATOR, split_routing_key


class _Portion(NamedTuple):
    """The values of a bulk write that share a bucket, and can be written in a batch."""

    put: Put
    """The put for one of these values, which serves as a template for the others."""
    partitions: dict[int, int]
    """The partition of each value, by its index in the message."""


class BulkOverwrite:
    """Writes the values of one message. The failure of one value does not stop the others."""

    def __init__(self, coordinator: Coordinator, message: OverwriteMany, deadline: float) -> None:
        self._coordinator = coordinator
        self._message = message
        self._deadline = deadline
        self._portions: list[_Portion] = []
        self._read_count = self._batched_count = 0
        self._found: dict[int, Outcome] = {}
        """The outcome of each read, by the index of its value in the message."""
        self._outcomes: dict[int, Outcome] = {}
        """The outcome of each value. It is a `Retry` if the value needs its own put."""
        self._error: Exception | None = None
        """The error that has stopped the batch in a callback."""
        self._has_ended = Latch()
        """Set when the batch has ended, or when the request is cancelled."""

    async def run(self) -> StoredMany:
        """Write each value, and return the reply.

        If all values are rejected because of overload or a disk error, raise that error. See
        `raise_if_refused`.
        """
        count = len(self._message.values)
        if count > VALUES_MAX:
            raise InvalidRequest(f"{count} values at once: at most {VALUES_MAX}")
        try:
            self._read()
            await self._has_ended.wait()
        finally:
            self._has_ended.set()
        if self._error is not None:
            raise self._error
        stored: list[Stored | None] = [
            each for _, each in sorted(self._outcomes.items()) if isinstance(each, Stored)
        ]
        return StoredMany(stored, []) if len(stored) == count else await self._finish()

    # --- the steps, in their order ----------------------------------------------------------------

    def _read(self) -> None:
        coordinator = self._coordinator
        self._portions = list(_portions(coordinator.view, self._message))
        self._batched_count = sum(len(portion.partitions) for portion in self._portions)
        gets = [get for portion in self._portions for get in self._gets(portion)]
        self._read_count = len(gets)
        if gets:
            wait_s = coordinator.left_s(self._deadline)
            coordinator.gets.begin(coordinator.view, gets, self._on_read, wait_s=wait_s)
        else:
            self._write()

    def _on_read(self, numbers: Sequence[int], outcomes: Sequence[Outcome]) -> None:
        self._found.update(zip(numbers, outcomes, strict=True))
        # A cancelled request must not write, because a purge no longer waits for it.
        if len(self._found) == self._read_count and not self._has_ended.is_set:
            try:
                self._write()
            except Exception as error:  # It must not end the link on which the read has arrived.
                self._error = error
                self._has_ended.set()

    def _write(self) -> None:
        coordinator, values = self._coordinator, self._message.values
        wait_s = coordinator.left_s(self._deadline)
        if not wait_s:
            raise DeadlineExceeded("the time was up before anything was written")
        skipped = {
            number: each if isinstance(each, DynamoError) else RetryAlone(outcome="not_applied")
            for number, each in self._found.items()
            if isinstance(each, DynamoError)
            or is_typed(each)
            or _has_write(each, values[number].write_id)
        }
        puts: list[PutRequest] = []
        for put, partitions in self._portions:
            if kept := {n: each for n, each in partitions.items() if n not in skipped}:
                contexts = self._contexts(kept)
                puts += put_requests(coordinator, put, kept, [values[n] for n in kept], contexts)
        self._on_written(list(skipped), list(skipped.values()))
        coordinator.puts.begin(coordinator.view, puts, self._on_written, wait_s=wait_s)

    def _on_written(self, numbers: Sequence[int], outcomes: Sequence[Outcome]) -> None:
        self._outcomes.update(zip(numbers, outcomes, strict=True))
        if len(self._outcomes) == self._batched_count:
            self._has_ended.set()

    async def _finish(self) -> StoredMany:
        message, values, outcomes = self._message, self._message.values, self._outcomes
        # The request can be rejected as a whole only if every value has been tried.
        if len(outcomes) == len(values):
            raise_if_refused(outcomes.values())
        retries = {n: each for n, each in outcomes.items() if isinstance(each, Retry)}
        interrupted = {n for n, each in retries.items() if each.outcome == "unknown"}
        alone = [n for n in range(len(values)) if n not in outcomes or n in retries]

        async def overwrite_alone(number: int) -> None:
            # A try that a placement change interrupted may have left the record on some replica.
            attempt = message.attempt + 1 if number in interrupted else message.attempt
            outcomes[number] = await self._overwrite_alone(_put(message, values[number], attempt))

        if alone:
            at_once = self._coordinator.unbatched_max(values[alone[0]].key)
            await for_each(alone, overwrite_alone, at_once=at_once)
        for number, outcome in outcomes.items():
            if isinstance(outcome, DynamoError) and (message.attempt or number in interrupted):
                outcomes[number] = with_final_outcome(outcome, has_earlier_attempt=True)
        return stored_many(outcomes[number] for number in range(len(values)))

    # --- parts of the steps -----------------------------------------------------------------------

    def _gets(self, portion: _Portion) -> list[GetRequest]:
        """Return a get for each value whose read quorum is more than this node's replica."""
        view, is_voting = self._coordinator.view, self._coordinator.is_voting
        quorum = apply_read_defaults(view.buckets.properties_of_key(portion.put.key), Quorum())
        # Each partition of a ring has the same number of primaries.
        replica_count = len(view.route(next(iter(portion.partitions.values()))).primaries)
        needs_others = max(needs_of_get(quorum, replica_count, view.quorum_max)) > 1
        return [
            GetRequest(number, partition, self._message.values[number].key, quorum, bare=True)
            for number, partition in portion.partitions.items()
            if needs_others or not is_voting(partition)
        ]

    def _contexts(self, partitions: Mapping[int, int]) -> list[Context | None]:
        """Return the context of each write in ``partitions``. None replaces all local versions.

        None is enough if the quorum has found this node's own record, and saves decoding it twice.
        """
        values, found = self._message.values, self._found
        read = {n: (each, values[n].key) for n, each in partitions.items() if n in found}
        own = self._coordinator.own_records(list(read.values()))
        return [
            _seen(found[n]) if n in read and not _has_found(found[n], own.get(read[n])) else None
            for n in partitions
        ]

    async def _overwrite_alone(self, put: Put) -> Outcome:
        """Overwrite one key outside a batch, and return the reply or the error.

        The key is read first, so that the put's context covers its current values. A strong key
        needs no read, because its coordinator can replace the value unconditionally.

        A delayed first attempt may find that its retry has been applied. It then counts as a retry
        itself, because its context covers writes that were made after the client's call.
        """
        try:
            if is_strong(put.key):
                return await self._coordinator.carry_out(put, deadline=self._deadline)
            get = Get(put.key, Quorum(), put.ring, bare=True)
            found = await self._coordinator.carry_out(get, deadline=self._deadline)
            attempt = put.attempt or int(_has_write(found, put.write_id))
            put = replace(put, context=encode_context(_seen(found)), attempt=attempt)
            return await self._coordinator.carry_out(put, deadline=self._deadline)
        except DynamoError as error:
            return without_frames(error)


def _portions(view: ClusterView, message: OverwriteMany) -> Iterator[_Portion]:
    """Group the values that can be written in batches, by bucket.

    Invalid values and values for strong buckets are left out, because they are written
    individually.
    """
    values = message.values
    has_repeated_keys = len({value.key for value in values}) < len(values)
    # If a key occurs twice, no value is batched, and all are written individually.
    if has_repeated_keys:
        return
    partitions = view.partitions_of_keys([value.key for value in values])
    # A retry has to look for earlier attempts on the other replicas, if there are any, so it is not
    # batched.
    batched = {
        partition
        for partition in set(partitions)
        if view.me in (primaries := view.route(partition).primaries)
        and (not message.attempt or len(primaries) == 1)
    }
    buckets: dict[bytes, dict[int, int]] = defaultdict(dict)
    for number, partition in enumerate(partitions):
        if partition in batched:
            buckets[values[number].key.partition(SEPARATOR)[0]][number] = partition
    for in_bucket in buckets.values():
        members = [values[number] for number in in_bucket]
        if not is_strong(members[0].key) and _are_valid(members, view):
            yield _Portion(_put(message, members[0], message.attempt), in_bucket)


def _are_valid(values: Sequence[NewValue], view: ClusterView) -> bool:
    """Return whether all these values, which belong to one bucket, may be stored."""
    keys = sorted((value.key for value in values), key=len)
    try:
        # Within one bucket, only the length can make a key invalid, so two keys are enough.
        split_routing_key(keys[0])
        split_routing_key(keys[-1])
        if is_sorted(keys[0]):
            for key in keys:
                check_sorted(key, view, is_new=True)
    except DynamoError:
        return False
    return max(len(value.value) for value in values) <= VALUE_BYTES_MAX


def _seen(found: Outcome) -> Context:
    """Return the context of a get's result."""
    assert isinstance(found, Fetched), "a get is answered by nothing else"
    return NOTHING_SEEN if found.record is None else decode_record(found.record).context()


def _has_found(found: Outcome, record: bytes | None) -> bool:
    """Return whether a get has found exactly this record."""
    return record is not None and isinstance(found, Fetched) and found.record == record


def _has_write(found: Outcome, write_id: bytes) -> bool:
    """Return whether a get has found an attempt of the write, even a superseded one."""
    record = found.record if isinstance(found, Fetched) else None
    # A search of the bytes is much cheaper than decoding them.
    return record is not None and write_id in record and decode_outline(record).has_write(write_id)


def _put(message: OverwriteMany, value: NewValue, attempt: int) -> Put:
    """Return the put for one value of ``message``, with no context and the default quorum."""
    return Put(
        value.key,
        value.value,
        b"",
        value.write_id,
        attempt,
        Quorum(),
        message.ring,
        ttl_ms=message.ttl_ms,
        age_ms=message.age_ms,
        replaces_all=True,
    )
