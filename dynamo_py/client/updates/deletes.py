"""Deletes the values that a read has found in an ordinary bucket.

    delete    Send the delete to the key's arbiter, on condition that the key is unchanged.
    read      After a conflict, read the key. If another client has deleted it, nothing is left.
    repeat    Delete without the condition. An update or a change of a CRDT is derived from the
              deleted value, so it is deleted too. An independent write survives.

A delete may find the key deleted already. The tombstone may come from a delete that has missed its
quorum, so finding it does not prove that the quorum has it. The call then has the same deletion
replicated again (`Put.repeats_delete`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Sibling, decode_context, decode_outline, encode_context
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.write_ids import CHANGE
from dynamo_py.client.problems.races import log_race
from dynamo_py.client.routing.everywhere import confirm_key
from dynamo_py.client.routing.requests import Countdown, Requests, RequestSender, ask_for
from dynamo_py.client.routing.writes import Writes
from dynamo_py.errors import ConditionFailed, DynamoError, ProtocolError, with_final_outcome
from dynamo_py.wire.client.buckets import BucketProperties, is_strong
from dynamo_py.wire.client.values import EVERYWHERE, Fetched, Get, Put, Quorum, Stored, repeated
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

READ_PAUSES_S_MAX = (0.0, 0.02, 0.2)
"""Maximum pause before each read after a conflict. A read can miss the conflicting write while the
arbiter is still replicating it."""
UNSEEN_CONFLICT = (
    "a delete has raced with a write that is slow to reach the replicas: another client may also"
    " have been told that it deleted the key"
)
_MET_OTHERWISE = (0, 1, EVERYWHERE)
"""Values of W that need no repetition. The read has found one replica with the tombstone, and
`confirm_key` waits for the regions. Without a quorum, deleting a deleted key stays as cheap as a
read, because caches do that all the time."""


class Deleter(RequestSender, Protocol):
    """The subset of `Requests` that a conditional delete needs."""

    writes: Writes

    async def pause(self, seconds_max: float) -> None:
        """Sleep for a random time up to ``seconds_max``."""
        ...


async def delete_if_unchanged(requests: Deleter, put: Put, timeout_s: float) -> Stored | None:
    """Send the conditional delete ``put``. Return None if it has certainly lost a conflict."""

    async def ask(message: Message, /, *, timeout_s: float) -> Message:
        assert isinstance(message, Put)
        left, started_s = Countdown(requests, timeout_s), requests.monotonic()
        try:
            return await requests.ask(message, timeout_s=timeout_s)
        except ConditionFailed as error:
            if error.outcome != "unknown":
                raise
        return await finish_delete(requests, message, started_s, left())

    with suppress(ConditionFailed):
        return await requests.writes.put(ask, put, timeout_s)
    return None


async def finish_delete(requests: Deleter, put: Put, started_s: float, timeout_s: float) -> Stored:
    """Retry a conditional delete whose outcome is unknown, without its condition.

    The retry keeps the write id, so that a delayed attempt cannot hide a later value.
    """
    retry = repeated(replace(put, if_unchanged=False), 1, requests.monotonic() - started_s)
    try:
        return await ask_for(requests, retry, timeout_s=timeout_s)
    except DynamoError as error:
        raise with_final_outcome(error, has_earlier_attempt=True) from None


async def delete_after_conflict(
    requests: Deleter, put: Put, read_quorum: Quorum, left: Callable[[], float]
) -> Stored | Fetched:
    """Finish a delete that has lost a conflict, or return a read that shows the key as deleted.

    If ``put`` has ``replaces_all``, no concurrent write survives.
    """
    seen, get = decode_context(put.context), Get(put.key, read_quorum, put.ring, bare=True)
    for pause_s in READ_PAUSES_S_MAX:
        if pause_s:
            await requests.pause(min(pause_s, left() / 4))
        found = await ask_for(requests, get, timeout_s=left())
        record = EMPTY if found.record is None else decode_outline(found.record)
        if concurrent := record.siblings_surviving(seen):
            break
    if record.vector.descends(seen.vector) and all(each.value is None for each in record.siblings):
        return found
    if not concurrent:
        bucket = put.key.partition(SEPARATOR)[0].decode(errors="replace")
        log_race(UNSEEN_CONFLICT, "delete", bucket, requests.monotonic())
    if put.replaces_all or not concurrent or any(map(_is_derived, concurrent)):
        put = replace(put, context=encode_context(seen.merge(record.context())), replaces_all=True)
    return await requests.writes.put(requests.ask, replace(put, if_unchanged=False), left())


def _is_derived(sibling: Sibling) -> bool:
    return sibling.write_id.endswith(CHANGE) or bool(data_type_of(sibling))


def must_repeat(key: bytes, found: Fetched, quorum: Quorum, bucket: BucketProperties) -> bool:
    """Return whether the deletion that a read has found must be replicated again."""
    w = quorum.answers or bucket.w
    has_dw_or_pw = any((quorum.durable, quorum.primaries, bucket.dw, bucket.pw))
    has_quorum = w not in _MET_OTHERWISE or has_dw_or_pw
    return has_quorum and found.record is not None and not is_strong(key)


async def confirm_deletion(
    requests: Requests,
    key: bytes,
    found: Fetched,
    quorum: Quorum,
    bucket: BucketProperties,
    *,
    timeout_s: float,
) -> None:
    """Wait until ``quorum`` has the deletion of the routing key ``key``.

    ``found`` is the read that shows the key as deleted, and ``bucket`` has the default quorums.
    """
    left = Countdown(requests, timeout_s)
    if must_repeat(key, found, quorum, bucket):
        assert found.record is not None
        context = encode_context(decode_outline(found.record).context())
        put = Put(
            key,
            None,
            context,
            write_id=b"",
            attempt=0,
            quorum=quorum,
            ring=requests.ring_digest,
            repeats_delete=True,
        )
        # Primaries of an older release reject this put. `confirm_key` is then still worth trying,
        # because another node may be able to ask the other regions.
        with suppress(ProtocolError):
            await requests.writes.put(requests.ask, put, timeout_s)
            return
    # This waits for the other regions if the quorum is "everywhere", and otherwise does nothing.
    await confirm_key(requests, key, quorum.answers, timeout_s=left())
