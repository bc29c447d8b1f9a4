"""Reads how much of its CPU time and memory this machine uses."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from dynamo_py.runtime.cpu_quota import CpuQuota, cpu_quota
from dynamo_py.runtime.memory_limits import memory_of_groups


class MachineUsage(NamedTuple):
    """The kernel's counters at one moment. They are 0 on systems other than Linux."""

    cores: int = 0
    busy_ticks: int = 0
    """The time for which the cores have worked since the machine started."""
    ticks: int = 0
    """The time for which they have worked or been idle."""
    memory_bytes: int = 0
    free_memory_bytes: int = 0
    """The memory that is unused, or that the kernel can reclaim."""
    quota: CpuQuota = CpuQuota()


def machine_usage(root: Path = Path("/")) -> MachineUsage:
    """Read the counters from the file systems below ``root``.

    If this process's container or service has less free memory than the machine, the result has
    that container's or service's memory.
    """
    try:
        cpus = [line.split() for line in (root / "proc/stat").read_text().splitlines()]
        memory = [line.split() for line in (root / "proc/meminfo").read_text().splitlines()]
        # The first line adds up all cores. Its later fields repeat the time of virtual machines.
        user, nice, system, idle, io_wait, *interrupted = map(int, cpus[0][1:9])
        kib = {name: int(amount) for name, amount, *_ in memory}
        physical = kib["MemAvailable:"] * 1024, kib["MemTotal:"] * 1024
        limited = memory_of_groups(root / "sys/fs/cgroup", root / "proc/self/cgroup")
        quota = cpu_quota(root / "sys/fs/cgroup", root / "proc/self/cgroup")
    except OSError, ValueError, LookupError:
        return MachineUsage()
    cores = sum(line[0].startswith("cpu") for line in cpus[1:] if line)
    busy = user + nice + system + sum(interrupted)
    free_bytes, total_bytes = min([physical, *limited])
    return MachineUsage(cores, busy, busy + idle + io_wait, total_bytes, free_bytes, quota)
