"""Finds out whether the client's region has the writes of the other regions.

A lag alone proves nothing, because a node that has just restarted counts it from its own start. So
`wait_for_regions` uses no threshold. It waits until each region's oldest undelivered write is newer
than the start of the wait.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.backup.format import RegionLag
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.errors import DynamoError, ProtocolError
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.regions import GetOtherRegions, GetRegions, OtherRegion, Region

WAIT_S_MAX = 10.0
"""Maximum time to wait for the writes of a region that is reachable."""
PAUSE_S = 0.2
"""Maximum pause between two requests for the lag."""


async def other_regions(requests: Requests) -> list[OtherRegion] | None:
    """Return the other regions as the client's region sees them, or None if no node can tell."""
    with suppress(DynamoError):
        try:
            return (await ask_for(requests, GetOtherRegions(), timeout_s=TIMEOUT_S)).regions
        except ProtocolError:  # Release 0.4 lists regions only for users who may read everything.
            return _from_list((await ask_for(requests, GetRegions(), timeout_s=TIMEOUT_S)).regions)
    return None


def _from_list(regions: list[Region]) -> list[OtherRegion]:
    """Convert the list of release 0.4, which has only one lag for all sources."""
    own = next(each for each in regions if each.is_local)
    others = []
    for region in regions:
        # A "waiting" region has nodes, but has not been added to the cluster yet.
        if region.is_local or region.state == "waiting":
            continue
        # A region that is still being filled serves no clients, so no write of it can be missing.
        has_writes = region.state != "filling"
        other = OtherRegion(
            region.name,
            min(region.replicas, region.target_replicas),
            int(own.lag_seconds * 1000) if has_writes else 0,
            is_reachable=not has_writes or len(region.down) < len(region.nodes),
            has_reported=not has_writes or not (own.waiting_for or region.down),
        )
        others.append(other)
    return others


async def wait_for_regions(requests: Requests, *, wait_s: float) -> RegionLag | None:
    """Wait until the client's region has the writes that other regions acknowledged before now.

    Returns the regions whose writes may still be missing, or None if there is only one region. It
    does not wait for an unreachable region, and waits at most `WAIT_S_MAX` for the others.
    """
    ring = await ask_for(requests, GetRing(), timeout_s=wait_s)
    if not ring.has_other_regions:
        return None
    deadline_s = requests.monotonic() + min(wait_s, WAIT_S_MAX)
    # For each region, the time since which its nodes have reported their lag without a gap.
    reporting_since_s: dict[str, float] = {}
    # The regions whose writes from before the wait have all arrived.
    delivered: set[str] = set()
    while True:
        asked_s = requests.monotonic()
        if (regions := await other_regions(requests)) is None:
            return RegionLag(ring.region, None)
        for each in regions:
            if not each.has_reported:
                reporting_since_s.pop(each.name, None)  # Its nodes may be restarting.
                continue
            reporting_s = asked_s - reporting_since_s.setdefault(each.name, asked_s)
            if each.lag_ms / 1000 <= reporting_s:  # All undelivered writes are newer than the wait.
                delivered.add(each.name)
        behind = [each for each in regions if each.name not in delivered]
        if not any(each.is_reachable for each in behind) or requests.monotonic() >= deadline_s:
            return RegionLag(ring.region, {each.name: each.lag_ms / 1000 for each in behind})
        await requests.pause(PAUSE_S)
