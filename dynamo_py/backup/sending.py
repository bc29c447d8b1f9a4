"""Sends many keys until each has an outcome, and waits for nodes that are down meanwhile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TypeVar

from dynamo_py.client.routing.bulk import by_node
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError, PermissionDenied
from dynamo_py.wire.client.backups import RestoreMany, SavedKey
from dynamo_py.wire.failures import to_error

MESSAGE_S = 10.0
"""How long one message may take before it is sent again."""
PAUSE_S = 0.5
"""Before keys are sent again that no node could store."""
PROBED_KEYS_MAX = 8
"""Number of keys whose rights one message checks. The longest keys have to fit."""

T = TypeVar("T")
R = TypeVar("R")


async def until_done(
    requests: Requests,
    left: dict[bytes, T],
    send: Callable[[dict[bytes, T]], Awaitable[Mapping[bytes, R | DynamoError]]],
    *,
    wait_s: float,
) -> dict[bytes, R | DynamoError]:
    """The last outcome of each key; ``send`` is called again with those that may succeed later.

    Raises the error of a key once ``wait_s`` seconds have brought nothing, and `PermissionDenied`.
    """
    outcomes: dict[bytes, R | DynamoError] = {}
    ends_s = requests.monotonic() + wait_s
    while left:
        outcomes |= (latest := await send(left))
        errors = {key: each for key, each in latest.items() if isinstance(each, DynamoError)}
        again = {key: left[key] for key, error in errors.items() if error.retryable}
        if len(again) < len(left):
            ends_s = requests.monotonic() + wait_s
        is_over = requests.monotonic() >= ends_s
        for error in errors.values():
            if isinstance(error, PermissionDenied) or (error.retryable and is_over):
                raise error
        if left := again:
            await requests.pause(PAUSE_S)
    return outcomes


async def until_answered(
    requests: Requests, call: Callable[[], Awaitable[R]], *, wait_s: float
) -> R:
    """Return the result of ``call``, and retry it for ``wait_s`` seconds if it may yet succeed."""
    ends_s = requests.monotonic() + wait_s
    while True:
        try:
            return await call()
        except DynamoError as error:
            if not error.retryable or requests.monotonic() >= ends_s:
                raise
        await requests.pause(PAUSE_S)


async def restore_keys(
    requests: Requests,
    saved: Iterable[SavedKey],
    *,
    since: int = 0,
    wait_s: float,
) -> dict[bytes, int | DynamoError]:
    """Return the outcome of `RestoreMany` for each key, or its refusal. Raises as `until_done`.

    Each write id in ``saved`` must be new.
    """

    async def send(left: dict[bytes, SavedKey]) -> dict[bytes, int | DynamoError]:
        outcomes: dict[bytes, int | DynamoError] = {}
        batches = list(in_batches(requests, left.values()))  # Owners may have changed.
        while batches:
            batch = batches.pop()
            message = RestoreMany(batch, requests.ring_digest, since, is_once=True)
            try:
                reply = await ask_for(requests, message, timeout_s=MESSAGE_S)
            except DynamoError as error:
                if len(batch) > 1 and not (error.retryable or isinstance(error, PermissionDenied)):
                    batches += ([each] for each in batch)  # One key must not stop the others.
                else:
                    outcomes |= {each.key: error for each in batch}
                continue
            failures = map(to_error, reply.failures)
            for each, outcome in zip(batch, reply.outcomes, strict=True):
                outcomes[each.key] = next(failures) if outcome is None else outcome
        return outcomes

    return await until_done(requests, {each.key: each for each in saved}, send, wait_s=wait_s)


async def check_may_write(requests: Requests, keys: Sequence[bytes]) -> None:
    """Raise `PermissionDenied` unless the user may write all these routing keys."""
    saved = [SavedKey(key, 0, bytes(16), []) for key in keys]
    for start in range(0, len(saved), PROBED_KEYS_MAX):
        message = RestoreMany(saved[start : start + PROBED_KEYS_MAX], 0, is_trial=True)
        await ask_for(requests, message, timeout_s=MESSAGE_S)


async def hybrid_time(requests: Requests) -> int:
    """A node's hybrid timestamp."""
    message = RestoreMany([], requests.ring_digest, is_trial=True)
    return (await ask_for(requests, message, timeout_s=MESSAGE_S)).now


def in_batches(requests: Requests, saved: Iterable[SavedKey]) -> Iterator[list[SavedKey]]:
    """``saved`` in batches for one message each."""
    return by_node(requests, saved, partial(_place_of, requests))


def _place_of(requests: Requests, saved: SavedKey) -> tuple[int, int]:
    size_bytes = len(saved.key) + sum(len(value.value) for value in saved.values)
    return requests.partition_of(saved.key), size_bytes
