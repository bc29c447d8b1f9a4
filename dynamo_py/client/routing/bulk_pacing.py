"""Lets a bulk call wait as a whole. Otherwise all calls of a spike would end half done."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection

from dynamo_py.client.routing.pacing import WAIT_SHARE_MAX, BulkKind
from dynamo_py.client.routing.requests import Countdown, Requests
from dynamo_py.errors import DynamoError, Overloaded, without_frames

IN_FLIGHT_MAX = 64
"""Maximum number of keys that a bulk call such as `Bucket.delete_many` handles concurrently."""


async def paced_bulk[K, R](
    requests: Requests,
    name: str,
    prefix: bytes,
    keys: Collection[K],
    call: Callable[[], Awaitable[dict[K, R | DynamoError]]],
    left: Countdown,
) -> dict[K, R | DynamoError]:
    """Make ``call`` with one slot for all ``keys``. If it gets none, each key gets that error."""
    pacing = requests.writes.pacing
    # Without a timeout, the call may wait for as long as its requests could take in all.
    timeout_s = left.for_requests(math.ceil(len(keys) / IN_FLIGHT_MAX) / WAIT_SHARE_MAX)
    if len(keys) < 2 or not pacing.needs_slot(timeout_s):
        return await call()
    has_started = False

    def start(timeout_s: float) -> Awaitable[dict[K, R | DynamoError]]:
        nonlocal has_started
        has_started = True
        return call()

    size_class = 4 ** round(math.log(len(keys), 4))
    kind = BulkKind(name, size_class, min(size_class, IN_FLIGHT_MAX))
    try:
        return await pacing.run(kind, start, timeout_s, key=prefix)
    except Overloaded as error:
        if has_started:
            raise
        return dict.fromkeys(keys, without_frames(error))
