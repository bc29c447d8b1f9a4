"""Disks that are damaged, failed, hung, slow, full or filling."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if, warning_if
from dynamo_py.server.diagnosis.markup import code, command, lines, with_commands
from dynamo_py.server.diagnosis.shared_faults import Affected, NodeRule, by_machine
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.symptoms import Suffering
from dynamo_py.server.diagnosis.words import (
    ago,
    counted,
    disks_of,
    listed,
    share,
    size,
    span,
    with_runbook,
)
from dynamo_py.storage.disk_health import HUNG_S
from dynamo_py.wire.client.cluster import NodeStatus
from dynamo_py.wire.client.vitals import STALL_S, DiskVitals, NodeVitals

SLOW_COMMIT_MS = 100
STALLED_MS = 2000
"""A single commit that takes this long is enough to call a disk slow."""
LAG_FACTOR = 5
"""A commit takes a few turns of the event loop. The disk is at fault only if a commit takes this
many times as long as a turn."""
FELT_MS = 15_000
"""Clients have felt a stall if their latest problem and the latest stall are this close in time."""
USED_SHARE_MAX = 0.85
FULL_IN_S_MIN = 6 * 3600
"""A disk that is half full needs attention if it will be full within this time."""
URGENT_FULL_IN_S = 3600
ROLLBACK_MS = 3_600_000
"""A node that started with lost or outdated data is reported for this long."""


_Symptoms = Iterator[tuple[Code, Severity, str, str]]
"""The code, severity, evidence and remedy of each finding about a disk."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about each machine's disk."""
    return by_machine(found, *map(_rule, (_damage, _rollback, _speed, _space)))


def _rule(symptoms: Callable[[NodeVitals, Affected, Situation], _Symptoms]) -> NodeRule:
    """Return a rule that blames a node's disk for its ``symptoms``."""

    def rule(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
        # The status has a few facts about a node that has sent no vitals.
        from_status = NodeVitals(
            node.name,
            uptime_ms=0,
            disk=DiskVitals(is_full=node.disk_full),
            damage=["the store is damaged"] if node.is_damaged else [],
        )
        vitals = found.vitals_of.get(node.name, from_status)
        for kind, severity, evidence, remedy in symptoms(vitals, subject, found):
            yield Finding(kind, severity, disks_of([subject.name]), evidence, remedy, (node.name,))

    return rule


def _damage(vitals: NodeVitals, subject: Affected, found: Situation) -> _Symptoms:
    """Yield the worst of these symptoms: damage, a failed disk, or damage that was repaired."""
    name, scrub = subject.name, command("scrub", vitals.node)
    if subject.nodes[1:]:
        scrub = f"{command('scrub', 'NODE')} for {listed(subject.nodes)}"
    check = f"check the disk of {name} with {code('dmesg')}"
    if vitals.damage:
        remedy = f"run {scrub} to see how to repair the damage on {name}"
        yield Code.DAMAGE, Severity.CRITICAL, with_commands(lines(*vitals.damage)), remedy
    elif vitals.disk.failure:
        remedy = with_runbook(check, "commit failed")
        yield Code.DISK_FAILED, Severity.CRITICAL, with_commands(vitals.disk.failure), remedy
    elif vitals.damage_found:
        evidence = f"{vitals.node} has repaired {counted(vitals.damage_found, 'damaged part')}"
        yield Code.DAMAGE_REPAIRED, Severity.NOTE, f"{evidence} since it started", check


def _rollback(vitals: NodeVitals, subject: Affected, found: Situation) -> _Symptoms:
    if vitals.was_rolled_back and vitals.uptime_ms < ROLLBACK_MS:
        evidence = f"{vitals.node} started {ago(vitals.uptime_ms)} on empty or outdated data"
        remedy = f"check with {code('findmnt')} that the data volume of {subject.name} is mounted"
        yield Code.ROLLED_BACK, Severity.WARNING, evidence, remedy


def _speed(vitals: NodeVitals, subject: Affected, found: Situation) -> _Symptoms:
    """Yield a symptom if the disk hangs, if its commits are slow, or if it has stalled."""
    name, disk = subject.name, vitals.disk
    # `commit_ms` is the usual duration of a commit, and `wait_ms` is the current write's wait.
    stalled_ms = disk.wait_ms if disk.wait_ms >= STALLED_MS else 0
    commit_ms = max(disk.commit_ms, stalled_ms)
    remedy = f"look for other users of the disk of {name} with {code('iostat -x 1')}"
    if disk.wait_ms >= HUNG_S * 1000:
        yield (
            Code.HUNG_DISK,
            Severity.CRITICAL,
            f"a write has been waiting for the disk for {span(disk.wait_ms / 1000)}",
            f"check the disk of {name} with {code('dmesg')} before you stop any other node",
        )
    # A lagging event loop also makes commits slow, and then the disk is not at fault.
    elif commit_ms >= max(SLOW_COMMIT_MS, LAG_FACTOR * vitals.lag_ms):
        yield Code.SLOW_DISK, Severity.WARNING, f"a commit takes {commit_ms:,} ms", remedy
    elif disk.stalls:
        evidence = (
            f"{counted(disk.stalls, 'commit')} took more than {STALL_S:g} s, most recently"
            f" {ago(disk.stall_age_ms)}"
        )
        yield Code.SLOW_DISK, warning_if(_was_felt(disk.stall_age_ms, found)), evidence, remedy


def _was_felt(age_ms: int, found: Situation) -> bool:
    """Return whether the nodes have counted failed or slow requests at about that time."""
    return any(
        each.suffering in (Suffering.FAILING, Suffering.SLOW)
        and not each.is_reported
        and abs(each.age_ms - age_ms) <= FELT_MS
        for each in found.symptoms
    )


def _space(vitals: NodeVitals, subject: Affected, found: Situation) -> _Symptoms:
    """Yield a symptom if the disk is full, nearly full, or half full and filling quickly."""
    name, disk = subject.name, vitals.disk
    total_bytes = disk.used_bytes + disk.free_bytes
    left_s = disk.full_in_s
    facts = [f"{name} rejects all writes except deletes"] if disk.is_full else []
    if total_bytes:
        used = share(disk.used_bytes, total_bytes)
        facts.append(f"the disk is {used} full, with {size(disk.free_bytes)} left")
    if left_s is not None and not disk.is_full:
        facts.append(f"it will be full in {span(left_s)}")
    sizes: Counter[str] = Counter()
    for activity in filter(None, map(found.activity_of.get, subject.nodes)):
        sizes.update({each.bucket: each.bytes for each in activity.buckets})
    for bucket, size_bytes in sizes.most_common(1):
        facts.append(f"the largest bucket is {bucket}, with {size(size_bytes)}")
    is_soon_full = left_s is not None and left_s < FULL_IN_S_MIN
    used_share_max = 0.5 if is_soon_full else USED_SHARE_MAX
    remedy = f"free up disk space on {name}"
    if disk.is_full:
        remedy = f"{remedy}, but delete no file in its data directory"
        yield Code.DISK_FULL, Severity.CRITICAL, lines(*facts), remedy
    elif disk.used_bytes > total_bytes * used_share_max:
        severity = critical_if(left_s is not None and left_s < URGENT_FULL_IN_S)
        yield Code.DISK_FILLING, severity, lines(*facts), remedy
