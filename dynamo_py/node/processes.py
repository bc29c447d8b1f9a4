"""Runs several nodes on one machine, each in a child process that this process supervises.

- If a node exits unexpectedly, it is restarted with exponential backoff. The other nodes keep
  running.
- If no node is running any more, this process exits too, with the status of a node that failed. Its
  own supervisor, such as systemd or a container engine, then decides what to do.
- A node that has left its cluster is not restarted.
- SIGTERM, SIGINT and SIGHUP are forwarded to all nodes. This process exits after the last node.
- If this process is killed, the nodes receive SIGTERM, so none is left behind.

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

import dynamo_py.http.application
import dynamo_py.http.metrics
import dynamo_py.node.node  # noqa: F401  # Load the program before forking; see above.
from dynamo_py.config import NodeConfig
from dynamo_py.observability.log import get_logger, write_repeated_lines
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.parent_exit import terminate_with_parent

PAUSE_S_MIN = 1.0
"""The initial delay before a node is restarted. It doubles with each exit, up to `PAUSE_S_MAX`."""
PAUSE_S_MAX = 60.0
STEADY_S = 300.0
"""After a node has run for this long, its restart delay is reset to `PAUSE_S_MIN`."""
POLL_S = 0.05
"""Interval between checks for signals and exited nodes, on systems without ``sigtimedwait``."""
_STOP = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

log = get_logger(__name__)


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


def run_each(configs: Sequence[NodeConfig], monotonic: Callable[[], float]) -> NodeConfig | int:
    """Fork a process for each node, and keep them running until a signal stops them.

    In each child process, this returns immediately with that node's configuration. In the parent,
    it returns an exit status once no node is running. The status is 0 if all nodes were stopped or
    have left the cluster.
    """
    awaited = {signal.SIGCHLD, *_STOP}
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # nohup ignores SIGHUP.
        awaited.remove(signal.SIGHUP)
    # Blocked signals are received only by `_next_signal`, so they interrupt nothing.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    processes = _Processes(configs, monotonic)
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

    def __init__(self, configs: Sequence[NodeConfig], monotonic: Callable[[], float]) -> None:
        self._all = [_Process(config) for config in configs]
        self._monotonic = monotonic
        self._is_stopping = False

    @property
    def are_running(self) -> bool:
        """Whether at least one node is running."""
        return any(each.pid is not None for each in self._all)

    @property
    def status(self) -> int:
        """The exit status of a node that failed, or 0 if none did."""
        return next((each.status for each in self._all if each.status), 0)

    @property
    def idle_s(self) -> float:
        """How long the supervisor can sleep unless a signal arrives."""
        due = min((each.due_s for each in self._all if each.pid is None), default=math.inf)
        return max(0.0, min(due - self._monotonic(), PAUSE_S_MAX))

    def start_due(self) -> NodeConfig | None:
        """Fork a process for each node that is due to start.

        Returns the node's configuration in the child process, and None in the parent.
        """
        parent = os.getpid()
        for each in self._all:
            if each.pid is None and each.due_s <= self._monotonic():
                # Flush these now, because the child would otherwise write them too.
                write_repeated_lines(is_end=True)
                each.pid = os.fork()
                if not each.pid:  # This is the child process.
                    _exit_with_parent(parent)
                    return each.config
                each.started_s = self._monotonic()
                each.status = 0
        return None

    def stop(self, number: signal.Signals) -> None:
        """Forward a signal to all nodes, and stop restarting them."""
        self._is_stopping = True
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
                    each.pid = None
                    self._on_exit(each, os.waitstatus_to_exitcode(how))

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
        if self._is_stopping:
            log.error("node has not stopped as it should", node=node, status=how)
            return
        now_s = self._monotonic()
        if now_s - ended.started_s >= STEADY_S:
            ended.backoff.reset()
        pause_s = ended.backoff.take_pause_s()
        ended.due_s = now_s + pause_s
        log.error("node has ended: it is started again", node=node, status=how, in_s=pause_s)


def _exit_with_parent(parent: int) -> None:
    """Stop this process when ``parent`` exits, for whatever reason."""
    # Leave the parent's process group. Otherwise the node would receive Ctrl-C both directly and
    # from the parent, and the second SIGINT would kill it immediately.
    os.setpgid(0, 0)
    if not terminate_with_parent(parent):
        os._exit(0)
