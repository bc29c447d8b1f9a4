"""The data for the console's cluster view: summary, members, transfers and replica differences."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, cast

from dynamo_py.cluster.changes.staging import staged_changes
from dynamo_py.cluster.maps.members import REMOVED
from dynamo_py.runtime.observability.shell import command
from dynamo_py.server.diagnosis.condensing import condensed_findings, is_large
from dynamo_py.server.diagnosis.examination import situation_with
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.situation import NO_LOSS, Situation
from dynamo_py.server.diagnosis.summary import (
    Summary,
    Tone,
    bytes_per_second,
    left_to_move,
    starting,
    summarize,
)
from dynamo_py.server.diagnosis.words import counted
from dynamo_py.server.http.console.page import ConsolePage
from dynamo_py.server.http.console.verdict import obstacles, reason_to_wait, with_advice_to_wait
from dynamo_py.server.http.protocol.exchange import HttpRequest, HttpResponse, json_response
from dynamo_py.server.http.serving.descriptions import DOCUMENT
from dynamo_py.server.http.serving.resource import route
from dynamo_py.wire.client.activity import GetActivity
from dynamo_py.wire.client.cluster import (
    GetRing,
    GetStatus,
    GetSync,
    GetTransfers,
    NodeStatus,
    PairSync,
    Ring,
    Status,
    Sync,
    TransferFigures,
)
from dynamo_py.wire.client.vitals import GetVitals, NodeVitals
from dynamo_py.wire.messages import DECLARED, Message, Request
from dynamo_py.wire.reasons.compat import problem_kind_of
from dynamo_py.wire.reasons.kinds import PairProblem

STATUS_AGE_S = 1.0
REST_AGE_S = 8.0
"""How long slowly changing reports are cached. Replicas are compared only every 10 s, and a large
cluster has thousands of replica pairs to report."""
PROBE_AGE_MS = 10_000
"""Interval at which the nodes probe their disks and links while a console is open."""
ROWS_MAX = 100
"""Maximum number of rows in a table. The page shows how many rows were omitted."""
HEADLINE_CHARACTERS_MAX = 40
"""Maximum length of a headline that names nodes. A longer one counts them instead."""
_HEADLINES = {
    Tone.GOOD: "The cluster is healthy",
    Tone.BUSY: "Background work is in progress",
    Tone.WARNING: "The cluster needs attention",
    Tone.DANGER: "The cluster needs attention now",
}
_CHECK_OUTAGE = "run `dyn-cli cluster status` to see which nodes are still unreachable"
_COMMAND_WITH_CLUSTER = re.compile(r"`dyn-cli (?!salvage|node |security (?:init|renew))")
"""Matches the start of a command that connects to a cluster."""


class ClusterPage(ConsolePage):
    """The routes that supply the console's cluster view."""

    @route("GET", "/console/data/cluster", {200: DOCUMENT})
    async def console_cluster(self, request: HttpRequest) -> HttpResponse:
        """Get the members of the cluster and their current activity."""
        return json_response({"user": request.user, **await self._document(request)})

    async def _document(self, request: HttpRequest) -> dict[str, Any]:
        """Return all data for the cluster view."""
        if not self.node.has_cluster:
            name = self.node.config.name
            summary = starting(name, self.node.why_not_serving(), self.node.exposure)
            return {"name": name, **_summary(summary, "This node is not serving yet", "")}
        situation = await self._situation(request)
        status, machines = situation.status, situation.machines
        left_bytes, left_s = left_to_move(situation)
        summary = summarize(situation)
        members = self.node.view.members
        removed = {entry.name for entry in members.present if entry.staged == REMOVED}
        wait = reason_to_wait(situation, summary, removed)
        summary = with_advice_to_wait(summary, wait)
        if is_large(situation.nodes):
            findings = condensed_findings(summary.findings, machines)
            summary = replace(summary, findings=findings)
        return {
            "name": self.node.config.name,
            **_summary(summary, headline(situation, summary.tone), self._address(situation)),
            "cluster": status.cluster,
            "release": status.release,
            "partitions": status.partitions,
            "replicas": status.replicas,
            "copies": situation.copies,
            "ring": f"{self.node.view.client_digest:x}",
            "nodes": [node_json(node, situation) for node in status.nodes],
            "machines": [each.as_json() for each in machines.all] if machines.shared else [],
            "jobs": _jobs(status),
            "regions": [each._asdict() for each in situation.regions],
            "staged": staged_changes(members),
            "reason_to_wait": wait,
            "obstacles": obstacles(situation, members),
            "loss": _loss(situation),
            "waiting": status.waiting_for,
            "warnings": status.warnings,
            "hints": [kept._asdict() for kept in situation.hints.kept[:ROWS_MAX]],
            "hints_total": sum(kept.hints for kept in situation.hints.kept),
            "moving": _moves(situation.transfers.transfers),
            "left_bytes": left_bytes,
            "left_s": left_s,
            "cleaning": sum(count for _, count in situation.transfers.cleaning),
            "sync": _sync(situation.sync),
            # The members that seem to be up, but are missing from a report.
            "silent": sorted(
                {*situation.hints.silent, *situation.sync.silent, *situation.transfers.silent}
                - {node.name for node in situation.down}
            ),
        }

    @route("GET", "/console/data/ring", {200: DOCUMENT})
    async def console_ring(self, request: HttpRequest) -> HttpResponse:
        """Get the owner of each token on the ring.

        The result stays valid until the ``ring`` field of ``/console/data/cluster`` changes.
        """
        ring = await self.ask(request, GetRing(), Ring)
        names = [node.name for node in ring.nodes]
        return json_response({"ring": f"{ring.digest:x}", "nodes": names, "owners": ring.owners})

    def _address(self, situation: Situation) -> str:
        """Return the client address of this node, or otherwise of a running node of its region."""
        running = [n for n in situation.local if n.address and not situation.is_down(n)]
        own = [node for node in running if node.name == self.node.config.name]
        return next((node.address for node in own or running), "")

    async def _situation(self, request: HttpRequest) -> Situation:
        """Collect the reports that describe the cluster's state, without waiting for probes."""
        status = await self.ask_cached(request, GetStatus(), Status, age_s=STATUS_AGE_S)
        # Transfers change quickly only while a node joins, leaves or bootstraps.
        is_moving = any(node.membership != "member" or node.incomplete > 0 for node in status.nodes)
        slowly_changing: tuple[type[Message], ...] = (GetSync, GetActivity)
        if not is_moving:
            slowly_changing += (GetTransfers,)

        async def ask[M: Message](message: Request[M], /) -> M:
            # Look up the type of the reply to this request.
            kind = cast(type[M], DECLARED[type(message)].answer)
            age_s = REST_AGE_S if isinstance(message, slowly_changing) else STATUS_AGE_S
            return await self.ask_cached(request, message, kind, age_s=age_s)

        vitals = await ask(GetVitals(PROBE_AGE_MS))
        return await situation_with(status, vitals.nodes, ask)


