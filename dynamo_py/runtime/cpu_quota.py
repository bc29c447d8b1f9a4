"""Reads the CPU quota of this process's container or service from its cgroups."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class CpuQuota(NamedTuple):
    """A quota, with the kernel's counters at one moment. All are 0 if there is no quota."""

    cores: float = 0.0
    periods: int = 0
    """The number of accounting periods, usually of 100 ms, in which the cgroup has run."""
    throttled_periods: int = 0
    """The number of these periods in which the cgroup has used up its quota."""


def cpu_quota(root: Path, own_groups: Path) -> CpuQuota:
    """Return the lowest quota of the cgroups that ``own_groups`` lists, and of their ancestors."""
    quotas = []
    for group in _groups(root, own_groups):
        # A group may lack these files, or have the quota "max". A container may hide ancestors.
        with suppress(OSError, ValueError, LookupError):
            quotas.append(_quota_of(group))
    return min((each for each in quotas if each.cores > 0), default=CpuQuota())


def _groups(root: Path, own_groups: Path) -> Iterator[Path]:
    try:
        lines = own_groups.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        # A line is "id:controllers:path". The line for cgroups v2 names no controllers.
        _, controllers, path = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            own = Path(path.removeprefix("/"))
            yield from (root / controllers / each for each in (own, *own.parents))


def _quota_of(group: Path) -> CpuQuota:
    """Read a cgroup's quota. In cgroups v1, a negative quota means that there is none."""
    if (group / "cpu.max").exists():
        quota_us, period_us = (group / "cpu.max").read_text().split()
    else:
        quota_us = (group / "cpu.cfs_quota_us").read_text()
        period_us = (group / "cpu.cfs_period_us").read_text()
    counters = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    cores = int(quota_us) / int(period_us)
    return CpuQuota(cores, int(counters["nr_periods"]), int(counters["nr_throttled"]))
