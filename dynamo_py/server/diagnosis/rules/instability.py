"""Nodes that run now, but have paused or gone down in the last few minutes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from dynamo_py.server.diagnosis.contacts import RUNBOOK
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import code
from dynamo_py.server.diagnosis.shared_faults import Affected, by_machine
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import ago, counted, with_runbook
from dynamo_py.wire.client.cluster import NodeStatus
from dynamo_py.wire.client.vitals import Outages, Pauses

LONG_PAUSE_MS = 2000
"""A single pause of this length needs attention."""
PAUSED_MS, PAUSED_SHARE = 5000, 0.2
"""Shorter pauses do if they add up to this time, and to this share of their period."""
SLOW_PERIODS = 3
"""So do pauses that make a request slow, if they occur in this many intervals."""
OUTAGES_MIN = 2
"""A single outage may be a planned restart."""
DETECTION_MS = 5000
"""A node can be declared down this long after it has already restarted."""
NETWORK = "network between the nodes"


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the members that do not run steadily."""
    yield from by_machine(found, _pausing)
    cut_off = cut_off_by_network(found)
    explained: list[str] = []
    if any(each.outages >= OUTAGES_MIN for each in cut_off):
        explained = sorted({each.peer for each in cut_off})
        yield Finding(
            Code.NODE_FLAPPING,
            Severity.WARNING,
            NETWORK,
            f"other nodes have seen {found.machines.listed(explained)} go down, most recently"
            f" {ago(min(each.age_ms for each in cut_off))}, but none has restarted or paused",
            with_runbook(f"look for packet loss on the {NETWORK} with {code('mtr')}", RUNBOOK),
            tuple(explained),
        )
    flapping = {
        name: seen
        for name, seen in outages_of(found).items()
        if seen[0] >= OUTAGES_MIN
        and name not in explained
        and not found.is_down(found.status_of[name])
    }
    if flapping:
        names = sorted(flapping)
        count, age_ms = max(flapping.values())
        subject = found.machines.listed(names)
        yield Finding(
            Code.NODE_FLAPPING,
            Severity.WARNING,
            found.machines.named(names),
            f"other nodes have seen {subject} go down {count} times, most recently {ago(age_ms)}",
            f"look for the cause of each outage in the log of {subject}",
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


def restarts_of(found: Situation) -> dict[str, int]:
    """Return the members that have restarted since any node saw them go down, with that age in ms.

    Nodes that were down together have not seen each other's outage, so `outages_of` can miss them.
    """
    return {
        each.peer: each.age_ms
        for vitals in found.vitals_of.values()
        for each in vitals.outages
        if (own := found.vitals_of.get(each.peer)) and own.uptime_ms <= each.age_ms + DETECTION_MS
    }


def cut_off_by_network(found: Situation) -> list[Outages]:
    """Return the outages of nodes that kept running, if only the network can explain them.

    They must affect most of the nodes. A single machine that is cut off also sees all others go
    down, but it is then at one end of every outage.
    """
    steady = {name: each for name, each in found.vitals_of.items() if not is_pausing(each.pauses)}
    seen = [
        (observer, each)
        for observer, vitals in steady.items()
        for each in vitals.outages
        if each.peer in steady and _kept_running(each, found)
    ]
    if 2 * found.count_units({each.peer for _, each in seen}) <= found.count_units(found.status_of):
        return []
    ends = (set(found.machines.hosting([observer, each.peer])) for observer, each in seen)
    return [] if len(set.intersection(*ends)) == 1 else [each for _, each in seen]


def _kept_running(outages: Outages, found: Situation) -> bool:
    vitals = found.vitals_of.get(outages.peer)
    return vitals is not None and vitals.uptime_ms > outages.first_age_ms + DETECTION_MS


def is_pausing(pauses: Pauses) -> bool:
    """Return whether these pauses need attention."""
    is_often = pauses.total_ms >= max(PAUSED_MS, PAUSED_SHARE * pauses.period_ms)
    return is_often or pauses.slow_periods >= SLOW_PERIODS or pauses.longest_ms >= LONG_PAUSE_MS


def _pausing(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    vitals = found.vitals_of.get(node.name)
    if vitals is None or not is_pausing(pauses := vitals.pauses):
        return
    evidence = (
        f"{node.name} did not run for {pauses.total_ms / 1000:.1f} s, in"
        f" {counted(pauses.pauses, 'pause')} of up to {pauses.longest_ms / 1000:.1f} s, most"
        f" recently {ago(pauses.age_ms)}"
    )
    remedy = with_runbook(f"watch {subject.name} with {code('vmstat 1')}", "A node pauses")
    culprit = subject.culprit
    yield Finding(Code.NODE_PAUSES, Severity.WARNING, culprit, evidence, remedy, (node.name,))
