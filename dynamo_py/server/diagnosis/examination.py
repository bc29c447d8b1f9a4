"""Collects the reports for a diagnosis from a cluster, some of whose nodes may hang.

In a *probe*, a node syncs its disk a few times and pings the other members. Its *vitals* are the
results, together with its other measurements.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol, cast

import trio

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    stated_cause,
)
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.server.diagnosis.condensing import is_large
from dynamo_py.server.diagnosis.machines import Machines
from dynamo_py.server.diagnosis.rules.addresses import SLOW_FACTOR, SLOW_MS
from dynamo_py.server.diagnosis.rules.disks import SLOW_COMMIT_MS
from dynamo_py.server.diagnosis.situation import (
    ALL_IN_SYNC,
    NO_HINTS,
    NO_LOSS,
    NO_TRANSFERS,
    Situation,
)
from dynamo_py.storage.disk_health import HUNG_S
from dynamo_py.wire.client.activity import Activity, GetActivity
from dynamo_py.wire.client.cluster import (
    GetHints,
    GetStatus,
    GetSync,
    GetTransfers,
    NodeStatus,
    Status,
)
from dynamo_py.wire.client.members import GetLoss
from dynamo_py.wire.client.regions import GetRegions, Regions
from dynamo_py.wire.client.vitals import GetVitals, NodeVitals, Vitals
from dynamo_py.wire.messages import Message, Request
from dynamo_py.wire.reasons.kinds import Cause

WATCH_S = 2.0
"""How long the nodes measure their clients' requests for an examination."""
PROBE_S = HUNG_S + 0.5
"""Maximum time to wait for the nodes' probes. It is long enough to recognize a hung disk."""
POLL_S, POLL_S_MAX = 0.05, 0.5
"""Polling backs off exponentially from `POLL_S` to `POLL_S_MAX`."""
LARGE_POLL_S = 1.1
"""The polling interval in a large cluster. Two intervals outlast the pings to a silent node."""
DIRECT_S = 2.0
"""Timeout for a request to one particular node, which may wait up to 1.5 s for other nodes."""
SECOND_PROBE_S = 1.0
"""Pause before a probe that has to confirm a slow disk, or an unusable or slow address."""
ADDRESSES_MAX = 128
"""Maximum number of client addresses that are tried, because each needs a connection."""
_UNANSWERED = (DeadlineExceeded, NodeUnavailable, Overloaded, ProtocolError)
"""The errors of nodes that hang, are busy, or run a release without the report."""


class ReportSource(Protocol):
    """Sends a request to a node, and returns the reply."""

    async def __call__[M: Message](self, message: Request[M], /) -> M: ...


async def examine(requests: Requests, timeout_s: float) -> Situation:
    """Probe all nodes, watch their clients, and return the reports.

    ``timeout_s`` applies to each request. Raises a `DynamoError` if no node answers.
    """
    status = await ask_for(requests, GetStatus(), timeout_s=timeout_s)
    with suppress(*_UNANSWERED):  # The first request makes the nodes start to measure.
        await ask_for(requests, GetActivity(), timeout_s=timeout_s)
    watched_until_s = trio.current_time() + WATCH_S
    unreached: dict[str, str] = {}
    ask_all = partial(_ask_all, requests, status.nodes, timeout_s, unreached)
    vitals = await _with_second_opinion(partial(probed, ask_all, PROBE_S))
    direct, unusable, round_trips_ms = await _try_addresses(requests, status.nodes, vitals)
    vitals = [_with_recent_past(each, direct.get(each.node, each)) for each in vitals]
    await trio.sleep_until(watched_until_s)
    addresses = {node.name: node.address for node in status.nodes}
    best_first = sorted(vitals, key=partial(_isolation, Machines(status.nodes)))
    reporters = [addresses[each.node] for each in best_first if each.node in addresses]

    async def ask[M: Message](message: Request[M], /) -> M:
        with trio.move_on_after(DIRECT_S):
            for address in reporters:
                with suppress(DynamoError):
                    return cast(M, await requests.ask_at(address, message, timeout_s=DIRECT_S))
        reporters.clear()  # None has answered, so later requests do not wait for them again.
        return await ask_for(requests, message, timeout_s=timeout_s)

    with suppress(*_UNANSWERED):  # The first status is several seconds old by now.
        status = await ask(GetStatus())
    vitals = await _with_late_vitals(status, vitals, ask)
    found = await situation_with(status, vitals, ask)
    return replace(found, unusable=unusable, unreached=unreached, round_trips_ms=round_trips_ms)


