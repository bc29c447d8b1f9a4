"""Keeps the promise of ``w="everywhere"`` for a call that has found nothing to write.

An earlier call may have deleted the key in this region, and failed to reach another region. The
repeated call finds no value, but must not succeed until every region has that deletion.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import ProtocolError
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.regions import ConfirmEverywhere
from dynamo_py.wire.client.values import EVERYWHERE

PREFIX_S = 60.0
"""Default timeout for confirming a prefix, for which the regions compare all their partitions."""


async def confirm_key(requests: Requests, key: bytes, w: int, *, timeout_s: float) -> None:
    """If ``w`` or the bucket says "everywhere", wait until all regions have the key's record.

    ``w`` is the call's `Quorum.answers`. Raises `QuorumNotMet` if a region does not confirm.
    """
    await _confirm(requests, ConfirmEverywhere(key, is_key=True, w=w), timeout_s)


async def confirm_prefix(requests: Requests, prefix: bytes, *, timeout_s: float = PREFIX_S) -> None:
    """Like `confirm_key`, for all routing keys that start with ``prefix``."""
    await _confirm(requests, ConfirmEverywhere(prefix, is_key=False), timeout_s)


async def _confirm(requests: Requests, asked: ConfirmEverywhere, timeout_s: float) -> None:
    # The node looks the bucket's quorum up, because this client may not know it yet.
    uses_bucket_quorum = not asked.w and not is_strong(asked.prefix)
    if asked.w == EVERYWHERE or (uses_bucket_quorum and requests.has_other_regions):
        with suppress(ProtocolError):  # No node that answers runs release 0.5 yet.
            await ask_for(requests, asked, timeout_s=timeout_s)
