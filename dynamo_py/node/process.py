"""Runs a node as a process of its own: signals, scheduling, and how the interpreter is set.

Whoever starts the process reads its configuration and sets up logging.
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

from dynamo_py.config import NodeConfig
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.real_environment import in_thread, real_environment
from dynamo_py.observability.log import get_logger, write_repeated_lines
from dynamo_py.observability.output import finish_output
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import NODE_TRIO_DELAY_S, event_loop, run_alone
from dynamo_py.runtime.loop.garbage import (
    collect_all,
    collect_young_objects_only,
    give_back_free_memory,
    give_back_large_blocks,
)
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.memory_limits import MemoryLimits
from dynamo_py.runtime.process_limits import allow_all_files, explanation
from dynamo_py.storage.node_storage import open_storage

if TYPE_CHECKING:
    from dynamo_py.node.node import Node

log = get_logger(__name__)

GC_WHOLE_S = 3600.0
"""How often the garbage collector looks at all objects."""
MEMORY_BACK_S = 60.0
"""How often free memory goes back to the system. Memory that is needed again costs page faults."""
SWITCH_INTERVAL_S = 0.0005
"""How long the committing thread may keep the interpreter from the event loop. Python's default of
5 ms is longer than a whole request."""
STOP_S_MAX = 20.0
"""A node that still runs this long after the signal, on a disk that hangs for instance, shows on
stderr what its threads are doing, and exits with status 1."""
REPEATED_LINES_S = 2.0
"""How often the log is looked through for lines that were held back long enough."""
MEMORY_WATCHED_S = 0.05
"""How often the memory in use is compared with its limit, if there is one."""
MEMORY_LIMITS_S = 10.0
"""How often that limit is read again, and looked for."""
MEMORY_SAVED_S = 1.0
"""How often memory is given back while it is short."""
LAG_NOTED_S = 1.0
"""How often the event loop's lag is measured at least. Each timer measures it."""


def run(config: NodeConfig) -> None:
    """Run a node until SIGTERM, SIGINT or SIGHUP, or until it has left its cluster.

    Returns when it has drained. Raises a `DynamoError` if it cannot start or go on, such as
    `NodeRemoved`.
    """
    with StopSignals() as signals:
        allow_all_files()
        give_back_large_blocks()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        collect_young_objects_only()  # Before the log is read, which makes very many objects.
        environment = real_environment()
        # While the storage is opened, which is mostly to wait for the disk.
        loading = Thread(target=import_module, args=("dynamo_py.node.node",))
        with suppress(RuntimeError):  # There may be no thread left: then it is imported below.
            loading.start()
        try:
            with open_storage(config.checked(), environment) as storage:
                from dynamo_py.node.node import Node

                node = Node(config, environment, storage)
                run_alone(_run_until_signal, node, signals)
        except (MemoryError, RuntimeError) as error:
            if (reason := explanation(error)) is None:
                raise
            raise WrongState(f"the node had to stop: {reason}; then start it again") from error
        finally:
            write_repeated_lines(is_end=True)
            if loading.is_alive():  # An import that the end of the process interrupts fails.
                loading.join()


class StopSignals:
    """What SIGTERM, SIGINT (Ctrl-C) and SIGHUP (a closed terminal) do while the body runs.

    The first one stops the node. Before `stop` is set there is nothing to finish, and the process
    ends at once. While the node stops, further ones change nothing, but for SIGINT: it ends the
    process at once. SIGHUP stays ignored under nohup.
    """

    def __init__(self) -> None:
        self.stop: Callable[[], None] | None = None
        """Called by a signal handler: at any moment, in the main thread."""
        self._is_received = False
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
        if self._is_received:
            return
        self._is_received = True
        name = signal.Signals(number).name
        if self.stop is None:
            try:
                log.info("stopped before it had started", signal=name)
                finish_output()
            finally:
                os._exit(0)
        # Not a handler in Python, which would wait for a call into C that hangs.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        with suppress(RuntimeError):  # It takes a thread, and there may be none left.
            faulthandler.dump_traceback_later(STOP_S_MAX, exit=True)
        # That waits for who reads stderr. If nobody does, the system ends the process.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(STOP_S_MAX) + 2)
        log.info("stopping", signal=name)
        self.stop()


