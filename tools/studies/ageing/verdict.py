"""Decides whether a run has passed: all events have happened, and nothing has grown."""

from __future__ import annotations

from collections.abc import Iterator

from studies.ageing.life import BASE_MONTH, NODES, AgeingRun, Calendar
from studies.ageing.measures import CLUSTER_STATE
from studies.ageing.workload import CRDT_KEYS, CRDTS

RATIO_MAX = 1.1
PART_BYTES_MAX = 64
"""Maximum growth of a replica of a CRDT for each process that may have changed it."""
ENTRY_BYTES_MAX = 64
"""Maximum growth of a node's cluster state for each member that has left."""


def known_limits(calendar: Calendar) -> dict[str, int]:
    """Return the figures that grow by design, each with the most that it may grow in the run."""
    months = calendar.months - BASE_MONTH
    processes = months * (calendar.month_days * calendar.daily_restarts + 1)
    return {
        f"bucket {CRDTS}, bytes": processes * CRDT_KEYS * NODES * PART_BYTES_MAX,
        f"{CLUSTER_STATE}, bytes": months * NODES * ENTRY_BYTES_MAX,
    }


def failures(calendar: Calendar, history: AgeingRun) -> Iterator[str]:
    """Yield a sentence for each event that is missing, and for each figure that has grown."""
    days = calendar.months * calendar.month_days
    wanted = {
        "daily scrubs of all nodes": days,
        # Entries are deleted in whole rows, and a row may span two days.
        "days with a trimmed change log": (days - calendar.log_days) // 2,
        "members forgotten": calendar.months,
        "certificate renewals": calendar.months,
        "crashes": days * calendar.daily_restarts // 2 - 1,
        "clean restarts": days * calendar.daily_restarts // 2 - 1,
    }
    for name, count in wanted.items():
        if history.events[name] < count:
            yield f"{name}: {history.events[name]}, but at least {count:.0f} were due"
    limits = known_limits(calendar)
    for name, last in sorted(history.last.figures.items()):
        base = history.base.figures[name]
        if last > (base + limits[name] if name in limits else base * RATIO_MAX):
            yield f"{name}: grown from {base:,} to {last:,}"
