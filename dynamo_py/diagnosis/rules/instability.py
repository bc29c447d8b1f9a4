"""Nodes that run now, but have paused or gone down in the last few minutes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from dynamo_py.diagnosis.findings import Code, Finding, Severity
from dynamo_py.diagnosis.markup import code
from dynamo_py.diagnosis.shared_faults import Affected, by_machine
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.words import ago, counted
from dynamo_py.wire.client.cluster import NodeStatus
from dynamo_py.wire.client.vitals import Outages, Pauses

LONG_PAUSE_MS = 2000
"""A single pause of this length needs attention."""
PAUSED_MS, PAUSED_SHARE = 5000, 0.2
"""Shorter pauses do if they add up to this time, and to this share of their period."""
OUTAGES_MIN = 2
"""A single outage may be a planned restart."""
DETECTION_MS = 5000
"""A node can be declared down this long after it has already restarted."""
NETWORK = "network between the nodes"


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the members that do not run steadily."""
    yield from by_machine(found, _pausing)
    outages = outages_of(found)
    cut_off = cut_off_by_network(found)
    flapping = {
        name: seen
        for name, seen in outages.items()
        if seen[0] >= OUTAGES_MIN and not found.is_down(found.status_of[name])
    }
    if flapping.keys() & cut_off:
        count, age_ms = sum(outages[n][0] for n in cut_off), min(outages[n][1] for n in cut_off)
        yield Finding(
            Code.NODE_FLAPPING,
            Severity.WARNING,
            NETWORK,
            f"other nodes have seen {found.machines.listed(cut_off)} go down {count} times in all,"
            f" most recently {ago(age_ms)}, but none of them has restarted or paused",
            f"check the {NETWORK} with {code('mtr')}, and test its MTU with"
            f" {code('ping -M do -s 1472 HOST')}",
            tuple(cut_off),
        )
        flapping = {name: seen for name, seen in flapping.items() if name not in cut_off}
    if flapping:
        names = sorted(flapping)
        count, age_ms = max(flapping.values())
        subject = found.machines.listed(names)
        yield Finding(
            Code.NODE_FLAPPING,
            Severity.WARNING,
            found.machines.named(names),
            f"other nodes have seen {subject} go down {count} times, most recently {ago(age_ms)}",
            f"look for crashes in the log of {subject} and in {code('dmesg')}, and check the"
            " network",
            tuple(names),
        )


def outages_of(found: Situation) -> dict[str, tuple[int, int]]:
    """Return the number of each member's recent outages, and the age of the latest in ms.

    A node that was cut off has seen all others go down. So an outage counts only if most of the
    other nodes have seen it.
    """
    seen: defaultdict[str, list[Outages]] = defaultdict(list)
    for vitals in found.vitals_of.values():
        for each in vitals.outages:
            if each.peer in found.status_of:
                seen[each.peer].append(each)
    agreed = {}
    for name, reports in seen.items():
        half = (len(found.vitals_of) - (name in found.vitals_of)) // 2
        if len(reports) > half:
            middle = sorted(reports, key=lambda each: -each.outages)[half]
            agreed[name] = middle.outages, middle.age_ms
    return agreed


def cut_off_by_network(found: Situation) -> list[str]:
    """Return the nodes that seemed to be down while they ran, if they are most of the nodes."""
    names = [
        name
        for name, (_, age_ms) in outages_of(found).items()
        if (vitals := found.vitals_of.get(name))
        and vitals.uptime_ms > age_ms + DETECTION_MS
        and not is_pausing(vitals.pauses)
    ]
    are_most = 2 * found.count_units(names) > found.count_units(found.status_of)
    return sorted(names) if are_most else []


def is_pausing(pauses: Pauses) -> bool:
    """Return whether these pauses need attention."""
    is_often = pauses.total_ms >= max(PAUSED_MS, PAUSED_SHARE * pauses.period_ms)
    return is_often or pauses.longest_ms >= LONG_PAUSE_MS


def _pausing(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    vitals = found.vitals_of.get(node.name)
    if vitals is None or not is_pausing(pauses := vitals.pauses):
        return
    evidence = (
        f"{node.name} did not run for {pauses.total_ms / 1000:.1f} s, in"
        f" {counted(pauses.pauses, 'pause')} of up to {pauses.longest_ms / 1000:.1f} s, most"
        f" recently {ago(pauses.age_ms)}"
    )
    remedy = (
        f"check {subject.name} for swapping, a CPU quota, a busy hypervisor or other programs, with"
        f" {code('vmstat 1')}"
    )
    culprit = subject.culprit
    yield Finding(Code.NODE_PAUSES, Severity.WARNING, culprit, evidence, remedy, (node.name,))