def _use_batch_scheduling() -> None:
    """Do not interrupt other processes when this one is woken (``SCHED_BATCH``).

    By default Linux wakes a node at once for each request. When all cores are busy it is better
    to wait for one: more requests arrive meanwhile, and together they cost less
    (docs/design/hot-path.md). A policy that the operator has chosen is left alone.
    """
    if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
        with suppress(PermissionError):  # Some containers forbid it.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


async def _run_until_signal(node: Node, signals: StopSignals) -> None:
    started, stopped = trio.Event(), trio.Event()
    signals.stop = _call_in_loop(stopped.set)
    async with background() as waiting:
        waiting.start_soon(_collect_all_periodically)
        waiting.start_soon(_give_back_memory_periodically)
        waiting.start_soon(_write_repeated_lines_periodically)
        waiting.start_soon(_stay_within_memory, node, MemoryLimits())
        with trio.CancelScope() as starting:
            waiting.start_soon(_cancel_start, starting, started, stopped)
            async with node.running():
                started.set()
                # Not before: the kernel's thread that syncs files has begun as this one was, and is
                # not to wait for a core.
                _use_batch_scheduling()
                event_loop().delay_idle_trio(NODE_TRIO_DELAY_S)
                waiting.start_soon(_set_once_left, node, stopped)
                waiting.start_soon(_log_once_ready, node)
                _note_lag_periodically(node.timers)
                await stopped.wait()
                write_repeated_lines(is_end=True)


def _call_in_loop(call: Callable[[], object]) -> Callable[[], None]:
    """A function for signal handlers: has ``call`` called by this event loop while it runs."""
    token = trio.lowlevel.current_trio_token()

    def call_soon() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(call)

    return call_soon


async def _cancel_start(
    starting: trio.CancelScope, started: trio.Event, stopped: trio.Event
) -> None:
    """End a node that is stopped while it still starts: it may wait for a seed for ever."""
    await stopped.wait()
    if not started.is_set():
        log.info("stopped before it had started")
        starting.cancel()


async def _log_once_ready(node: Node) -> None:
    """A node that has started may still wait for the others, or for copies of its records."""
    await node.wait_ready()
    log.info("node ready", node=node.config.name)


async def _set_once_left(node: Node, stopped: trio.Event) -> None:
    await node.removal.left.wait()
    stopped.set()


def _note_lag_periodically(timers: Timers) -> None:
    """Set one timer after the other: `Timers` measures the lag with each of them."""
    timers.set(LAG_NOTED_S, partial(_note_lag_periodically, timers))


async def _collect_all_periodically() -> None:
    """Free what became garbage after it was new, such as objects of lost connections."""
    while True:
        await trio.sleep(GC_WHOLE_S)
        collect_all()


async def _give_back_memory_periodically() -> None:
    while True:
        await trio.sleep(MEMORY_BACK_S)
        # In a thread: it takes 0.2 ms for each MB, which requests would wait for.
        await trio.to_thread.run_sync(give_back_free_memory)


async def _stay_within_memory(node: Node, limits: MemoryLimits) -> None:
    """Have the node refuse new requests while memory is short."""
    saved_s = -MEMORY_SAVED_S
    is_short = False
    read_s = trio.current_time()
    while True:
        await trio.sleep(MEMORY_WATCHED_S if limits else MEMORY_LIMITS_S)
        if trio.current_time() >= read_s + MEMORY_LIMITS_S:
            read_s = trio.current_time()
            limits.refresh()
        reason = limits.shortage()
        if reason and not is_short:
            log.error("new requests are refused", reason=reason)
        elif is_short and not reason:
            log.info("new requests are taken again")
            node.note_shortage("")
        is_short = bool(reason)
        if is_short and trio.current_time() >= saved_s + MEMORY_SAVED_S:
            saved_s = trio.current_time()
            node.note_shortage(reason)
            node.connections.bound_bytes(is_short=True)
            await in_thread(give_back_free_memory)


async def _write_repeated_lines_periodically() -> None:
    while True:
        await trio.sleep(REPEATED_LINES_S)
        write_repeated_lines()
