"""Finds the nodes that look healthy, but could not take over from a node that stops."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dynamo_py.wire.client.vitals import NodeVitals

PROBE_S = 2.2
"""How long to wait for the probes. It is just long enough for the pings to end."""
COMMIT_MS_MAX = 1000
"""A disk that takes longer for a commit makes writes time out once their quorum depends on it."""


def unfit_nodes(vitals: Iterable[NodeVitals], remaining: Collection[str]) -> dict[str, str]:
    """Return a reason, such as ``has a full disk``, for each unfit node among ``remaining``."""
    return {
        each.node: reason
        for each in vitals
        if each.node in remaining and (reason := _why_unfit(each, remaining))
    }


def _why_unfit(found: NodeVitals, remaining: Collection[str]) -> str:
    """Return the reason why a node could not take over requests, or "" if it could."""
    disk = found.disk
    if disk.wait_ms > COMMIT_MS_MAX:
        return f"has been waiting for its disk for {disk.wait_ms / 1000:.0f} s"
    if disk.commit_ms > COMMIT_MS_MAX:
        return f"has a disk that takes {disk.commit_ms / 1000:.1f} s for a commit"
    if disk.is_full or disk.failure:
        return f"has a {'full' if disk.is_full else 'failed'} disk"
    if found.damage:
        return "has damaged data"
    unreachable = [name for name in found.unreachable if name in remaining]
    return f"cannot reach {', '.join(unreachable)}" if unreachable else ""
