"""Work that is not getting done: membership changes, purging, repair and backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from dynamo_py.ring import tokens_min
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, warning_if
from dynamo_py.server.diagnosis.markup import command, lines
from dynamo_py.server.diagnosis.rules.outages import next_step
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import counted, listed, span
from dynamo_py.wire.client.cluster import NodeStatus, Reason
from dynamo_py.wire.client.vitals import NodeVitals
from dynamo_py.wire.reasons import sentences
from dynamo_py.wire.reasons.kinds import Kind

BLOCKED_MS = 60_000
"""A change is stuck if it has met an obstacle, and has made no progress for this long."""
STALLED_MS = 3_600_000
"""The same without an obstacle, or while a replica bootstraps. A large partition takes long."""
PURGE_OVERDUE_S_MAX = 600
DIFFERING_MS_MAX = 3_600_000
"""Maximum time for which two replicas may differ, as in the alert `DynamoReplicasDiffer`."""


class _Change(NamedTuple):
    """A membership change that is in progress."""

    description: str
    nodes: list[str]


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about unfinished work."""
    yield from _stuck_change(found)
    yield from _unsettled_removals(found)
    yield from _purge_backlog(found)
    yield from _differing_replicas(found)
    yield from _backups(found)
    yield from _staged_changes(found)


def waiting_work(found: Situation, nodes: Collection[str]) -> list[str]:
    """Describe the work that cannot finish during an outage of ``nodes``."""
    change = _change(found)
    work = [change.description] if change else []
    # A purge needs an answer from every member that may have a record of the key. The members in
    # `everywhere` may have records of any partition, so every purge needs them.
    everywhere = {each.node for each in found.waits if each.kind == Kind.ALL_PURGING_BLOCKED}
    if blocking := [name for name in nodes if name in everywhere]:
        holders = found.machines.listed(blocking)
        work.append(f"all purging ({holders} may have records of any partition)")
    elif any(each.kind == Kind.TOMBSTONES_BLOCKED for each in found.waits):
        work.append("the purging of deleted keys")
    unsettled = (each for each in found.warnings if each.kind == Kind.REMOVAL_UNSETTLED)
    awaited = (node for each in unsettled for node in _awaited(each, found))
    if any(node.name in nodes and _has_own_remedy(node, found) for node in awaited):
        work.append("the confirmation of a removal")
    # A node may store a new partition only after other members have admitted it.
    if entering := [each.node for each in found.warnings if each.kind == Kind.NOT_ADMITTED]:
        work.append(f"the admission of {found.machines.listed(entering)} to new partitions")
    if hints := sum(kept.hints for kept in found.hints.kept if kept.target in nodes):
        work.append(f"the delivery of {counted(hints, 'hinted write')}")
    return work


def _staged_changes(found: Situation) -> Iterator[Finding]:
    if staged := [each for each in found.waits if each.kind == Kind.STAGED]:
        by_change: dict[str, list[str]] = {}
        for each in staged:
            by_change.setdefault(each.detail, []).append(each.node)
        facts = (
            f"{found.machines.subject(names, 'is', 'are')} staged to {change}"
            for change, names in by_change.items()
        )
        remedy = f"review the planned membership change with {command('cluster plan')}"
        # A committed join can wait for a dead member's data, whose removal then needs --force.
        if any(each.detail == "join" for each in staged):
            planned = {each.node for each in staged}
            if dead := [n.name for n in found.stopped if n.tokens and n.name not in planned]:
                remedy = f"resolve the outage of {found.machines.listed(dead)} before you commit"
        yield Finding(Code.CHANGE_STAGED, Severity.NOTE, "cluster", lines(*facts), remedy)


def _change(found: Situation) -> _Change | None:
    """Return the membership change that is in progress, if any."""
    if leaving := [node.name for node in found.nodes if node.membership == "leaving"]:
        return _Change(f"the leave of {found.machines.listed(leaving)}", leaving)
    joining = _short_of_tokens(found)
    # `transfers.left` lists the nodes that still have tokens to hand over.
    if joining and (found.transfers.left or found.down):
        return _Change(f"the join of {found.machines.listed(joining)}", joining)
    return _Change("the rebalancing", []) if found.transfers.left else None


def _short_of_tokens(found: Situation) -> list[str]:
    """Return the members that lack their share of the ring, as a node does that has just joined."""
    members = [node for node in found.local if node.membership == "member" and node.weight]
    total_weight = sum(node.weight for node in members)
    partitions = found.status.partitions
    short = [
        node
        for node in members
        if node.tokens < tokens_min(partitions, node.weight, total_weight, len(members))
    ]
    # If nodes share machines, their replicas are balanced, and their numbers of tokens can differ.
    return [node.name for node in short if not (found.machines.shared and node.tokens)]


