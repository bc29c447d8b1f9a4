"""A pytest plugin that lists the tests of `make test` that have become slow.

It never fails a test, because times depend on the machine. The limits are several times the
0.25 s that a quick test should take, so that a busy machine does not fill the list.
"""

from __future__ import annotations

import os
import time

import pytest

CPU_S_MAX = 1.0
"""CPU time from which a test is listed, including the processes that it has waited for."""
WALL_S_MAX = 5.0
"""Duration from which a test is listed, even if it only waits."""
MARKERS = {
    "slow": "takes more than about 0.25 s; run by `make test-long` and in CI",
    "long": "uses many seconds of CPU time, and has a longer time limit; run with the slow tests",
    "smoke": "a short simulation of one subsystem, which `make test` runs although it is slow",
}


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")


def _cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    item.started = _cpu_s(), time.monotonic()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo):
    report = yield
    if call.when == "teardown" and not any(map(item.get_closest_marker, [*MARKERS, "system"])):
        cpu_s, wall_s = _cpu_s() - item.started[0], time.monotonic() - item.started[1]
        # The last test of a module also reaps the nodes that all tests of the module have used.
        cpu_s = min(cpu_s, wall_s)
        if cpu_s > CPU_S_MAX or wall_s > WALL_S_MAX:
            report.slow_times = cpu_s, wall_s  # xdist sends this attribute to the main process.
    return report


def pytest_terminal_summary(terminalreporter) -> None:
    reports = [each for group in terminalreporter.stats.values() for each in group]
    slow = [(*each.slow_times, each.nodeid) for each in reports if hasattr(each, "slow_times")]
    if slow:
        terminalreporter.section("slow tests: make them faster, or add @pytest.mark.slow")
        for cpu_s, wall_s, name in sorted(slow, reverse=True):
            terminalreporter.line(f"{cpu_s:5.1f} s CPU {wall_s:5.1f} s  {name}")
