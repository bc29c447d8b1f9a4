"""Keeps the fencing tokens of locks increasing when a backup is restored into another cluster.

A backup records an upper bound on the fencing tokens that its cluster has issued. A restore makes
every partition of the new cluster issue tokens above that bound plus a safety margin. This target
depends only on the backup, so repeating a restore does not add the margin again.
"""

from __future__ import annotations

from dynamo_py.backup.format import Manifest
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError
from dynamo_py.requests.strong.ballots import COUNT_BITS
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.client.fencing import GetTokenBound, RaiseTokens

MARGIN_BALLOTS = 128
"""The safety margin, as the number of Paxos ballots that a partition of the old cluster may have
used after the backup was taken.

Fencing tokens stay below 2^53 for 8,192 ballots, so each move to a new cluster uses up 1/64 of that
range.
"""


async def read_token_bound(requests: Requests, *, wait_s: float) -> int | None:
    """Return an upper bound on the fencing tokens that the cluster has issued.

    If the request fails, this returns None instead of raising `DynamoError`, because a backup
    without the bound is better than no backup.
    """
    try:
        return (await ask_for(requests, GetTokenBound(), timeout_s=wait_s)).bound
    except DynamoError:
        return None


async def raise_tokens_after(
    manifest: Manifest, requests: Requests, cluster_id: str, *, wait_s: float
) -> str | None:
    """Make the cluster issue fencing tokens above the bound that the backup records.

    Does nothing if the backup is from the same cluster. Returns a warning for the user if the
    backup has no bound, or if the request fails in a way that retrying cannot fix (the user is not
    an admin, or the cluster's release is too old). Otherwise, returns None.

    Raises `DynamoError` if a partition has no majority for ``wait_s`` seconds.
    """
    if manifest.cluster_id == cluster_id:
        return None
    # A fencing token has its Paxos ballot in the bits above `COUNT_BITS`.
    above = (manifest.token_bound or 0) + (MARGIN_BALLOTS << COUNT_BITS)
    above = min(max(0, above), 2**63 - 1)  # Another program may have written the manifest.
    # The warning gives this reason if the request succeeds, but the backup has no bound.
    reason = "this backup does not record them"
    try:
        # Force the increase, because the old cluster's tokens were already this high.
        await ask_for(requests, RaiseTokens(above, force=True), timeout_s=wait_s)
    except DynamoError as error:
        if error.retryable:
            raise
        reason = error.message
    else:
        if manifest.token_bound is not None:
            return None
    value = "HIGHEST_OLD_TOKEN" if manifest.token_bound is None else above
    return (
        f"fencing tokens may be lower than those of the old cluster ({reason}); if you use locks,"
        f" an admin must run {command('cluster fencing', above=value)} first"
    )
