"""Overwrites a key of an ordinary bucket, if possible with a single request.

A put with ``replaces_all`` replaces the values that its coordinator has. Other replicas may have
further values, so an overwrite normally reads a quorum first. `Bucket.overwrite` skips that read if
the client knows of only one node. The caches also skip it in a cluster with one region:

    put      The replicas that acknowledge the put also report whether they have siblings. They are
             a majority, so if none has any, the put has replaced every acknowledged write.
    read     Otherwise, or if a node is too old to report that, read the key.
    repeat   If the put may have missed a value, a cache writes again with the context of that read.
             The value could otherwise win, because its coordinator's clock may have been ahead.

A missed value looks the same as a sibling that arrived after the put, so the repetition can undo
a later write. That write overlaps the call, and a cache accepts either order.
Other callers are promised that a write is applied once, which is why they read first in a cluster.
If their ring was outdated, they keep the sibling and log a warning.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, decode_context, decode_outline, encode_context
from dynamo_py.client.problems.races import log_race
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.client.updates.expiry import Lifetime
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    TooManySiblings,
    WrongState,
    after_earlier_step,
)
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Get, Put, Quorum, Stored
from dynamo_py.wire.keys import SEPARATOR

CONDITIONAL_PUTS_MAX = 3
"""Maximum number of tries of the repetition, each of which fails only if the key has changed."""
KEPT_SIBLING = (
    "an overwrite has left another value as a sibling, because that value may be newer: read the"
    " key, or overwrite it again"
)


async def overwrite_unread(
    requests: Requests,
    bucket: BucketProperties,
    key: bytes,
    value: bytes,
    lifetime: Lifetime,
    left: Countdown,
    *,
    is_cache: bool = False,
) -> Stored | None:
    """Replace all values of the routing key ``key``, starting with the put.

    Returns None if nothing was written, and the caller has to read the key first.
    """
    # With other quorums, a get may reach replicas that the put does not wait for. With other
    # regions, later writes often arrive as siblings, which a repetition would undo.
    if bucket.r or bucket.pr or bucket.w or requests.has_other_regions:
        return None
    put = Put(
        key,
        value,
        context=b"",
        write_id=b"",
        attempt=0,
        quorum=Quorum(),
        ring=requests.ring_digest,
        ttl_ms=lifetime.ttl_ms,
        replaces_all=True,
        expires_ms=lifetime.expires_ms,
    )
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
        return await (_replace_missed if is_cache else _report_missed)(requests, put, done, left)
    except DynamoError as error:
        raise after_earlier_step(error) from None


async def _read(requests: Requests, put: Put, left: Countdown) -> Record:
    found = await ask_for(requests, Get(put.key, Quorum(), put.ring, bare=True), timeout_s=left())
    return EMPTY if found.record is None else decode_outline(found.record)


async def _report_missed(requests: Requests, put: Put, done: Stored, left: Countdown) -> Stored:
    """Read the key, and warn if the write ``done`` may have missed a value."""
    record = await _read(requests, put, left)
    if not _may_have_missed(done, record):
        return done
    bucket = put.key.partition(SEPARATOR)[0].decode(errors="replace")
    log_race(KEPT_SIBLING, "overwrite", bucket, requests.monotonic())
    others = record.siblings_surviving(decode_context(done.context))
    return replace(done, siblings=1 + len(others))


async def _replace_missed(requests: Requests, put: Put, done: Stored, left: Countdown) -> Stored:
    """Read the key, and repeat ``put`` if the write ``done`` may have missed a value."""
    for _ in range(CONDITIONAL_PUTS_MAX):
        record = await _read(requests, put, left)
        # The put may have been replaced by another unread put, which has missed the same value.
        if not (_may_have_missed(done, record) or len(record.siblings) > 1):
            break
        put = replace(put, context=encode_context(record.context()), if_unchanged=True)
        with suppress(ConditionFailed):
            return await requests.writes.put(requests.ask, put, left())
    return done


def _may_have_missed(done: Stored, record: Record) -> bool:
    """Return whether ``record`` has another value, and has not replaced the write ``done``."""
    written = decode_context(done.context)
    others = record.siblings_surviving(written)
    # If fallbacks have stored the write, the read may not have seen it at all.
    is_replaced = len(others) == len(record.siblings) and record.vector.descends(written.vector)
    return bool(others) and not is_replaced
