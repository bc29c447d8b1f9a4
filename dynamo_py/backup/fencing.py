"""Keeps fencing tokens increasing when a backup is restored into another cluster.

A backup records an upper bound of the tokens that its cluster has issued. A restore raises the
tokens of all partitions above that bound plus a margin. The target depends only on the backup, so
repeating a restore does not add the margin again.
"""

from __future__ import annotations

from dynamo_py.backup.format import Manifest
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError
from dynamo_py.strong.ballots import COUNT_BITS
from dynamo_py.wire.client.fencing import GetTokenBound, RaiseTokens

MARGIN_BALLOTS = 128
"""Number of ballots that a partition of the old cluster may have used after the backup.

Tokens stay below 2^53 for 8,192 ballots, so each move to a new cluster uses 1/64 of that range.
"""


async def read_token_bound(requests: Requests, *, wait_s: float) -> int | None:
    """Return an upper bound of the cluster's tokens, or None if the cluster cannot tell.

    A backup without the bound is better than no backup, so this raises no `DynamoError`.
    """
    try:
        return (await ask_for(requests, GetTokenBound(), timeout_s=wait_s)).bound
    except DynamoError:
        return None


async def raise_tokens_after(
    manifest: Manifest, requests: Requests, cluster_id: str, *, wait_s: float
) -> str | None:
    """Raise the fencing tokens above the bound in the backup; return a warning or None.

    If the user is no admin or the cluster's release is too old, waiting would not help, so the
    result is a warning. Raises `DynamoError` if a partition has no majority for ``wait_s`` seconds.
    """
    if manifest.cluster_id == cluster_id:
        return None
    above = (manifest.token_bound or 0) + (MARGIN_BALLOTS << COUNT_BITS)
    above = min(max(0, above), 2**63 - 1)  # Another program may have written the manifest.
    reason = "this backup does not record them"
    try:
        # Forced, because the old cluster's tokens were that high already.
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
        f" an admin must run `dyn-cli cluster fencing --above {value}` first"
    )
