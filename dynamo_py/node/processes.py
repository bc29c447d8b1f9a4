"""Runs several nodes on one machine, each in a child process that this process supervises.

- If a node exits unexpectedly, it is restarted with exponential backoff. The other nodes keep
  running.
- If no node is running any more, this process exits too, with the status of a node that failed. Its
  own supervisor, such as systemd or a container engine, then decides what to do.
- A node that has left its cluster is not restarted.
- SIGTERM, SIGINT and SIGHUP are forwarded to all nodes. This process exits after the last node.
- If this process is killed, the nodes receive SIGTERM, so none is left behind.

Under systemd, this process also combines the nodes' reports (see `dynamo_py.node.systemd`):

- The service is ready once each node is ready or has failed. But if a node's settings are to blame,
  all nodes are stopped, so that ``systemctl start`` fails.
- A node that hangs is aborted and restarted. Until it has exited, systemd's watchdog is not fed.
- A node that was removed from its cluster is not restarted.

The children are forked. The program is therefore loaded only once, and a restarted node runs the
same release as the others, even while a new release is being installed.
"""

from __future__ import annotations

import math
import os
import select
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import dynamo_py.node.node  # Load the program before forking; see above.
import dynamo_py.server.http.application
import dynamo_py.server.http.metrics  # noqa: F401
from dynamo_py.config import NodeConfig
from dynamo_py.node.systemd.notifications import SERVING, ChildReports, Notifier
from dynamo_py.node.systemd.service import MISCONFIGURED, REMOVED
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.observability.log import get_logger, write_repeated_lines
from dynamo_py.runtime.parent_exit import terminate_with_parent

PAUSE_S_MIN = 1.0
"""The initial delay before a node is restarted. It doubles with each exit, up to `PAUSE_S_MAX`."""
PAUSE_S_MAX = 60.0
STEADY_S = 300.0
"""After a node has run for this long, its restart delay is reset to `PAUSE_S_MIN`."""
POLL_S = 0.05
"""Interval between checks for signals and exited nodes, on systems without ``sigtimedwait``."""
_STOP = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

log = get_logger("dynamo_py.node.processes")


@dataclass(slots=True)
class _Process:
    """One supervised node, with its process id while it is running."""

    config: NodeConfig
    pid: int | None = None
    started_s: float = 0.0
    due_s: float = 0.0
    """The time at which to start the node, if it is not running."""
    backoff: Backoff = field(default_factory=lambda: Backoff(PAUSE_S_MIN, PAUSE_S_MAX))
    """The delay before the next restart."""
    status: int = 0
    """The exit status of the node's most recent process."""
    reports: ChildReports | None = None
    """The running process's reports, under systemd."""


class Child(NamedTuple):
    """The node that a forked process runs, and under systemd, the notifier for its reports."""

    config: NodeConfig
    notifier: Notifier | None


def run_each(
    configs: Sequence[NodeConfig], monotonic: Callable[[], float], notifier: Notifier | None = None
) -> Child | int:
    """Fork a process for each node, and keep them running until a signal stops them.

    In each child process, this returns immediately with the node to run. In the parent,
    it returns an exit status once no node is running. The status is 0 if all nodes were stopped or
    have left the cluster. Pass ``notifier`` under systemd.
    """
    awaited = {signal.SIGCHLD, *_STOP}
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # nohup ignores SIGHUP.
        awaited.remove(signal.SIGHUP)
    # Blocked signals are received only by `_next_signal`, so they interrupt nothing.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    processes = _Processes(configs, monotonic, notifier)
    while True:
        started = processes.start_due()
        if started is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return started
        if not processes.are_running:
            write_repeated_lines(is_end=True)
            return processes.status
        received = _next_signal(awaited, processes.idle_s)
        if received is not None and received != signal.SIGCHLD:
            processes.stop(signal.Signals(received))
        processes.collect()
        processes.report()


def _next_signal(awaited: set[signal.Signals], timeout_s: float) -> int | None:
    """Return one of the blocked signals, or None after at most ``timeout_s``."""
    if hasattr(signal, "sigtimedwait"):
        received = signal.sigtimedwait(awaited, timeout_s)
        return None if received is None else received.si_signo
    # macOS has no sigtimedwait. It also discards a SIGCHLD that has no handler, so return early
    # to let the caller check its children.
    select.select([], [], [], min(timeout_s, POLL_S))
    pending = awaited & signal.sigpending()
    return signal.sigwait(pending) if pending else None


