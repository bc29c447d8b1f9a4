"""Several nodes by one command: which are started again, and when the command ends."""

from __future__ import annotations

import math
import signal
from types import SimpleNamespace

import pytest

from dynamo_py.config import NodeConfig
from dynamo_py.node import processes
from dynamo_py.node.systemd.notifications import SERVING, ChildReports
from dynamo_py.node.systemd.service import MISCONFIGURED, REMOVED

PID = 10**9
"""Above all that the system gives to processes."""
CONFIGS = [NodeConfig(name=name, data_dir=name) for name in ("n1", "n1-2")]


class System:
    """Stands in for the operating system. Process ends and signals come at given times."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.starts: list[tuple[float, int]] = []
        """When each process was started, and its pid: `PID`, the next one, and so on."""
        self.signals: list[tuple[float, int]] = []
        """To the parent, in order."""
        self.ends: dict[int, tuple[float, int]] = {}
        """By pid: when it ends, and with which status."""
        self.sent: list[tuple[int, int]] = []

    def monotonic(self) -> float:
        return self.now_s

    def fork(self) -> int:
        pid = PID + len(self.starts)
        self.starts.append((self.now_s, pid))
        return pid

    def waitpid(self, pid: int, options: int) -> tuple[int, int]:
        end_s, status = self.ends.get(pid, (math.inf, 0))
        return (pid, status) if end_s <= self.now_s else (0, 0)

    def kill(self, pid: int, number: int) -> None:
        self.sent.append((pid, number))
        self.ends.setdefault(pid, (self.now_s + 1, 0))

    def wait_signal(self, awaited: set[int], timeout_s: float) -> SimpleNamespace | None:
        """As `signal.sigtimedwait`."""
        ends = [end_s for end_s, _ in self.ends.values() if end_s > self.now_s]
        next_s = min([*ends, *(at_s for at_s, _ in self.signals), math.inf])
        if next_s > self.now_s + timeout_s:
            self.now_s += timeout_s
            return None
        self.now_s = next_s
        if self.signals and self.signals[0][0] == next_s:
            return SimpleNamespace(si_signo=self.signals.pop(0)[1])
        return SimpleNamespace(si_signo=signal.SIGCHLD)


@pytest.fixture
def system(monkeypatch) -> System:
    fake = System()
    for name in ("fork", "waitpid", "kill"):
        monkeypatch.setattr(processes.os, name, getattr(fake, name))
    monkeypatch.setattr(processes.os, "waitstatus_to_exitcode", lambda status: status)
    monkeypatch.setattr(processes.signal, "sigtimedwait", fake.wait_signal)
    monkeypatch.setattr(processes.signal, "pthread_sigmask", lambda how, mask: set())
    monkeypatch.setattr(processes, "write_repeated_lines", lambda is_end: None)
    return fake


def test_a_node_that_ends_is_started_again_after_pauses_that_grow(system):
    system.ends = {PID + n: (10.0 * (n + 1), -signal.SIGKILL) for n in (1, 2, 3)}
    system.signals = [(100.0, signal.SIGTERM)]
    assert processes.run_each(CONFIGS, system.monotonic) == 0
    assert [at_s for at_s, _ in system.starts] == [0.0, 0.0, 21.0, 32.0, 44.0]
    assert system.sent == [(PID, signal.SIGTERM), (PID + 4, signal.SIGTERM)]


def test_the_command_ends_with_the_status_of_a_node_once_none_runs(system):
    system.ends = {PID: (3.0, 5), PID + 1: (3.5, 70)}
    assert processes.run_each(CONFIGS, system.monotonic) == 5
    assert len(system.starts) == 2


def test_a_node_that_has_left_its_cluster_is_not_started_again(system):
    system.ends = {PID: (3.0, 0), PID + 1: (100.0, 0)}
    assert processes.run_each(CONFIGS, system.monotonic) == 0
    assert len(system.starts) == 2


def test_a_node_that_does_not_stop_as_it_should_shows_in_the_status(system):
    system.signals = [(1.0, signal.SIGINT)]
    system.ends = {PID: (22.0, 1)}
    assert processes.run_each(CONFIGS, system.monotonic) == 1


class Systemd:
    """Stands in for the supervisor's notifier, and makes the children report."""

    interval_s, watchdog_s = 1.0, 10.0

    def __init__(self, system: System, monkeypatch, *ready: range) -> None:
        """``ready`` has the seconds at which each process reports, in the order of their starts."""
        self._system = system
        self.is_ready = False
        self.fed_s: list[float] = []
        self.status = ""
        remaining = iter(ready)

        class Reports(ChildReports):
            def __init__(self, watchdog_s: float) -> None:
                super().__init__(watchdog_s)
                self.seconds = next(remaining, ())

            def receive(self, now_s: float) -> None:
                if now_s in self.seconds:
                    self.notifier.report(SERVING, is_ready=True)
                super().receive(now_s)

        monkeypatch.setattr(processes, "ChildReports", Reports)
        system.signals = [(60.0, signal.SIGTERM)]

    def report(self, status: str, *, is_ready: bool) -> None:
        self.status = status
        self.is_ready |= is_ready
        if self.is_ready:
            self.fed_s.append(self._system.now_s)

    def report_stop(self) -> None:
        pass

    def run(self) -> object:
        return processes.run_each(CONFIGS, self._system.monotonic, self)


def test_the_service_is_ready_with_its_slowest_node_whose_recovery_is_no_hang(system, monkeypatch):
    systemd = Systemd(system, monkeypatch, range(1, 60), range(40, 60))
    assert systemd.run() == 0
    assert (systemd.fed_s[0], len(system.starts)) == (40, 2)


def test_a_hung_node_is_aborted_and_starves_the_watchdog_until_it_exits(system, monkeypatch):
    systemd = Systemd(system, monkeypatch, range(1, 60), range(1, 6))
    system.ends = {PID + 1: (30.0, -signal.SIGABRT)}
    assert systemd.run() == 0
    assert system.sent[:2] == [(PID + 1, signal.SIGABRT), (PID + 1, signal.SIGCONT)]
    assert systemd.fed_s == [*range(1, 16), *range(30, 60)]
    assert systemd.status == "1 of 2 nodes are serving requests; n1-2: starting"


def test_one_misconfigured_node_fails_the_start(system, monkeypatch):
    systemd = Systemd(system, monkeypatch, range(1, 60))
    system.ends = {PID + 1: (3.0, MISCONFIGURED)}
    assert (systemd.run(), systemd.is_ready, system.now_s) == (MISCONFIGURED, False, 4)


@pytest.mark.parametrize(("status", "starts"), [(REMOVED, 2), (5, 3)])
def test_a_removed_or_failed_node_does_not_hold_up_the_others(system, monkeypatch, status, starts):
    systemd = Systemd(system, monkeypatch, range(1, 60))
    system.ends = {PID + 1: (3.0, status)}
    assert (systemd.run(), systemd.fed_s[0], len(system.starts)) == (0, 3, starts)


@pytest.mark.parametrize("status", [REMOVED, 137])
def test_systemd_restarts_the_service_unless_all_nodes_are_removed(system, monkeypatch, status):
    system.ends = {PID: (3.0, REMOVED), PID + 1: (5.0, status)}
    assert Systemd(system, monkeypatch).run() == status
