"""Expires the cursors of the change feeds whose keys a restore replaces."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from dynamo_py.backup.format import Scope
from dynamo_py.backup.sending import MESSAGE_S, until_answered
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import PermissionDenied, ProtocolError
from dynamo_py.wire.client.changes import ExpireCursors
from dynamo_py.wire.keys import common_prefix
from dynamo_py.wire.reasons.compat import is_unknown_message


async def expire_cursors(
    requests: Requests, target: Scope, bounds: Mapping[str, tuple[bytes, bytes]], *, wait_s: float
) -> list[str]:
    """Expire the cursors of ``target``, and return the buckets for which that is not permitted.

    ``bounds`` has each bucket's lowest and highest restored routing key. Their common prefix is
    used if the user may write only a part of the bucket.
    """

    async def expire(prefix: bytes) -> bool:
        """Expire the cursors of ``prefix``. Return False if the user may not do that."""
        ask = partial(ask_for, requests, ExpireCursors(prefix), timeout_s=MESSAGE_S)
        try:
            await until_answered(requests, ask, wait_s=wait_s)
        except PermissionDenied:
            return False
        except ProtocolError as error:  # Nodes of older releases have no feeds.
            if not is_unknown_message(error, ExpireCursors):
                raise
        return True

    # The empty scope selects everything, and the empty prefix expires all cursors at once.
    if target == Scope() and await expire(b""):
        return []
    denied = []
    for bucket in target.buckets or bounds:
        is_expired = all([await expire(prefix) for prefix in target.in_buckets(bucket).prefixes])
        if not is_expired and bucket in bounds:
            lowest, highest = bounds[bucket]
            is_expired = await expire(common_prefix(lowest, highest))
        if not is_expired:
            denied.append(bucket)
    return denied
