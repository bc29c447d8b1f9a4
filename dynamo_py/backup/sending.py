"""Writes batches of keys for restores and imports, and retries while nodes are down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from dynamo_py.client.routing.bulk import by_node
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.timeouts import Patience
from dynamo_py.errors import DynamoError, PermissionDenied
from dynamo_py.wire.client.backups import RestoreMany, SavedKey
from dynamo_py.wire.failures import to_error

MESSAGE_S = Patience(10)
"""How long to wait for the reply to a message before retrying it."""
PAUSE_S = 0.5
"""How long to pause before retrying the keys that failed."""
PROBED_KEYS_MAX = 8
"""Maximum number of keys in one message that checks write permission. It is low enough that keys of
the maximum length fit."""


async def until_done[T, R](
    requests: Requests,
    pending: dict[bytes, T],
    send: Callable[[dict[bytes, T]], Awaitable[Mapping[bytes, R | DynamoError]]],
    *,
    wait_s: float,
) -> dict[bytes, R | DynamoError]:
    """Call ``send`` with the ``pending`` keys, and retry those that fail with a retryable error.

    Returns the final outcome of each key, which is either a result or an error that is not
    retryable. Raises a key's retryable error after ``wait_s`` seconds without progress. Raises
    `PermissionDenied` immediately.
    """
    outcomes: dict[bytes, R | DynamoError] = {}
    deadline_s = requests.monotonic() + wait_s
    while pending:
        latest = await send(pending)
        outcomes |= latest
        errors = {key: each for key, each in latest.items() if isinstance(each, DynamoError)}
        to_retry = {key: pending[key] for key, error in errors.items() if error.retryable}
        # A key with a final outcome is progress, which restarts the timeout.
        if len(to_retry) < len(pending):
            deadline_s = requests.monotonic() + wait_s
        has_timed_out = requests.monotonic() >= deadline_s
        for error in errors.values():
            if isinstance(error, PermissionDenied) or (error.retryable and has_timed_out):
                raise error
        pending = to_retry
        if pending:
            await requests.pause(PAUSE_S)
    return outcomes


async def until_answered[R](
    requests: Requests, call: Callable[[], Awaitable[R]], *, wait_s: float
) -> R:
    """Return the result of ``call``, retrying it for up to ``wait_s`` seconds if it raises a
    retryable error."""
    deadline_s = requests.monotonic() + wait_s
    while True:
        try:
            return await call()
        except DynamoError as error:
            if not error.retryable or requests.monotonic() >= deadline_s:
                raise
        await requests.pause(PAUSE_S)


async def restore_keys(
    requests: Requests,
    saved: Iterable[SavedKey],
    *,
    since: int = 0,
    wait_s: float,
) -> dict[bytes, int | DynamoError]:
    """Write keys with `RestoreMany`, and return each key's outcome or the error that rejected it.

    Each write ID in ``saved`` must be new. See `until_done` for retries and exceptions.
    """

    async def send(pending: dict[bytes, SavedKey]) -> dict[bytes, int | DynamoError]:
        """Send the keys once, in batches, and return the outcome or the error of each key."""
        outcomes: dict[bytes, int | DynamoError] = {}
        # Regroup on every attempt, because the keys' owners may have changed.
        batches = list(in_batches(requests, pending.values()))
        while batches:
            batch = batches.pop()
            message = RestoreMany(batch, requests.ring_digest, since, is_once=True)
            try:
                reply = await ask_for(requests, message, timeout_s=MESSAGE_S)
            except DynamoError as error:
                if len(batch) > 1 and not (error.retryable or isinstance(error, PermissionDenied)):
                    # Retry singly, so one bad key fails alone.
                    batches += ([each] for each in batch)
                else:
                    outcomes |= {each.key: error for each in batch}
                continue
            # An outcome of None stands for the next error in `reply.failures`.
            failures = map(to_error, reply.failures)
            for each, outcome in zip(batch, reply.outcomes, strict=True):
                outcomes[each.key] = next(failures) if outcome is None else outcome
        return outcomes

    return await until_done(requests, {each.key: each for each in saved}, send, wait_s=wait_s)


async def check_may_write(requests: Requests, keys: Sequence[bytes]) -> None:
    """Raise `PermissionDenied` unless the user may write all these routing keys."""
    # A dry run of a restore needs the permission to write, but writes nothing.
    saved = [SavedKey(key, 0, bytes(16), []) for key in keys]
    for start in range(0, len(saved), PROBED_KEYS_MAX):
        message = RestoreMany(saved[start : start + PROBED_KEYS_MAX], 0, is_trial=True)
        await ask_for(requests, message, timeout_s=MESSAGE_S)


async def hybrid_time(requests: Requests) -> int:
    """Return the current time of a node's hybrid logical clock."""
    # An empty dry run changes nothing, and its reply has the time.
    message = RestoreMany([], requests.ring_digest, is_trial=True)
    return (await ask_for(requests, message, timeout_s=MESSAGE_S)).now


async def has_transactions(requests: Requests) -> bool:
    """Return whether the cluster has ever run a transaction."""
    # An empty dry run changes nothing, and its reply has the flag.
    message = RestoreMany([], requests.ring_digest, is_trial=True)
    return (await ask_for(requests, message, timeout_s=MESSAGE_S)).has_transactions


def in_batches(requests: Requests, saved: Iterable[SavedKey]) -> Iterator[list[SavedKey]]:
    """Group ``saved`` by node, into batches that each fit in one message."""
    return by_node(requests, saved, partial(_partition_and_size, requests))


def _partition_and_size(requests: Requests, saved: SavedKey) -> tuple[int, int]:
    return requests.partition_of(saved.key), saved_bytes(saved)


def saved_bytes(saved: SavedKey) -> int:
    """Return the size of a key and its values."""
    return len(saved.key) + sum(len(value.value) for value in saved.values)
