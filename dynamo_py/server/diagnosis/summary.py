"""Summarizes the cluster's state in one sentence, and lists the tasks for its operators.

The sentence has three parts: the state of the nodes, the state of the replicas, and any data that
is being moved. The tasks are the remedies of the findings that need action, and usually there are
none. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from dynamo_py.server.diagnosis.condensing import condensed_findings, is_large
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import escaped
from dynamo_py.server.diagnosis.rules import security
from dynamo_py.server.diagnosis.rules.outages import BRIEF_OUTAGE_MS, duration, key_loss, outage_ms
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import counted, nodes_named, size, span
from dynamo_py.wire.client.cluster import NodeStatus, TransferFigures
from dynamo_py.wire.client.vitals import Concern


class Tone(IntEnum):
    """The urgency of the cluster's state for its operators."""

    GOOD = 0
    BUSY = 1
    """Work is in progress, and no action is needed."""
    WARNING = 2
    """An operator should act today."""
    DANGER = 3
    """An operator should act immediately."""


@dataclass(frozen=True, slots=True)
class Summary:
    """A sentence about the cluster's state, and the tasks for its operators."""

    tone: Tone
    text: str
    """The sentence that describes the cluster's state."""
    todo: list[str] = field(default_factory=list)
    """The tasks for operators, with the most urgent first."""
    findings: list[Finding] = field(default_factory=list)
    """All findings, including those that need no action."""
    problem: Finding | None = None
    """The finding of the most urgent task, apart from nodes that are down."""


def starting(name: str, reason: str, exposure: Concern | None = None) -> Summary:
    """Return the summary for a node that has no information about its cluster yet."""
    findings = [security.exposure(nodes_named([name]), exposure).rendered()] if exposure else []
    todo = [each.remedy for each in findings]
    return Summary(Tone.BUSY, reason or "this node is starting", todo, findings)


def summarize(found: Situation) -> Summary:
    """Diagnose the cluster, and return its summary."""
    findings = diagnose(found)
    tasks = [each for each in findings if _is_task(each, found)]
    if is_large(found.nodes):
        tasks = condensed_findings(tasks, found.machines)
    text = escaped(", ".join((_nodes(found), _replicas(found), _moving(found))))
    todo = [each.remedy for each in tasks]
    # The sentence already describes an outage.
    problem = next((each for each in tasks if each.code is not Code.NODE_DOWN), None)
    return Summary(_tone(found, tasks), text, todo, findings, problem)


def _tone(found: Situation, tasks: Sequence[Finding]) -> Tone:
    """Return the tone for the most urgent task, which is the first of ``tasks``.

    Without tasks, the tone says whether the cluster is at rest.
    """
    if tasks:
        return Tone.DANGER if tasks[0].severity is Severity.CRITICAL else Tone.WARNING
    is_calm = _moving(found) == NOTHING_MOVES and _replicas(found) == _fully_replicated(found)
    are_all_up = all(node.state == "up" for node in found.nodes)
    return Tone.GOOD if is_calm and are_all_up else Tone.BUSY


def _is_task(finding: Finding, found: Situation) -> bool:
    """Return whether a finding belongs in the operators' list of tasks."""
    if finding.severity is Severity.NOTE:
        # These two notes describe something that only an operator can complete.
        return finding.code in (Code.CHANGE_STAGED, Code.TOO_FEW_NODES)
    if finding.code is Code.NODE_DOWN and finding.severity is Severity.WARNING:
        # The summary's sentence names the node, which is enough while it may just be restarting.
        # The outage of a whole region is a task from the start.
        is_region = any(set(each.nodes) == set(finding.nodes) for each in found.regions)
        down_ms = max(outage_ms(found.status_of[name]) for name in finding.nodes)
        return is_region or down_ms >= BRIEF_OUTAGE_MS
    return True


# --- the three parts of the sentence --------------------------------------------------------------


def _nodes(found: Situation) -> str:
    """Say how many nodes are up, and name those that are down or impaired."""
    nodes, down = found.nodes, found.down
    new = [node for node in nodes if node.name in found.newcomers]
    up = len(nodes) - len(down) - len(new)
    notes = []
    if down:
        # A minority cannot tell whether the others have stopped, or whether it is cut off.
        state = "unreachable from here" if found.is_half_down(found.local[0].region) else "down"
        notes.append(f"{_names(down, found)} {state}{duration(down)}")
    suspect = [n for n in nodes if n.state == "suspect" and not found.is_down(n) and n not in new]
    for affected, condition in (
        (new, "starting"),
        (suspect, "just stopped responding"),
        ([node for node in nodes if node.state == "drained"], "drained"),
        ([node for node in nodes if node.disk_full], "out of disk space"),
    ):
        if affected:
            notes.append(f"{_names(affected, found)} {condition}")
    text = f"{up} of {counted(len(nodes), 'node')} {'is' if up == 1 else 'are'} up"
    return f"{text} ({'; '.join(notes)})" if notes else text