def headline(situation: Situation, tone: Tone) -> str:
    """Return a few words on the cluster's state. The summary's sentence has the details."""
    if any(situation.is_half_down(node.region) for node in situation.local[:1]):
        units = situation.units_in(situation.local[0].region)
        up = [n for n in situation.local if n.membership != "joining" and not situation.is_down(n)]
        # A minority can still form the sloppy quorums of buckets that are not strong.
        requests = "Some requests" if units.count(up) > situation.copies // 2 else "Requests"
        part = "most" if units.is_majority(situation.down) else "half of the"
        noun = "machines" if units.total < len(situation.local) else "members"
        return f"{requests} fail: {part} {noun} are unreachable from this node"
    suspect = [node for node in situation.nodes if node.state == "suspect"]
    for nodes, condition in ((situation.down, "unreachable"), (suspect, "not responding")):
        if nodes:
            names = [node.name for node in nodes]
            named = f"{situation.machines.subject(names, 'is', 'are')} {condition}"
            if len(named) <= HEADLINE_CHARACTERS_MAX:
                return named
            machines, others = situation.machines.split(names)
            amount, noun = (len(nodes), "node") if others else (len(machines), "machine")
            return f"{counted(amount, noun)} {'are' if amount > 1 else 'is'} {condition}"
    return _HEADLINES[tone]


def remedies(found: Summary) -> list[str]:
    """Return the summary's tasks, and first the remedy for an outage that is not yet a task."""
    outages = [each.remedy for each in found.findings if each.code is Code.NODE_DOWN]
    tasks = found.todo if set(outages) & set(found.todo) else [*outages, *found.todo]
    # Starting a node is not a command, and the other commands for an outage may have placeholders.
    return [*tasks, _CHECK_OUTAGE] if outages else tasks


def for_cluster_at(address: str, remedy: str) -> str:
    """Add ``--node`` to a remedy's commands, which would otherwise reach the reader's default."""
    start = command("", node=address or "HOST:PORT").removesuffix("`")
    return _COMMAND_WITH_CLUSTER.sub(lambda _: f"{start} ", remedy)


def _summary(found: Summary, title: str, address: str) -> dict[str, Any]:
    def published(each: Finding) -> dict[str, Any]:
        return {
            **each._replace(remedy=for_cluster_at(address, each.remedy)).as_json(),
            "needs_action": each.severity > Severity.NOTE or each.remedy in found.todo,
        }

    return {
        "summary": {
            "tone": found.tone.name.lower(),
            "headline": title,
            "text": found.text,
            "todo": found.todo,
            "problem": found.problem and found.problem.as_json(),
            "remedies": [for_cluster_at(address, each) for each in remedies(found)],
        },
        "findings": [published(each) for each in found.findings[:ROWS_MAX]],
    }


