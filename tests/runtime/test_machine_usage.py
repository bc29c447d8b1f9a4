"""A machine's CPU load and free memory, from the kernel's files to the node's vitals."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo_py.node.vitals.machine import MachineMeter
from dynamo_py.runtime.machine_usage import machine_usage
from dynamo_py.wire.client.vitals import MachineVitals

MIB = 1024 * 1024


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def machine(root: Path, ticks: str) -> None:
    """Describe a machine with two cores, and 600 of 1,024 MiB available."""
    stat = f"cpu  {ticks}\ncpu0 1\ncpu1 1\nctxt 5\n"
    memory = "MemTotal: 1048576 kB\nMemFree: 1024 kB\nMemAvailable: 614400 kB\nHugePages_Free: 0\n"
    write(root, {"proc/stat": stat, "proc/meminfo": memory})


def test_the_load_is_measured_between_two_samples(tmp_path):
    meter = MachineMeter(lambda: machine_usage(tmp_path))
    machine(tmp_path, "900 0 0 100 0 0 0 0 0 0")
    meter.sample()
    assert meter.report() == MachineVitals(2, None, 1024 * MIB, 600 * MIB)
    machine(tmp_path, "920 0 5 160 10 0 0 5 20 0")
    meter.sample()
    assert meter.report() == MachineVitals(2, 30, 1024 * MIB, 600 * MIB)


@pytest.mark.parametrize(("limit_mib", "expected_mib"), [(400, (400, 100)), (2000, (1024, 600))])
def test_a_memory_limit_counts_if_it_leaves_less_free(tmp_path, limit_mib, expected_mib):
    machine(tmp_path, "1 0 0 1 0 0 0 0 0 0")
    group = {"max": str(limit_mib * MIB), "current": str(300 * MIB), "stat": ""}
    write(tmp_path, {f"sys/fs/cgroup/memory.{name}": text for name, text in group.items()})
    write(tmp_path, {"proc/self/cgroup": "0::/\n"})
    found = machine_usage(tmp_path)
    assert (found.memory_bytes / MIB, found.free_memory_bytes / MIB) == expected_mib


def test_a_system_without_these_files_reports_nothing(tmp_path):
    meter = MachineMeter(lambda: machine_usage(tmp_path))
    meter.sample()
    assert meter.report() is None


@pytest.mark.parametrize(
    ("own", "group", "limits", "percent"),
    [
        ("0::/a/b", "a", {"max": "3000 100000"}, 3),
        ("0::/a", "a", {"max": "max 100000"}, 0),
        ("2:cpu,cpuacct:/a", "cpu,cpuacct/a", {"cfs_quota_us": "50", "cfs_period_us": "100"}, 50),
        ("2:cpu:/a", "cpu/a", {"cfs_quota_us": "-1", "cfs_period_us": "100"}, 0),
    ],
)
def test_a_cpu_quota_is_reported_only_while_it_throttles(tmp_path, own, group, limits, percent):
    machine(tmp_path, "1 0 0 1 0 0 0 0 0 0")
    write(tmp_path, {"proc/self/cgroup": own})
    meter, reported = MachineMeter(lambda: machine_usage(tmp_path)), []
    for periods, throttled in [(900, 900), (1000, 990), (1100, 1012), (1104, 1016)]:
        files = {**limits, "stat": f"nr_periods {periods}\nnr_throttled {throttled}\n"}
        write(tmp_path / "sys/fs/cgroup" / group, {f"cpu.{n}": text for n, text in files.items()})
        meter.sample()
        reported.append(meter.report().quota_percent)
    assert reported == [0, percent, 0, 0]
