"""Collects the reports for a diagnosis from a cluster, some of whose nodes may hang."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar, cast

import trio

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.diagnosis.situation import NO_HINTS, NO_LOSS, Situation
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable, ProtocolError
from dynamo_py.storage.disk_health import HUNG_S
from dynamo_py.wire.client.activity import GetActivity
from dynamo_py.wire.client.cluster import GetHints, GetStatus, GetSync, GetTransfers, NodeStatus
from dynamo_py.wire.client.members import GetLoss
from dynamo_py.wire.client.regions import GetRegions
from dynamo_py.wire.client.vitals import GetVitals, NodeVitals, Vitals
from dynamo_py.wire.messages import Message, Request

WATCH_S = 2.0
"""How long the nodes measure their clients' requests for an examination."""
PROBE_S = HUNG_S + 0.5
"""Maximum time to wait for the nodes' probes. It is long enough to recognize a hung disk."""
POLL_S, POLL_S_MAX = 0.05, 0.5
"""Polling backs off exponentially from `POLL_S` to `POLL_S_MAX`."""
DIRECT_S = 2.0
"""Timeout for a request to one particular node, which may itself wait 1 s for other nodes."""

M = TypeVar("M", bound=Message)


class Ask(Protocol):
    """Sends a request to a node, and returns the reply."""

    async def __call__(self, message: Request[M], /) -> M: ...


async def examine(requests: Requests, timeout_s: float) -> Situation:
    """Probe all nodes, watch their clients, and return the reports.

    ``timeout_s`` applies to each request. Raises a `DynamoError` if no node answers.
    """
    watched_until_s = trio.current_time() + WATCH_S
    status = await ask_for(requests, GetStatus(), timeout_s=timeout_s)
    with suppress(ProtocolError):  # Release 0.1 measures no activity.
        await ask_for(requests, GetActivity(), timeout_s=timeout_s)
    vitals = await vitals_of_all(requests, status.nodes, timeout_s, PROBE_S)
    await trio.sleep_until(watched_until_s)
    addresses = {node.name: node.address for node in status.nodes}
    # The node that reaches the most members gives the most complete reports.
    best_first = sorted(vitals, key=lambda each: (len(each.unreachable), each.lag_ms))
    reporters = [addresses[each.node] for each in best_first if each.node in addresses]

    async def ask(message: Request[M], /) -> M:
        with trio.move_on_after(DIRECT_S):
            for address in reporters:
                with suppress(DynamoError):
                    return cast(M, await requests.ask_at(address, message, timeout_s=DIRECT_S))
        reporters.clear()
        return await ask_for(requests, message, timeout_s=timeout_s)

    return await situation_with(vitals, ask)


async def situation_with(vitals: Sequence[NodeVitals], ask: Ask) -> Situation:
    """Collect the other reports. Each costs work on every node, so irrelevant ones are left out."""
    status = await ask(GetStatus())
    has_regions = len({node.region for node in status.nodes}) > 1
    regions = (await ask(GetRegions())).regions if has_regions else []
    found = Situation(status, regions=regions, vitals=vitals)
    loss, activity = NO_LOSS, []
    if down := [node.name for node in found.down if node in found.local]:
        with suppress(DynamoError):  # A node may just have been removed, or share its name.
            loss = await ask(GetLoss(down))
    with suppress(ProtocolError):
        activity = (await ask(GetActivity())).nodes
    return replace(
        found,
        hints=await ask(GetHints()) if any(node.hints > 0 for node in status.nodes) else NO_HINTS,
        transfers=await ask(GetTransfers()),
        sync=await ask(GetSync(compare=False)),
        loss=loss,
        activity=activity,
    )


async def vitals_of_all(
    requests: Requests, nodes: Sequence[NodeStatus], timeout_s: float, wait_s: float
) -> list[NodeVitals]:
    """Have all nodes probe, and return their vitals. See `probed` for ``wait_s``."""
    return await probed(partial(_ask_all, requests, nodes, timeout_s), wait_s)


async def probed(ask: Callable[[GetVitals], Awaitable[Vitals]], wait_s: float) -> list[NodeVitals]:
    """Start probes, and return each node's last vitals when all have ended or after ``wait_s``."""
    started_s, pause_s = trio.current_time(), POLL_S
    latest = {each.node: each for each in (await ask(GetVitals(probe_age_ms=0))).nodes}
    asked_s = started_s
    while asked_s < started_s + wait_s and any(each.is_probing for each in latest.values()):
        await trio.sleep(pause_s)
        asked_s, pause_s = trio.current_time(), min(2 * pause_s, POLL_S_MAX)
        # This also starts the probe of a node that has missed the first request.
        asked = GetVitals(probe_age_ms=round((asked_s - started_s + DIRECT_S) * 1000))
        found = {each.node: each for each in (await ask(asked)).nodes}
        # A node that has fallen silent during its probe has no results.
        latest = {name: each for name, each in latest.items() if not each.is_probing} | found
    return [latest[name] for name in sorted(latest)]


async def _ask_all(
    requests: Requests, nodes: Sequence[NodeStatus], timeout_s: float, asked: GetVitals
) -> Vitals:
    """Ask one node for the vitals of all, and then ask the missing nodes directly."""
    found: list[NodeVitals] = []
    # All nodes may run an older release, apart from those that hang.
    with suppress(ProtocolError, NodeUnavailable, DeadlineExceeded):
        found += (await ask_for(requests, asked, timeout_s=timeout_s)).nodes
    own, answered = GetVitals(asked.probe_age_ms, is_local=True), {each.node for each in found}

    async def ask_directly(address: str) -> None:
        with suppress(DynamoError):
            reply = await requests.ask_at(address, own, timeout_s=DIRECT_S / 2)
            found.extend(reply.nodes if isinstance(reply, Vitals) else ())

    async with trio.open_nursery() as nursery:
        for node in nodes:
            if node.name not in answered:
                nursery.start_soon(ask_directly, node.address)
    return Vitals(found)
