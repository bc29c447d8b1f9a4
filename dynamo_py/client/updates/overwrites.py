"""Overwrites a key of an ordinary bucket, if possible with a single request.

A put with ``replaces_all`` replaces the values that its coordinator has. Other replicas may have
further values, so an overwrite normally reads a quorum first. It skips that read on a single node,
and under last-write-wins, where readers never see the siblings that a missed value causes:

    put      The replicas that acknowledge the put also report whether they have siblings. They are
             a majority, so if none has any, the put has replaced every acknowledged write.
    read     Otherwise, or if a node is too old to report that, read the key.
    repeat   If the put has missed a value, write again with the context of that read. The missed
             value could otherwise win, because its coordinator's clock may have been ahead.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, decode_context, decode_outline, encode_context
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    TooManySiblings,
    WrongState,
    after_earlier_step,
)
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Get, Put, Quorum, Stored

CONDITIONAL_PUTS_MAX = 3
"""Maximum number of times that the repetition is tried as a compare-and-set, which cannot undo a
later write. The next try has no condition, so that the call ends even if the key is busy."""


def may_skip_read(requests: Requests, bucket: BucketProperties, is_last_write_wins: bool) -> bool:
    """Return whether an overwrite in an ordinary bucket may start with its put."""
    # With other quorums, a get may reach replicas that the put does not wait for.
    has_majorities = not (bucket.r or bucket.pr or bucket.w)
    return has_majorities and (is_last_write_wins or requests.is_single_node)


async def overwrite_unread(requests: Requests, put: Put, left: Countdown) -> Stored | None:
    """Send ``put``, which has ``replaces_all`` and no context, and replace any value it misses.

    Returns None if nothing was written, and the caller has to read the key first.
    """
    try:
        done = await requests.writes.put(requests.ask, put, left())
    except (TooManySiblings, WrongState) as error:  # Before 0.3, nodes ignore ``replaces_all``.
        if error.outcome == "unknown":
            raise
        return None
    # If one primary is a majority, the key has no other replica.
    is_only_replica = done.primaries == 1 and (done.siblings == 1 or done.is_retried)
    if not done.degraded and (done.has_replaced_all or is_only_replica):
        return done
    try:
        return await _replace_missed(requests, put, done, left)
    except DynamoError as error:
        raise after_earlier_step(error) from None


async def _replace_missed(requests: Requests, put: Put, done: Stored, left: Countdown) -> Stored:
    """Read the key, and repeat ``put`` if the write ``done`` may have missed a value."""
    for _ in range(CONDITIONAL_PUTS_MAX):
        found = await ask_for(requests, Get(put.key, Quorum(), put.ring), timeout_s=left())
        record = EMPTY if found.record is None else decode_outline(found.record)
        if not _may_have_missed(done, record):
            return done
        put = replace(put, context=encode_context(record.context()))
        with suppress(ConditionFailed):
            return await requests.writes.put(requests.ask, replace(put, if_unchanged=True), left())
    return await requests.writes.put(requests.ask, put, left())


def _may_have_missed(done: Stored, record: Record) -> bool:
    """Return whether ``record`` may have a value that was written before the write ``done``."""
    written = decode_context(done.context)
    if record.writes() == 1 and record.vector.descends(written.vector):
        return False  # The only value is the write's own, or has replaced it.
    return bool(record.siblings_surviving(written))
