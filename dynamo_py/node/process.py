"""Runs a node as a dedicated process, handling signals, scheduling and interpreter settings.

The caller is responsible for reading the configuration and setting up logging.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from threading import Thread
from types import FrameType
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from dynamo_py.config import NodeConfig
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.real_environment import in_thread, real_environment
from dynamo_py.node.systemd.service import NodeService
from dynamo_py.runtime.environment import NO_SISTERS, Environment, Sisters
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import NODE_TRIO_DELAY_S, event_loop, run_alone
from dynamo_py.runtime.loop.garbage import (
    OldObjects,
    collect_all,
    collect_young_objects_only,
    release_free_memory,
    release_large_blocks,
    share_one_heap,
)
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.memory_limits import MemoryLimits
from dynamo_py.runtime.observability.log import get_logger, write_repeated_lines
from dynamo_py.runtime.observability.output import finish_output
from dynamo_py.runtime.process_limits import allow_all_files, explanation
from dynamo_py.storage.node_storage import StoreSetAside, open_storage

if TYPE_CHECKING:
    from dynamo_py.node.node import Node

log = get_logger("dynamo_py.node.process")

FULL_GC_CHECK_S = 120.0
"""Interval between checks of whether a full garbage collection is due. Such a collection pauses the
node, so it must be rare even while the caches fill."""
MEMORY_RELEASE_S = 60.0
"""Interval at which free memory is returned to the system. Doing so more often would cause page
faults when the memory is needed again."""
SWITCH_INTERVAL_S = 0.0005
"""Maximum time for which the commit thread can hold the GIL while the event loop waits. Python's
default of 5 ms is longer than a whole request."""
STOP_S_MAX = 20.0
"""Maximum time for a shutdown. A node that is still running this long after a stop signal, for
example because its disk hangs, prints its threads' tracebacks to stderr and exits with status 1."""
REPEATED_LINES_S = 2.0
"""Interval between checks for suppressed log lines whose repeat count is due."""
MEMORY_CHECK_S = 0.05
"""Interval between checks of the memory usage against the memory limit, if there is a limit."""
LIMITS_REFRESH_S = 10.0
"""Interval at which the process checks for a new or changed memory limit."""
SHORTAGE_RELEASE_S = 1.0
"""Interval at which memory is released while the process is low on memory."""
LAG_SAMPLE_S = 1.0
"""Maximum interval between measurements of the event loop's lag. Every timer measures the lag."""


def run(
    config: NodeConfig, service: NodeService | None = None, *, sisters: Sisters = NO_SISTERS
) -> None:
    """Run a node until it receives SIGTERM, SIGINT or SIGHUP, or has left its cluster.

    Returns after the requests in flight have finished. Raises a `DynamoError`, such as
    `NodeRemoved`, if the node cannot start or keep running. Pass ``service`` under systemd.
    See `Environment.sisters` for ``sisters``.
    """
    with StopSignals() as signals:
        # Raise the limit on open files, and let the allocator return unused memory to the system.
        allow_all_files()
        release_large_blocks()
        share_one_heap()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        # Do this before the commit log is read, which creates very many objects.
        collect_young_objects_only()
        environment = replace(real_environment(), sisters=sisters)
        # Import in the background while the storage is opened, which mostly waits for the disk.
        loading = Thread(target=import_module, args=("dynamo_py.node.node",))
        with suppress(RuntimeError):  # If no thread can be started, the import below does the work.
            loading.start()
        try:
            _run_with_restarts(config, environment, signals, service)
        except (MemoryError, RuntimeError) as error:
            # Only a shortage of memory or threads has an explanation. Anything else is a bug.
            if (reason := explanation(error)) is None:
                raise
            raise WrongState(f"the node had to stop: {reason}; then start it again") from error
        finally:
            write_repeated_lines(is_end=True)
            # The import would fail if the process exited in the middle of it.
            if loading.is_alive():
                loading.join()


def _run_with_restarts(
    config: NodeConfig, environment: Environment, signals: StopSignals, service: NodeService | None
) -> None:
    """Run the node, and start it again after it has set a damaged store aside.

    That happens only once, unless an operator deletes the damaged files in between.
    """
    while not signals.is_received:
        with suppress(StoreSetAside), open_storage(config.checked(), environment) as storage:
            from dynamo_py.node.node import Node

            if service is not None:
                service.has_run_before = storage.cluster_id is not None
            node = Node(config, environment, storage)
            try:
                run_alone(_run_until_signal, node, signals, service)
                return
            finally:
                config = node.config  # Keep the settings that were changed at runtime.
                del node
        # The store was set aside. Free the old node's memory before the next one starts.
        signals.stop = None
        collect_all()


class StopSignals:
    """A context manager that handles SIGTERM, SIGINT (Ctrl-C) and SIGHUP (a closed terminal).

    The first signal stops the node. If `stop` has not been set yet, there is nothing to finish, and
    the process exits immediately. During the shutdown, further signals are ignored, except that
    SIGINT kills the process immediately. Under nohup, SIGHUP stays ignored.
    """

    def __init__(self) -> None:
        self.stop: Callable[[], None] | None = None
        """Stops the node. A signal handler calls it, so it can run at any time in the main
        thread."""
        self.is_received = False
        self._before = ExitStack()

    def __enter__(self) -> StopSignals:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                before = signal.signal(number, self._receive)
                self._before.callback(signal.signal, number, before)
        return self

    def __exit__(self, *error: object) -> None:
        signal.alarm(0)
        faulthandler.cancel_dump_traceback_later()
        self._before.close()

    def _receive(self, number: int, frame: FrameType | None) -> None:
        """Handle the first stop signal: start the shutdown, and limit it to `STOP_S_MAX`."""
        if self.is_received:
            return
        self.is_received = True
        name = signal.Signals(number).name
        if self.stop is None:
            try:
                log.info("stopped before it had started", signal=name)
                finish_output()
            finally:
                os._exit(0)
        # Use the default action, because a Python handler would not run while a C call hangs.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        with suppress(RuntimeError):  # This needs a thread, and the system may have none left.
            faulthandler.dump_traceback_later(STOP_S_MAX, exit=True)
        # The traceback dump blocks if stderr is not being read. The alarm then kills the process.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(STOP_S_MAX) + 2)
        log.info("stopping", signal=name)
        self.stop()