def _stuck_change(found: Situation) -> Iterator[Finding]:
    """Yield a finding if no data is being copied, and a node's work has stalled for long."""
    if any(each.state == "copying" for each in found.transfers.transfers):
        return
    is_any_bootstrapping = any(node.incomplete > 0 for node in found.nodes)

    def is_stuck(vitals: NodeVitals) -> bool:
        # Transfers wait for a bootstrap, so an obstacle is normal during one.
        is_blocked = vitals.obstacles and not is_any_bootstrapping
        return vitals.stalled_ms >= (BLOCKED_MS if is_blocked else STALLED_MS)

    if stuck := list(filter(is_stuck, found.vitals_of.values())):
        worst = max(stuck, key=lambda each: each.stalled_ms)
        change, names = _change(found) or _Change("the copying of replicas", [])
        stall = f"{change} has made no progress on {worst.node} for {span(worst.stalled_ms / 1000)}"
        yield Finding(
            Code.STUCK_CHANGE,
            Severity.WARNING,
            found.machines.named(names or [worst.node]),
            lines(stall, *worst.obstacles),
            f"run {command('cluster transfers')} to see what blocks {change}",
        )


def _awaited(warning: Reason, found: Situation) -> list[NodeStatus]:
    """Return the members that are down, and that an unsettled removal may be waiting for."""
    # The warning may name only some awaited members (`has_more`), and then any member that is down
    # may be one. An awaited member that runs is behind a broken link, which has its own finding.
    return [n for n in found.down if warning.awaited.has_more or n.name in warning.awaited.names]


def _has_own_remedy(node: NodeStatus, found: Situation) -> bool:
    """Return whether starting just this node is no remedy, so that only its outage is reported."""
    return found.machines.of[node.name].is_shared or node.name in found.rejected


def _unsettled_removals(found: Situation) -> Iterator[Finding]:
    """Yield a finding for each removal whose confirmation waits for members that are down."""
    for warning in found.warnings:
        if warning.kind != Kind.REMOVAL_UNSETTLED:
            continue
        removed = sentences.named(warning.removed)
        if down := [n for n in _awaited(warning, found) if not _has_own_remedy(n, found)]:
            names = [node.name for node in down]
            yield Finding(
                Code.UNSETTLED_REMOVAL,
                Severity.WARNING,
                found.machines.named(names),
                f"purging waits in the partitions of {removed} until every member has confirmed"
                f" the removal, and {listed(names)} {'are' if names[1:] else 'is'} down",
                next_step(down, found),
            )


def _purge_backlog(found: Situation) -> Iterator[Finding]:
    """Yield a finding if deleted keys should have been purged long ago."""
    # A store that has been closed for days starts with overdue keys, through no fault of its own.
    behind = [
        each
        for each in found.vitals_of.values()
        if min(each.purge_overdue_s, each.uptime_ms / 1000) > PURGE_OVERDUE_S_MAX
    ]
    if behind:
        worst = max(behind, key=lambda each: each.purge_overdue_s)
        # Purging is expected to wait while members change, or while a new region copies the data
        # ("filling").
        is_filling = any(each.state == "filling" for each in found.regions)
        yield Finding(
            Code.PURGE_BACKLOG,
            warning_if(_change(found) is None and not is_filling),
            found.machines.named([each.node for each in behind]),
            f"{worst.node} holds {counted(worst.purge_pending, 'deleted or expired key')}, and the"
            f" oldest should have been purged {span(worst.purge_overdue_s)} ago",
            f"run {command('cluster status')} to see what purging waits for",
        )


def _differing_replicas(found: Situation) -> Iterator[Finding]:
    """Yield a finding for the pair of replicas that has differed longest, if that is too long."""
    if pairs := [p for p in found.sync.pairs if p.problem and p.age_ms > DIFFERING_MS_MAX]:
        worst = max(pairs, key=lambda pair: pair.age_ms)
        yield Finding(
            Code.REPLICAS_DIFFER,
            Severity.WARNING,
            found.machines.named(sorted((worst.node, worst.peer))),
            f"their replicas of partition {worst.partition} last matched"
            f" {span(worst.age_ms / 1000)} ago: {worst.problem}",
            f"run {command('repair')}, because some replicas keep differing",
        )


def _backups(found: Situation) -> Iterator[Finding]:
    """Yield a finding if backups are expected, and the latest one is missing or too old."""
    ages_s = [each.backup_age_s for each in found.vitals if each.backup_age_s is not None]
    limits_s = [each.backup_age_s_max for each in found.vitals if each.backup_age_s_max]
    if not limits_s:
        return  # No node expects backups.
    remedy = f"run {command('backup DIR --keep 7')} regularly"
    if not ages_s:
        evidence = "no complete backup has been recorded"
        yield Finding(Code.NO_BACKUP, Severity.NOTE, "cluster", evidence, remedy)
    # Compare the latest backup that any node knows of with the strictest limit.
    elif min(ages_s) > min(limits_s):
        evidence = (
            f"the last complete backup ended {span(min(ages_s))} ago, and backup_age_s_max allows"
            f" {span(min(limits_s))}"
        )
        yield Finding(Code.BACKUP_OVERDUE, Severity.WARNING, "cluster", evidence, remedy)
