"""Keeps the promise of a write quorum for a delete that has found the key deleted already.

The tombstone may come from a delete that has missed its quorum, so finding it does not prove that
the quorum has it. The call then has the same deletion replicated again (`Put.repeats_delete`).
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.causality import decode_outline, encode_context
from dynamo_py.client.routing.everywhere import confirm_key
from dynamo_py.client.routing.requests import Countdown, Requests
from dynamo_py.errors import ProtocolError
from dynamo_py.wire.client.buckets import BucketProperties, is_strong
from dynamo_py.wire.client.values import EVERYWHERE, Fetched, Put, Quorum

_MET_OTHERWISE = (0, 1, EVERYWHERE)
"""Values of W that need no repetition. The read has found one replica with the tombstone, and
`confirm_key` waits for the regions. Without a quorum, deleting a deleted key stays as cheap as a
read, because caches do that all the time."""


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