class _Processes:
    """Starts, stops and restarts the processes of all nodes."""

    def __init__(
        self,
        configs: Sequence[NodeConfig],
        monotonic: Callable[[], float],
        notifier: Notifier | None,
    ) -> None:
        self._all = [_Process(config) for config in configs]
        self._monotonic = monotonic
        self._notifier = notifier
        self._is_stopping = False
        self._is_misconfigured = False

    @property
    def are_running(self) -> bool:
        """Whether at least one node is running."""
        return any(each.pid is not None for each in self._all)

    @property
    def status(self) -> int:
        """The exit status of a node that failed, or 0 if none did."""
        if self._is_misconfigured:
            return MISCONFIGURED
        # Prefer a status after which systemd restarts the service.
        failures = [each.status for each in self._all if each.status]
        return min(failures, key=lambda status: status in (MISCONFIGURED, REMOVED), default=0)

    @property
    def idle_s(self) -> float:
        """How long the supervisor can sleep unless a signal arrives."""
        due = min((each.due_s for each in self._all if each.pid is None), default=math.inf)
        longest_s = PAUSE_S_MAX if self._notifier is None else self._notifier.interval_s
        return max(0.0, min(due - self._monotonic(), longest_s))

    def start_due(self) -> Child | None:
        """Fork a process for each node that is due to start.

        Returns the node to run in the child process, and None in the parent.
        """
        parent = os.getpid()
        for each in self._all:
            if each.pid is None and each.due_s <= self._monotonic():
                # Flush these now, because the child would otherwise write them too.
                write_repeated_lines(is_end=True)
                if self._notifier is not None:
                    each.reports = ChildReports(self._notifier.watchdog_s)
                each.pid = os.fork()
                if not each.pid:  # This is the child process.
                    _exit_with_parent(parent)
                    return Child(each.config, each.reports.notifier if each.reports else None)
                each.started_s = self._monotonic()
                each.status = 0
        return None

    def stop(self, number: signal.Signals) -> None:
        """Forward a signal to all nodes, and stop restarting them."""
        self._is_stopping = True
        if self._notifier is not None and self._notifier.is_ready:
            self._notifier.report_stop()
        for each in self._all:
            if each.pid is None:
                # It is waiting for a restart. Cancel that, and forget its earlier failure.
                each.due_s = math.inf
                each.status = 0
            else:
                os.kill(each.pid, number)

    def collect(self) -> None:
        """Reap the processes that have exited, and schedule their restarts."""
        for each in self._all:
            if each.pid is not None:
                ended, how = os.waitpid(each.pid, os.WNOHANG)
                if ended:
                    if each.reports is not None:
                        each.reports.close()
                    each.pid = each.reports = None
                    self._on_exit(each, os.waitstatus_to_exitcode(how))

    def report(self) -> None:
        """Under systemd, read the nodes' reports, and report the state of the whole service."""
        if self._notifier is None or self._is_stopping:
            return
        for each in self._all:
            _watch(each, self._monotonic())
        running = [each.reports for each in self._all if each.reports is not None]
        if running and not any(reports.is_hung for reports in running):
            is_ready = all(reports.is_ready for reports in running)
            self._notifier.report(_summary(self._all), is_ready=is_ready)

    def _on_exit(self, ended: _Process, code: int) -> None:
        """Handle a node's exit. ``code`` is its exit status, or the negated number of a signal."""
        ended.due_s = math.inf
        # A stop signal kills a node that has not installed its handlers yet, which is no failure.
        if code == 0 or (self._is_stopping and -code in _STOP):
            return
        # Shells report a signal as 128 plus its number.
        ended.status = code if code > 0 else 128 - code
        node = ended.config.name
        how = code if code > 0 else signal.Signals(-code).name
        if code == REMOVED:
            return
        if code == MISCONFIGURED and self._notifier is not None and not self._notifier.is_ready:
            self._is_misconfigured = True
            self.stop(signal.SIGTERM)
            return
        if self._is_stopping:
            log.error("node has not stopped as it should", node=node, status=how)
            return
        now_s = self._monotonic()
        if now_s - ended.started_s >= STEADY_S:
            ended.backoff.reset()
        pause_s = ended.backoff.take_pause_s()
        ended.due_s = now_s + pause_s
        log.error("node has ended: it is started again", node=node, status=how, in_s=pause_s)


def _watch(process: _Process, now_s: float) -> None:
    """Read a node's reports, and abort the node if they have ceased. It then prints a traceback."""
    if process.pid is None or process.reports is None:
        return
    was_hung = process.reports.is_hung
    process.reports.receive(now_s)
    if process.reports.is_hung and not was_hung:
        silent_s = process.reports.notifier.watchdog_s
        log.error("node hangs, and is aborted", node=process.config.name, silent_s=silent_s)
        os.kill(process.pid, signal.SIGABRT)
        os.kill(process.pid, signal.SIGCONT)  # A suspended process would not receive the signal.


def _summary(processes: Sequence[_Process]) -> str:
    """Return the number of nodes that serve requests, and the status of the first that does not."""
    statuses = {
        each.config.name: each.reports.status if each.reports else "not running"
        for each in processes
    }
    problems = [f"{name}: {status}" for name, status in statuses.items() if status != SERVING]
    serving = f"{len(statuses) - len(problems)} of {len(statuses)} nodes are {SERVING}"
    return "; ".join([serving, *problems[:1]])


def _exit_with_parent(parent: int) -> None:
    """Stop this process when ``parent`` exits, for whatever reason."""
    # Leave the parent's process group. Otherwise the node would receive Ctrl-C both directly and
    # from the parent, and the second SIGINT would kill it immediately.
    os.setpgid(0, 0)
    if not terminate_with_parent(parent):
        os._exit(0)