def _use_batch_scheduling() -> None:
    """Switch to ``SCHED_BATCH``, so that this process does not preempt others when it wakes up.

    By default, Linux runs a node immediately for each request. If all cores are busy, it is better
    to wait for a free core. More requests arrive in the meantime, and handling them together costs
    less (see docs/design/hot-path.md). A scheduling policy that the operator has chosen is left
    unchanged.
    """
    if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
        with suppress(PermissionError):  # Some containers do not allow this.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


async def _run_until_signal(node: Node, signals: StopSignals, service: NodeService | None) -> None:
    """Run the node and the process's housekeeping, until a signal arrives or the node ends."""
    started = trio.Event()
    stopped = trio.Event()
    signals.stop = _call_in_loop(stopped.set)
    async with background() as waiting:
        waiting.start_soon(_collect_all_periodically)
        waiting.start_soon(_give_back_memory_periodically)
        waiting.start_soon(_write_repeated_lines_periodically)
        waiting.start_soon(_enforce_memory_limit, node, MemoryLimits())
        if service is not None:
            waiting.start_soon(service.report, node, started)
        with trio.CancelScope() as starting:
            waiting.start_soon(_cancel_start, starting, started, stopped)
            async with node.running():
                started.set()
                # Switch only now. The kernel thread that syncs files inherits this thread's policy
                # when it starts, and it should not have to wait for a core.
                _use_batch_scheduling()
                # While trio is idle, let the event loop poll the sockets itself, which is cheaper.
                event_loop().delay_idle_trio(NODE_TRIO_DELAY_S)
                waiting.start_soon(_set_once_finished, node, stopped)
                waiting.start_soon(_log_once_ready, node)
                _sample_lag_periodically(node.timers)
                await stopped.wait()
                if service is not None and signals.is_received:
                    service.report_stop()
                write_repeated_lines(is_end=True)


def _call_in_loop(call: Callable[[], object]) -> Callable[[], None]:
    """Return a function that signal handlers can use to run ``call`` in this event loop.

    The function does nothing once the loop has finished.
    """
    token = trio.lowlevel.current_trio_token()

    def call_soon() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(call)

    return call_soon


async def _cancel_start(
    starting: trio.CancelScope, started: trio.Event, stopped: trio.Event
) -> None:
    """Cancel the startup if a stop is requested, because it could wait for a seed forever."""
    await stopped.wait()
    if not started.is_set():
        log.info("stopped before it had started")
        starting.cancel()


async def _log_once_ready(node: Node) -> None:
    """Log when the node is ready. After starting, it may still wait for peers or bootstrap."""
    await node.wait_ready()
    log.info("node ready", node=node.config.name)


async def _set_once_finished(node: Node, stopped: trio.Event) -> None:
    await node.wait_finished()
    stopped.set()


def _sample_lag_periodically(timers: Timers) -> None:
    """Keep a timer running at all times, because `Timers` measures the lag when a timer fires."""
    timers.set(LAG_SAMPLE_S, partial(_sample_lag_periodically, timers))


async def _collect_all_periodically() -> None:
    """Collect older garbage, such as objects of lost connections, which young collections miss."""
    # Let the node start first, so that its own objects do not count as growth.
    await trio.sleep(FULL_GC_CHECK_S)
    old_objects = OldObjects(trio.current_time, sys.getallocatedblocks)
    while True:
        await trio.sleep(FULL_GC_CHECK_S)
        old_objects.collect_if_due()


async def _give_back_memory_periodically() -> None:
    while True:
        await trio.sleep(MEMORY_RELEASE_S)
        # This takes 0.2 ms per MB of free memory. In a thread, it delays only the requests that
        # need the C library's heap meanwhile.
        await trio.to_thread.run_sync(release_free_memory)


async def _enforce_memory_limit(node: Node, limits: MemoryLimits) -> None:
    """Watch the memory usage, and make the node reject new requests while memory is low."""
    released_at_s = -SHORTAGE_RELEASE_S
    is_short = False
    refreshed_at_s = trio.current_time()
    while True:
        # `limits` is false if the process has no memory limit.
        await trio.sleep(MEMORY_CHECK_S if limits else LIMITS_REFRESH_S)
        if trio.current_time() >= refreshed_at_s + LIMITS_REFRESH_S:
            refreshed_at_s = trio.current_time()
            limits.refresh()
        reason = limits.shortage()
        if reason and not is_short:
            log.error("new requests are refused", reason=reason)
        elif is_short and not reason:
            log.info("new requests are taken again")
            node.set_memory_shortage("")
        is_short = bool(reason)
        # For as long as the shortage lasts, free memory once per `SHORTAGE_RELEASE_S`.
        if is_short and trio.current_time() >= released_at_s + SHORTAGE_RELEASE_S:
            released_at_s = trio.current_time()
            node.set_memory_shortage(reason)
            node.connections.limit_buffered_bytes(is_short=True)
            await in_thread(release_free_memory)


async def _write_repeated_lines_periodically() -> None:
    while True:
        await trio.sleep(REPEATED_LINES_S)
        write_repeated_lines()
