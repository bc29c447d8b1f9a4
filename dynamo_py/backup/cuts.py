"""Holds a consistent cut while a backup reads it. See docs/design/cuts.md.

Pass `Cut.id` to `RecordPages` and `ReadChanges`, and check ``is_cut`` afterwards, because nodes can
lose a cut. Scan each range only once, because nodes may free the part that a scan has passed. A
sweep of `ReadChanges` with the id ends with a position just before the cut, from which the next
backup can continue.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import trio

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.cuts import LEASE_S, ReleaseCut, RenewCut, TakeCut

RENEW_S = LEASE_S / 6
"""The interval between renewals. Several of them can fail before the lease expires."""
REQUEST_S = 5.0
"""Timeout for taking or renewing a cut."""
RELEASE_S = 2.0
"""Timeout for releasing a cut. If the release fails, the lease expires instead."""
RETRY_PAUSE_S = 1.0
"""Maximum pause between two attempts to take a cut."""


class Cut(NamedTuple):
    """A cut, or the reason why none could be taken."""

    id: bytes
    """The id to read with, or empty if there is no cut."""
    time_ms: int
    """The cluster's time at the cut or at the last attempt, or 0 if no node has reported it."""
    problem: str
    """The reason why there is no cut, or empty."""
    is_outside_home: bool = False
    """See `TakenCut.is_outside_home`."""
    has_transactions: bool = False
    """See `TakenCut.has_transactions`."""


@asynccontextmanager
async def held_cut(
    requests: Requests, prefixes: Iterable[bytes], *, wait_s: float
) -> AsyncIterator[Cut]:
    """Take a cut of the routing keys with ``prefixes``, and hold it until the block ends.

    Temporary failures are retried for ``wait_s`` seconds. If no cut can be taken, the block runs
    anyway, because a backup that is not a cut is better than no backup.
    """
    # Accept a cut that may have half of a transaction, because it is still consistent for the
    # buckets that are not strong.
    cut = await _take(requests, TakeCut(tuple(prefixes), may_split_transactions=True), wait_s)
    if not cut.id:
        yield cut
        return
    try:
        async with background() as nursery:
            nursery.start_soon(_renew, requests, cut.id)
            yield cut
    finally:
        with trio.CancelScope(shield=True), suppress(DynamoError):
            await ask_for(requests, ReleaseCut(cut.id), timeout_s=RELEASE_S)


async def _take(requests: Requests, asked: TakeCut, wait_s: float) -> Cut:
    """Ask for a cut, retrying for ``wait_s`` seconds. A failure is a `Cut` without an id."""
    deadline = requests.monotonic() + wait_s
    while True:
        try:
            taken = await ask_for(requests, asked, timeout_s=REQUEST_S)
        except DynamoError as error:
            if not error.retryable or requests.monotonic() >= deadline:
                return Cut(b"", await _cluster_time_ms(requests), error.message)
        else:
            return Cut(taken.cut, taken.time_ms, "", taken.is_outside_home, taken.has_transactions)
        await requests.pause(RETRY_PAUSE_S)


async def _cluster_time_ms(requests: Requests) -> int:
    try:
        return (await ask_for(requests, GetRing(), timeout_s=REQUEST_S)).now_ms
    except DynamoError:
        return 0


async def _renew(requests: Requests, cut: bytes) -> None:
    while True:
        await trio.sleep(RENEW_S)
        with suppress(DynamoError):  # If the lease expires, the next page reports it.
            await ask_for(requests, RenewCut(cut), timeout_s=REQUEST_S)