def _replicas(found: Situation) -> str:
    """Describe the worst condition that any of the keys' replicas are in."""
    if loss := key_loss(found):
        return loss
    bootstrapping = [node for node in found.nodes if node.incomplete > 0]
    if bootstrapping:
        return f"{_are(bootstrapping, found)} bootstrapping"
    differing = sum(pair.differences for pair in found.sync.pairs if pair.problem)
    if differing:
        return f"replicas of {counted(differing, 'key')} differ and are being repaired"
    remote = {node.name for node in found.nodes} - {node.name for node in found.local}
    # `sync.silent` names the members that have not reported on their comparisons.
    silent_here = set(found.sync.silent) - remote
    if silent_here or any(pair.problem for pair in found.sync.pairs):
        return "replicas are still being compared"
    return _fully_replicated(found)


def _fully_replicated(found: Situation) -> str:
    text = f"every key has {counted(found.copies, 'replica')}"
    return f"{text} in {found.region}" if found.region else text


NOTHING_MOVES = "no data is moving"


def _moving(found: Situation) -> str:
    """Describe the data that is moving: transfers, or otherwise hints, or otherwise regions."""
    running = found.transfers
    if running.transfers or running.left:
        leaving = [node.name for node in found.nodes if node.membership == "leaving"]
        receivers = sorted({each.receiver for each in running.transfers})
        left_bytes, left_s = left_to_move(found)
        if not left_bytes:
            return _last_step(found, leaving)
        what = f"{size(left_bytes)} {'are' if left_bytes != 1 else 'is'} left to move"
        if leaving:
            what += f" from {found.machines.listed(leaving)}"
        elif receivers:
            what += f" to {found.machines.listed(receivers)}"
        return what if left_s is None else f"{what}, in about {span(max(1, left_s))}"
    hints = sum(kept.hints for kept in found.hints.kept)
    if hints:
        targets = sorted({found.machines.outage_of(kept.target) for kept in found.hints.kept})
        wait = "is waiting" if hints == 1 else "are waiting"
        return f"{counted(hints, 'write')} {wait} for {found.machines.listed(targets)}"
    changing = [each for each in found.regions if each.state in ("filling", "leaving")]
    return ", ".join(f"region {each.name} is {each.state}" for each in changing) or NOTHING_MOVES


def _last_step(found: Situation, leaving: Sequence[str]) -> str:
    """Describe a membership change whose data has all been copied.

    The change can only complete while all nodes are up.
    """
    if found.down:
        names = found.machines.listed(leaving)
        who = f"{names} can leave" if leaving else "the membership change can finish"
        return f"{who} once {_are(found.down, found)} up"
    if leaving:
        return f"{found.machines.subject(leaving, 'is', 'are')} leaving"
    return "the membership is changing"


def left_to_move(found: Situation) -> tuple[int, float | None]:
    """Return the number of bytes left to transfer, and the estimated time in seconds.

    The time is None while the transfer rate is unknown, or a transfer waits for a node that is
    down. Partitions whose transfer has not started are assumed to have the average size.
    """
    transfers = found.transfers.transfers
    # A node that has sent no stats has a negative size.
    stored_bytes = sum(max(0, node.bytes) for node in found.local)
    replica_bytes = stored_bytes / max(1, found.status.partitions * found.copies)
    # Handing over a token moves one replica of one partition.
    tokens_left = sum(count for _, count in found.transfers.left)
    not_started = max(0, tokens_left - len(transfers))
    left_bytes = sum(max(0, each.bytes_total - each.bytes) for each in transfers)
    left_bytes += round(not_started * replica_bytes)
    rate = sum(map(bytes_per_second, transfers))
    jobs = (job for node in found.nodes for job in node.jobs)
    is_blocked = any(job.waits_for for job in jobs if job.kind == "transfer")
    left_s = left_bytes / rate if rate and not is_blocked else None
    return left_bytes, left_s


def bytes_per_second(each: TransferFigures) -> float:
    """Return a transfer's average rate since it started, or 0 before its first byte."""
    return each.bytes * 1000 / each.age_ms if each.age_ms else 0.0


def _names(nodes: Sequence[NodeStatus], found: Situation) -> str:
    return found.machines.listed([node.name for node in nodes])


def _are(nodes: Sequence[NodeStatus], found: Situation) -> str:
    return found.machines.subject([node.name for node in nodes], "is", "are")
