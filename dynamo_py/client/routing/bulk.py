"""Overwrites many keys by few messages: what goes to the same node goes together."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from dynamo_py.causality import decode_context, encode_context
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.values import VALUES_MAX, NewValue, OverwriteMany, Put, Stored, repeated
from dynamo_py.wire.failures import to_error

VALUE_BYTES_MAX = 16 * 1024
"""Larger values are sent alone: they cost so much that a message of their own does not count."""
MESSAGE_BYTES_MAX = LARGE_VALUE_BYTES // 2
"""The most bytes of keys and values in one message; for larger ones nodes must grant room."""
IN_FLIGHT_MAX = 8
"""Messages in flight to one node, which takes the next ones while it commits."""


T = TypeVar("T")


class NumberedValue(NamedTuple):
    """A value to store, and the number by which the caller knows it."""

    number: int
    partition: int
    key: bytes
    value: bytes


class Attempted(NamedTuple):
    """A write that may have been carried out: it is to be repeated, not begun again."""

    write_id: bytes
    began_s: float

    def again(self, put: Put, now_s: float) -> Put:
        """``put``, which has this write id, as a further attempt."""
        # Nodes before release 0.3 would let it supersede itself.
        context = encode_context(decode_context(put.context).before(self.write_id))
        return repeated(replace(put, context=context), 1, now_s - self.began_s)


async def overwrite_in_bulk(
    requests: Requests, writes: Iterable[NumberedValue], *, ttl_ms: int, left: Countdown
) -> dict[int, Stored | DynamoError | Attempted]:
    """Store each value in place of all that its key has; returns the outcomes, by number.

    Those that are missing or `Attempted` are to be written one by one: another node may take them,
    or this one if they come alone. ``writes`` are read as they are needed. ``left`` is the time
    that the call has.
    """
    outcomes: dict[int, Stored | DynamoError | Attempted] = {}
    batches, lanes = by_node(requests, writes, _place_of), requests.writes.lanes

    async def send_in_turn() -> None:
        for batch in batches:
            entered = [(write, lanes.enter(write.key)) for write in batch]
            try:
                values = [
                    NewValue(write.key, write.value, lanes.next_id(lane, is_change=False))
                    for write, lane in entered
                ]
                found = await _send(requests, values, ttl_ms, left())
                for write, outcome in zip(batch, found, strict=True):
                    if outcome is not None:
                        outcomes[write.number] = outcome
            finally:
                for write, lane in entered:
                    done = outcomes.get(write.number)
                    is_reusable = isinstance(done, Stored) and not done.is_retried
                    lanes.leave(lane, write.key, is_reusable=is_reusable)

    await requests.in_parallel(send_in_turn, IN_FLIGHT_MAX)
    return outcomes


async def _send(
    requests: Requests, values: list[NewValue], ttl_ms: int, timeout_s: float
) -> list[Stored | DynamoError | Attempted | None]:
    """Send one message. Returns the outcome of each value; None if it is to be sent as new."""
    began_s = requests.monotonic()

    def failed(
        value: NewValue, error: DynamoError, *, is_final: bool
    ) -> DynamoError | Attempted | None:
        if is_final:
            return error
        return Attempted(value.write_id, began_s) if error.outcome == "unknown" else None

    message = OverwriteMany(values, 0, requests.ring_digest, ttl_ms)
    try:
        reply = await ask_for(requests, message, timeout_s=timeout_s)
    except DynamoError as error:  # If it is retryable, all nodes were tried.
        return [failed(value, error, is_final=error.retryable) for value in values]
    failures = map(to_error, reply.failures)
    return [
        stored or failed(value, (failure := next(failures)), is_final=not failure.retryable)
        for value, stored in zip(values, reply.stored, strict=True)
    ]


def by_node(
    requests: Requests, items: Iterable[T], place_of: Callable[[T], tuple[int, int]]
) -> Iterator[list[T]]:
    """``items`` in batches for one message each, those for the same coordinator together.

    ``place_of`` returns the partition of an item and its size in bytes.
    """
    waiting: dict[str, list[T]] = {}
    waiting_bytes: dict[str, int] = {}
    last, coordinator = -1, ""
    for item in items:
        partition, size_bytes = place_of(item)
        if partition != last:
            last, coordinator = partition, requests.coordinator_of(partition)
        if size_bytes > MESSAGE_BYTES_MAX:  # It does not wait for others, and take up memory.
            yield [item]
            continue
        batch = waiting.setdefault(coordinator, [])
        total_bytes = waiting_bytes.get(coordinator, 0) + size_bytes
        if len(batch) == VALUES_MAX or (batch and total_bytes > MESSAGE_BYTES_MAX):
            yield batch
            waiting[coordinator] = batch = []
            total_bytes = size_bytes
        batch.append(item)
        waiting_bytes[coordinator] = total_bytes
    yield from filter(None, waiting.values())


def _place_of(write: NumberedValue) -> tuple[int, int]:
    return write.partition, len(write.key) + len(write.value)