async def _with_late_vitals(
    status: Status, vitals: list[NodeVitals], ask: ReportSource
) -> list[NodeVitals]:
    """Ask again for the nodes that have started, resumed or found damage since the probes."""
    known = {each.node: each for each in vitals}
    late = {
        node.name
        for node in status.nodes
        if node.is_damaged or (node.name not in known and node.keys >= 0)  # It has sent stats.
    }
    if late:
        with suppress(*_UNANSWERED):
            known |= {n.node: n for n in (await ask(GetVitals())).nodes if n.node in late}
    return [known[name] for name in sorted(known)]


def _with_recent_past(vitals: NodeVitals, direct: NodeVitals) -> NodeVitals:
    """Prefer a node's direct reply, because an older node does not pass on newer fields."""
    disk = vitals.disk._replace(stalls=direct.disk.stalls, stall_age_ms=direct.disk.stall_age_ms)
    return direct._replace(disk=disk)  # The probes have measured the disk's speed.


async def _try_addresses(
    requests: Requests, nodes: Sequence[NodeStatus], vitals: Sequence[NodeVitals]
) -> tuple[dict[str, NodeVitals], dict[str, str], dict[str, int]]:
    """Use each running member at its client address.

    Returns the replies, the reasons for the failures, and the fastest round trips in ms, by name.
    """
    running = {each.node for each in vitals}
    members = [n for n in nodes if n.name in running and n.address and n.membership == "member"]
    replies: dict[str, NodeVitals] = {}
    reasons: dict[str, str] = {}
    trips_ms: dict[str, int] = {}

    async def use(node: NodeStatus) -> None:
        reasons.pop(node.name, None)
        asked = GetVitals(is_local=True)
        started_s = trio.current_time()
        try:
            reply = await requests.ask_at(node.address, asked, timeout_s=DIRECT_S)
        except DynamoError as error:
            if stated_cause(error)[0] != Cause.UNKNOWN_ADDRESS:  # It is in another region, or new.
                reasons[node.name] = error.message
        else:
            trip_ms = round((trio.current_time() - started_s) * 1000)
            trips_ms[node.name] = min(trip_ms, trips_ms.get(node.name, trip_ms))
            for other in reply.nodes if isinstance(reply, Vitals) else ():
                replies[other.node] = other
                if other.node != node.name:
                    reasons[node.name] = f"{other.node} answers there"

    if len(nodes) > 1:  # A client of a single node uses the address that it was given.
        # The first nodes of all machines come first, because a wrong host affects all their nodes.
        first = {machine.nodes[0] for machine in Machines(members).all}
        await fan_out(use, sorted(members, key=lambda node: node not in first)[:ADDRESSES_MAX])
    # The first round trip may have included the handshakes.
    await fan_out(use, [n for n in members if trips_ms.get(n.name, 0) >= SLOW_MS / SLOW_FACTOR])
    if doubted := [n for n in members if n.name in reasons or trips_ms.get(n.name, 0) >= SLOW_MS]:
        await trio.sleep(SECOND_PROBE_S)  # A node may just have restarted, or been busy.
        await fan_out(use, doubted)
    return replies, reasons, {name: ms for name, ms in trips_ms.items() if name not in reasons}


def _isolation(machines: Machines, vitals: NodeVitals) -> tuple[int, int, int]:
    """Return a key that sorts the best connected node first. Its reports are the most complete."""
    reached = {vitals.node, *(link.peer for link in vitals.links)} - {*vitals.unreachable}
    # A large machine that is cut off may still reach more nodes than the other machines do.
    reached_machines = len(machines.hosting(reached)) if machines.shared else 0
    return -reached_machines, len(vitals.unreachable), vitals.lag_ms


async def _with_second_opinion(
    probe: Callable[[], Awaitable[list[NodeVitals]]],
) -> list[NodeVitals]:
    """Probe again if a disk seems slow, because a busy machine can delay a few commits.

    The result then has the second probe's vitals, with each node's lower commit time of the two.
    """
    first = await probe()
    if not any(each.disk.commit_ms >= SLOW_COMMIT_MS and not each.is_probing for each in first):
        return first
    await trio.sleep(SECOND_PROBE_S)
    first_ms = {each.node: each.disk.commit_ms for each in first}

    def with_faster_commit(second: NodeVitals) -> NodeVitals:
        second_ms = second.disk.commit_ms
        commit_ms = min(first_ms.get(second.node, second_ms), second_ms)
        return second._replace(disk=second.disk._replace(commit_ms=commit_ms))

    return [with_faster_commit(each) for each in await probe()]


