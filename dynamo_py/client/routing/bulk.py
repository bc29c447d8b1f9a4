"""Overwrites many keys with few messages, by batching the keys that go to the same node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import decode_context, encode_context
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.client.routing.side_writes import side_write
from dynamo_py.client.routing.upload_window import UploadWindow, shared_room
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.values import VALUES_MAX, NewValue, OverwriteMany, Put, Stored, repeated
from dynamo_py.wire.failures import to_error

VALUE_BYTES_MAX = 16 * 1024
"""Maximum size of a value in a batch. For larger values, the cost of a separate message is
negligible."""
MESSAGE_BYTES_MAX = LARGE_VALUE_BYTES // 2
"""Maximum bytes of keys and values in a batch. For larger messages, a client would first have to
reserve memory on the node."""
IN_FLIGHT_MAX = 8
"""Maximum number of batches in flight, so that a node can start on some while it commits others."""


class NumberedValue(NamedTuple):
    """A value to store, with a number that identifies it to the caller."""

    number: int
    partition: int
    key: bytes
    value: bytes


class Attempted(NamedTuple):
    """A write that may already have been applied, so it must be retried under the same write id."""

    write_id: bytes
    started_s: float

    def again(self, put: Put, now_s: float) -> Put:
        """Return ``put``, which must have this write id, marked as a retry."""
        # Remove the write from its own context: nodes before release 0.3 would let it supersede
        # itself.
        context = encode_context(decode_context(put.context).before(self.write_id))
        return repeated(replace(put, context=context), 1, now_s - self.started_s)


async def overwrite_in_bulk(
    requests: Requests, writes: Iterable[NumberedValue], *, ttl_ms: int, left: Countdown
) -> dict[int, Stored | DynamoError | Attempted]:
    """Overwrite keys in batches, and return the outcome of each write by its number.

    If a write's outcome is missing or `Attempted`, the caller must send that write individually. It
    may then succeed on another node, or on the same node outside a batch. ``writes`` is consumed
    lazily, and ``left`` returns the call's remaining timeout.
    """
    outcomes: dict[int, Stored | DynamoError | Attempted] = {}
    window = UploadWindow(requests, left)
    batches = by_node(requests, writes, _partition_and_size, window.queue_bytes)
    lanes = requests.writes.lanes

    # Several instances of this task draw from the same iterator of batches.
    async def send_batches() -> None:
        for batch in batches:
            # Each write takes its id from a lane (see `lanes`), which it occupies until its reply.
            entered = [(write, lanes.enter(write.key)) for write in batch]
            try:
                values = [
                    NewValue(write.key, write.value, lanes.next_id(lane, is_change=False))
                    for write, lane in entered
                ]
                with side_write(requests.writes.destination, [write.key for write in batch]):
                    found = await _send(requests, values, ttl_ms, left, window)
                for write, outcome in zip(batch, found, strict=True):
                    if outcome is not None:
                        outcomes[write.number] = outcome
            finally:
                for write, lane in entered:
                    done = outcomes.get(write.number)
                    # A lane is reusable only if no other attempt of its write can still arrive.
                    is_reusable = isinstance(done, Stored) and not done.is_retried
                    lanes.leave(lane, write.key, is_reusable=is_reusable)

    await requests.in_parallel(send_batches, IN_FLIGHT_MAX)
    return outcomes


async def _send(
    requests: Requests, values: list[NewValue], ttl_ms: int, left: Countdown, window: UploadWindow
) -> list[Stored | DynamoError | Attempted | None]:
    """Send one batch and return each value's outcome. None means: send it again as a new write."""
    started_s = requests.monotonic()

    def failed(
        value: NewValue, error: DynamoError, *, is_final: bool
    ) -> DynamoError | Attempted | None:
        if is_final:
            return error
        return Attempted(value.write_id, started_s) if error.outcome == "unknown" else None

    message = OverwriteMany(values, attempt=0, ring=requests.ring_digest, ttl_ms=ttl_ms)
    size_bytes = sum(len(each.key) + len(each.value) for each in values)
    try:
        async with window.room(size_bytes), shared_room(requests, size_bytes, left):
            started_s = requests.monotonic()
            reply = await ask_for(requests, message, timeout_s=left())
    except DynamoError as error:
        # After a retryable error, `ask_for` has already tried all nodes, so the error is final.
        # Any other error may concern only the batch, so its values are sent individually.
        return [failed(value, error, is_final=error.retryable) for value in values]
    requests.writes.lanes.has_paused = False
    failures = map(to_error, reply.failures)  # One for each value that was not stored, in order.
    outcomes: list[Stored | DynamoError | Attempted | None] = []
    for value, stored in zip(values, reply.stored, strict=True):
        if stored is not None:
            outcomes.append(stored)
            if stored.is_retried:
                requests.writes.note_retry_by_node(value.key, started_s)
        else:
            failure = next(failures)
            outcomes.append(failed(value, failure, is_final=not failure.retryable))
    return outcomes


def by_node[T](
    requests: Requests,
    items: Iterable[T],
    partition_and_size: Callable[[T], tuple[int, int]],
    limit_bytes: Callable[[], float] = lambda: MESSAGE_BYTES_MAX,
) -> Iterator[list[T]]:
    """Group ``items`` into batches that each fit into one message and have the same coordinator.

    ``partition_and_size`` returns an item's partition and its size in bytes. ``limit_bytes``
    returns the size that the link currently allows.
    """
    waiting: dict[str, list[T]] = {}
    waiting_bytes: dict[str, int] = {}
    last_partition, coordinator = -1, ""
    batch_bytes_max = min(MESSAGE_BYTES_MAX, limit_bytes())
    for item in items:
        partition, size_bytes = partition_and_size(item)
        # One lookup serves a whole run of items from the same partition.
        if partition != last_partition:
            last_partition = partition
            coordinator = requests.coordinator_of(partition)
        # Send an oversized item by itself, so that it does not hold memory while a batch fills.
        if size_bytes > MESSAGE_BYTES_MAX:
            yield [item]
            continue
        batch = waiting.setdefault(coordinator, [])
        total_bytes = waiting_bytes.get(coordinator, 0) + size_bytes
        if len(batch) == VALUES_MAX or (batch and total_bytes > batch_bytes_max):
            yield batch
            batch_bytes_max = min(MESSAGE_BYTES_MAX, limit_bytes())
            waiting[coordinator] = batch = []
            total_bytes = size_bytes
        batch.append(item)
        waiting_bytes[coordinator] = total_bytes
    yield from filter(None, waiting.values())


def _partition_and_size(write: NumberedValue) -> tuple[int, int]:
    return write.partition, len(write.key) + len(write.value)
