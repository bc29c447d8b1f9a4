"""Assigns cores and CPU quotas to processes."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path

from dyn_cli.framework.failures import Refused

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_US = 20_000
"""The period of a quota. With the usual 100 ms, a node would pause instead of being slow."""


def split_cores() -> tuple[list[int], list[int]]:
    """Return one core for all nodes, and the other cores for the generators."""
    first, *others = sorted(os.sched_getaffinity(0))
    if not others:
        raise Refused("the study needs two cores, so that the generator has its own")
    return [first], others


def pin(pid: int, cores: Collection[int]) -> None:
    """Restrict all threads of a process to these cores."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), cores)


def limit(pid: int, share: float, cleanup: ExitStack) -> None:
    """Give a process a share of one core. Close ``cleanup`` after the process has exited."""
    quota_us = round(share * PERIOD_US)
    if (CGROUPS / "cpu/cpu.cfs_quota_us").exists():  # Version 1 of cgroups.
        parent = CGROUPS / "cpu"
        settings = {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(quota_us)}
    else:
        parent, settings = CGROUPS, {"cpu.max": f"{quota_us} {PERIOD_US}"}
    group = parent / f"dynamo-overload-{pid}"
    try:
        group.mkdir()
        cleanup.callback(group.rmdir)
        for name, value in (settings | {"cgroup.procs": str(pid)}).items():
            (group / name).write_text(value)
    except OSError as error:
        raise Refused(f"--quota needs root and the cgroup controller cpu: {error}") from error
