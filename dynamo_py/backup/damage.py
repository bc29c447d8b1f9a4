"""Verifies the source of a backup, if no second replica would have revealed missing or old rows."""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.scrubbing import scrub
from dynamo_py.errors import DynamoError, NodeUnavailable, PermissionDenied, ProtocolError
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.cluster import GetRing, GetStatus

log = get_logger("dynamo_py.backup.damage")


async def _sole_owners(requests: Requests, wait_s: float) -> list[str]:
    """Return the nodes with data in the client's region, if it keeps only one replica."""
    ring = await ask_for(requests, GetRing(), timeout_s=wait_s)
    # `ring.owners` has indexes into `ring.nodes`, or -1 for an owner that is not listed.
    owners = sorted({ring.nodes[at].name for at in ring.owners if at >= 0})
    return owners if min(ring.replicas, len(owners)) == 1 else []


async def has_known_damage(requests: Requests, *, wait_s: float) -> bool:
    """Return whether an only replica reports damage, so that waiting for it would not help."""
    with suppress(DynamoError):
        if owners := await _sole_owners(requests, wait_s):
            status = await ask_for(requests, GetStatus(), timeout_s=wait_s)
            if any(node.is_damaged for node in status.nodes if node.name in owners):
                # The status is from the last scrub, and a put may have replaced the damaged row
                # since then. So scrub again.
                return bool(await find_damage(requests, wait_s=wait_s))
    return False


async def find_damage(requests: Requests, *, wait_s: float) -> list[str]:
    """Scrub the client's region if it keeps only one replica, and describe any damage.

    Call this after reading the keys, so that it also covers damage that occurred meanwhile.
    Raises `NodeUnavailable` if a node does not finish.
    """
    if not (owners := await _sole_owners(requests, wait_s)):
        return []
    try:
        # `bool` serves as a callback that does nothing.
        report = await scrub(requests, owners, wait_s=wait_s, on_progress=bool)
    except ProtocolError:  # The node's release cannot scrub.
        return []
    except PermissionDenied:  # Damage that the node knows of has still degraded the reads.
        log.warning("the only replica was not scrubbed, because that needs `read` on everything")
        return []
    if report.silent:
        names = ", ".join(report.silent)
        raise NodeUnavailable(f"the data of {names} could not be verified", outcome="not_applied")
    return [f"{each.node}: {line}" for each in report.nodes for line in each.damage + each.repaired]