async def situation_with(
    status: Status, vitals: Sequence[NodeVitals], ask: ReportSource
) -> Situation:
    """Collect the remaining reports, and return them with ``status`` and ``vitals``.

    Each report costs work on every node, so it is requested only if it can matter. A report that
    gets no answer is replaced by an empty one.
    """
    unanswered: list[str] = []

    async def report[M: Message](message: Request[M], default: M) -> M:
        try:
            return await ask(message)
        except _UNANSWERED:
            unanswered.append(type(message).__name__)
            return default

    has_regions = len({node.region for node in status.nodes}) > 1
    regions = (await report(GetRegions(), Regions([]))).regions if has_regions else []
    found = Situation(status, regions=regions, vitals=vitals)
    has_hints = any(node.hints > 0 for node in status.nodes)
    loss = NO_LOSS
    if down := [node.name for node in found.local if found.is_down(node)]:
        with suppress(DynamoError):  # A node may just have been removed, or share its name.
            loss = await ask(GetLoss(down))
    return replace(
        found,
        activity=(await report(GetActivity(), Activity([], []))).nodes,
        hints=await report(GetHints(), NO_HINTS) if has_hints else NO_HINTS,
        transfers=await report(GetTransfers(), NO_TRANSFERS),
        sync=await report(GetSync(compare=False), ALL_IN_SYNC),
        loss=loss,
        unanswered=unanswered,
    )


async def vitals_of_all(
    requests: Requests, nodes: Sequence[NodeStatus], timeout_s: float, wait_s: float
) -> list[NodeVitals]:
    """Have all nodes probe, and return their vitals. See `probed` for ``wait_s``."""
    return await probed(partial(_ask_all, requests, nodes, timeout_s, {}), wait_s)


async def probed(ask: Callable[[GetVitals], Awaitable[Vitals]], wait_s: float) -> list[NodeVitals]:
    """Start probes, and return each node's last vitals when all have ended or after ``wait_s``."""
    started_s = trio.current_time()
    backoff = Backoff(POLL_S, POLL_S_MAX)
    # An age of 0 accepts no earlier probe, and so makes the nodes start a new one.
    latest = {each.node: each for each in (await ask(GetVitals(probe_age_ms=0))).nodes}
    asked_s = started_s
    while asked_s < started_s + wait_s and any(each.is_probing for each in latest.values()):
        await trio.sleep(LARGE_POLL_S if is_large(latest) else backoff.pause_s)
        backoff.double()
        asked_s = trio.current_time()
        # A node starts a probe unless it has started one within this age. So this starts a probe
        # only on a node that has missed the first request. `DIRECT_S` allows for the time that the
        # request takes to arrive.
        asked = GetVitals(probe_age_ms=round((asked_s - started_s + DIRECT_S) * 1000))
        found = {each.node: each for each in (await ask(asked)).nodes}
        # Keep the last vitals of a node that has not answered only if its probe had finished.
        finished = {name: each for name, each in latest.items() if not each.is_probing}
        latest = finished | found
    return [latest[name] for name in sorted(latest)]


async def _ask_all(
    requests: Requests,
    nodes: Sequence[NodeStatus],
    timeout_s: float,
    errors: dict[str, str],
    asked: GetVitals,
) -> Vitals:
    """Ask one node for the vitals of all, and the missing nodes directly, noting ``errors``."""
    found: list[NodeVitals] = []
    # This request can fail altogether, if all nodes that do not hang run an older release.
    with suppress(*_UNANSWERED):
        found += (await ask_for(requests, asked, timeout_s=timeout_s)).nodes
    answered = {each.node for each in found}
    # With `is_local`, a node reports only its own vitals, and waits for no other node.
    own = GetVitals(asked.probe_age_ms, is_local=True)

    async def ask_directly(node: NodeStatus) -> None:
        try:
            reply = await requests.ask_at(node.address, own, timeout_s=DIRECT_S / 2)
            found.extend(reply.nodes if isinstance(reply, Vitals) else ())
        except DynamoError as error:
            if stated_cause(error)[0] != Cause.UNKNOWN_ADDRESS:
                errors[node.name] = error.message

    await fan_out(ask_directly, [node for node in nodes if node.name not in answered])
    return Vitals(found)