def node_json(node: NodeStatus, situation: Situation) -> dict[str, Any]:
    """Return a member's status, whether the summary counts it as down, and its resources."""
    names = (
        *("name", "address", "http", "zone", "machine", "weight", "membership", "state"),
        *("state_ms", "tokens", "bytes", "keys", "hints", "incomplete", "starting", "release"),
        *("disk_full", "ahead_ms", "region", "is_damaged"),
    )
    return {
        **{name: getattr(node, name) for name in names},
        "is_down": situation.is_down(node),
        **_resources(situation.vitals_of.get(node.name)),
    }


def _resources(vitals: NodeVitals | None) -> dict[str, Any]:
    """Return the node's disk, CPU and memory. Each is None if the node has not reported it."""
    found: dict[str, Any] = dict.fromkeys(("disk", "cpu", "memory"))
    if vitals and (disk_bytes := vitals.disk.used_bytes + vitals.disk.free_bytes):
        found["disk"] = {"free_bytes": vitals.disk.free_bytes, "bytes": disk_bytes}
    if vitals and (machine := vitals.machine):
        found["memory"] = {"free_bytes": machine.free_memory_bytes, "bytes": machine.memory_bytes}
        if machine.cpu_percent is not None:
            found["cpu"] = {"percent": machine.cpu_percent, "cores": machine.cores}
    return found


def _loss(situation: Situation) -> dict[str, int] | None:
    """Count the partitions with replicas that are down, as in `Loss`. None means unknown."""
    loss = situation.loss
    if loss is NO_LOSS and any(map(situation.is_down, situation.local)):
        return None
    return {"gone": loss.gone, "newest": loss.newest, "touched": loss.touched}


def _jobs(status: Status) -> list[dict[str, Any]]:
    jobs = [{"node": node.name, **job._asdict()} for node in status.nodes for job in node.jobs]
    return jobs[:ROWS_MAX]


def _grouped(
    items: Iterable[Any], key: Callable[[Any], tuple[str, ...]]
) -> dict[tuple[str, ...], list[Any]]:
    groups: dict[tuple[str, ...], list[Any]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def _moves(transfers: list[TransferFigures]) -> list[dict[str, Any]]:
    """Summarize the transfers for each pair of sending and receiving node, across partitions."""
    moves = []
    for (giver, receiver), group in _grouped(transfers, lambda t: (t.giver, t.receiver)).items():
        # A transfer can send more bytes than its expected total.
        total = sum(max(each.bytes_total, each.bytes) for each in group)
        done = sum(each.bytes for each in group)
        rate = sum(map(bytes_per_second, group))
        moves.append(
            {
                "from": giver,
                "to": receiver,
                "partitions": len(group),
                "bytes": done,
                "bytes_total": total,
                "rate": round(rate),
                "left_s": (total - done) / rate if rate else None,
                "problem": next((t.state for t in group if t.state not in _HEALTHY_STATES), ""),
            }
        )
    return moves[:ROWS_MAX]


_HEALTHY_STATES = ("copying", "copied")


def _sync(report: Sync) -> dict[str, Any]:
    """Count the replica pairs that are equal, and list why the others may differ."""
    problems = []
    unequal = [pair for pair in report.pairs if pair.problem]
    compared = [pair for pair in unequal if problem_kind_of(pair) != PairProblem.NOT_COMPARED]
    for (node, peer, problem), pairs in _grouped(compared, _pair_problem).items():
        # `age_ms` is the time since the pair was last equal, or negative if it never was.
        known_ms = [pair.age_ms for pair in pairs if pair.age_ms >= 0]
        differences = sum(pair.differences for pair in pairs)
        problems.append(
            {
                "node": node,
                "peer": peer,
                "problem": problem or f"{counted(differences, 'key')} differed",
                "partitions": len(pairs),
                "keys": differences,
                # None if a pair has never been equal since the comparing node started.
                "equal_s": max(known_ms) / 1000 if len(known_ms) == len(pairs) else None,
            }
        )
    oldest_ms = max((pair.age_ms for pair in report.pairs if not pair.problem), default=0)
    return {
        "pairs": len(report.pairs),
        "equal": len(report.pairs) - len(unequal),
        # The pairs that have not been compared yet.
        "new": len(unequal) - len(compared),
        "oldest_s": oldest_ms / 1000,
        "problems": problems[:ROWS_MAX],
        "silent": report.silent,
    }


def _pair_problem(pair: PairSync) -> tuple[str, str, str]:
    """Return the two nodes of a replica pair, and the reason why the replicas may differ.

    The reason is empty if the report only gives the number of differing keys.
    """
    is_count = problem_kind_of(pair) == PairProblem.KEYS_DIFFERED
    return pair.node, pair.peer, "" if is_count else pair.problem
