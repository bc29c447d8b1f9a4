"""The event loop of real nodes and clients, which runs the phases on real sockets.

`EventLoop.run` repeats three steps:

1. Run one iteration of the phases: read, begin, commit, send (`dynamo_py.runtime.loop.phases`).
2. Give trio's other tasks a turn: timers, background work and new connections. When that turn ends,
   send the frames that the tasks have queued, and collect new garbage.
3. Ask the selector which sockets are readable.

The loop is a single trio task, and it reads from all sockets of the process.
"""

from __future__ import annotations

import errno
import selectors
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.runtime.loop.garbage import (
    HAS_GENERATIONS,
    NewObjects,
    collecting_young_objects_only,
)
from dynamo_py.runtime.loop.phases import PhaseQueues, Reader
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.runtime.loop.task_reader import fail_trio_run, read_in_phases

POLL_S = 0.001
"""Interval between checks of the sockets if the default selector is neither epoll nor kqueue."""
TRIO_DELAY_S = 0.005
"""The usual argument of `EventLoop.delay_idle_trio`."""
NODE_TRIO_DELAY_S = 0.05
"""The argument of `EventLoop.delay_idle_trio` in a process that runs only nodes. It can be longer,
because a node's tasks seldom wait for an event that the loop cannot see."""


class _TrioIdleness(trio.abc.Instrument):
    """Tracks whether trio is idle, and until when.

    Only `EventLoop.delay_idle_trio` installs it, because it adds a call each time a task is woken.
    """

    def __init__(self) -> None:
        self.delay_s_max = 0.0
        """Maximum time by which the loop may delay trio's next turn."""
        self.next_turn_s = 0.0
        """The latest time for trio's next turn."""
        self.tasks_woken = 0
        """The number of tasks that were woken since trio last had no task to run."""

    def before_io_wait(self, timeout: float) -> None:
        """Record trio's next deadline. Trio passes 0 if it has tasks to run."""
        if timeout > 0:
            self.tasks_woken = 0
        self.next_turn_s = RealClock.monotonic() + min(timeout, self.delay_s_max)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Count a task that trio has woken."""
        self.tasks_woken += 1


class RealTrioClock(trio.abc.Clock):
    """A clock for `trio.run` that keeps running while an application's test has frozen the time."""

    def start_clock(self) -> None:
        """Do nothing, because the clock is always running."""

    def current_time(self) -> float:
        """Return `RealClock.monotonic`."""
        return RealClock.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until ``deadline``."""
        return deadline - RealClock.monotonic()


class EventLoop(trio.abc.Instrument):
    """Watches the sockets of one `trio.run`, and drives its phases."""

    def __init__(self) -> None:
        self._now_s = RealClock.monotonic
        self.phases = PhaseQueues(self._now_s, fail_trio_run)
        self.waiting_in_trio = 0
        """The number of tasks that wait for an event that only trio sees, such as the end of a
        thread. While there are any, the loop does not delay trio."""
        self.new_objects: NewObjects | None = None
        """Collects new garbage. None if the process belongs to an application, or if Python's
        collector has no generations."""
        self._selector = selectors.DefaultSelector()
        self._readers: dict[int, Reader] = {}
        """The reader of each file descriptor."""
        self._finishers: dict[int, Callable[[], None]] = {}
        """The ``finish`` callback of each file descriptor that was passed to `watch`."""
        self._idleness = _TrioIdleness()
        self._yielding = trio.Lock()
        """Makes the tasks in `yield_to_requests` resume one at a time."""

    async def run(self) -> None:
        """Run iterations until `trio.run` ends."""
        # An epoll or kqueue descriptor is readable while any of its sockets is readable. A selector
        # that uses poll or select has no descriptor.
        selector = self._selector.fileno() if hasattr(self._selector, "fileno") else None
        phases = self.phases
        try:
            while True:
                has_work_left = phases.run_iteration()
                # Trio's turn, which ends with `before_io_wait`:
                if has_work_left:
                    # Shielded, so that queued work is finished even if `trio.run` is ending.
                    await trio.lowlevel.cancel_shielded_checkpoint()
                elif self._poll_while_trio_is_idle():
                    # A socket became readable while trio had nothing to do, so skip trio's turn.
                    continue
                elif selector is None:
                    await trio.sleep(POLL_S)
                else:
                    await trio.lowlevel.wait_readable(selector)
                # Look for new input only after all earlier input has been read. Otherwise the read
                # phase might never finish.
                if not phases.readable:
                    self._poll(0)
        finally:
            self._selector.close()
            for finish in self._finishers.values():
                finish()

    def _poll(self, timeout_s: float) -> None:
        readable = self.phases.readable
        for key, _ in self._selector.select(timeout_s):
            readable[key.data] = None

    # --- trio's turn ------------------------------------------------------------------------------

    def before_io_wait(self, timeout: float) -> None:
        """Send the frames that tasks have queued, and collect new garbage. Called by trio."""
        self.phases.send_now()
        if self.new_objects is not None:
            self.new_objects.collect_if_due()

    def delay_idle_trio(self, seconds: float) -> None:
        """Let the loop wait for sockets itself, for up to ``seconds``, while trio is idle.

        This saves an iteration of trio's own loop, which costs as much as a single request. Events
        that only trio sees, such as calls from other threads, may be up to ``seconds`` late. So use
        it only in a `trio.run` that runs nothing but nodes or clients.
        """
        self._idleness.delay_s_max = seconds
        trio.lowlevel.add_instrument(self._idleness)  # Adding it again has no effect.

    def _poll_while_trio_is_idle(self) -> bool:
        """Wait for sockets until trio needs a turn. Return whether a socket is readable."""
        # Trio is idle if the only woken task is the loop's own, and no task waits for an event that
        # only trio sees.
        if self._idleness.tasks_woken <= 1 and not self.waiting_in_trio:
            left_s = self._idleness.next_turn_s - self._now_s()
            if left_s > 0:
                self._poll(left_s)
        return bool(self.phases.readable)

    def request_trio_turn(self) -> None:
        """Do not delay trio's next turn. Call this after scheduling a call with trio's token."""
        self._idleness.next_turn_s = 0.0

    async def yield_to_requests(self) -> None:
        """Wait until the loop has run an iteration for the input that has already arrived.

        Call this before about a millisecond of work that should not delay requests, such as setting
        up a connection. If no input is waiting, it returns immediately, without a checkpoint.
        """
        if self._has_input():
            # Waiting tasks resume one at a time, so that requests get an iteration between them.
            async with self._yielding:
                iteration = self.phases.iteration
                while self._has_input():
                    await trio.lowlevel.checkpoint()  # The input wakes `run`.
                    if self.phases.iteration != iteration:
                        return

    def _has_input(self) -> bool:
        return bool(self._readers and self._selector.select(0))

    # --- readers ----------------------------------------------------------------------------------

    async def read_each(self, file: int, read: Callable[[], bool]) -> None:
        """Call ``read`` whenever ``file`` is readable, until it returns False.

        ``read`` must not block, even if there turns out to be nothing to read. Its exceptions are
        raised here, even if it has just cancelled this task. Raises `trio.BrokenResourceError` if
        the kernel cannot watch any more files.
        """

        def attach(reader: Reader) -> None:
            try:
                self._register(file, reader)
            except OSError as error:
                raise trio.BrokenResourceError(str(error)) from error

        detach = partial(self._unregister, file)
        await read_in_phases(self.phases, read, attach=attach, detach=detach)

    async def wait_readable(self, file: int) -> None:
        """Wait like `trio.lowlevel.wait_readable`, but notice input even while trio is delayed."""
        try:
            await self.read_each(file, lambda: False)
        except trio.BrokenResourceError as error:
            raise OSError(errno.ENOSPC, str(error)) from error

    def watch(self, file: int, read: Callable[[], None], *, finish: Callable[[], None]) -> None:
        """Call ``read`` whenever ``file`` is readable, until `notify_closing`. Needs no task.

        Further calls for the same file have no effect. ``read`` must not block, even if there turns
        out to be nothing to read. An exception from it ends the event loop. If the loop ends before
        `notify_closing`, it calls ``finish``.
        """
        if file not in self._readers:
            self._register(file, Reader(read, _raise_if_failed))
            self._finishers[file] = finish

    def notify_closing(self, file: int) -> None:
        """Stop reading ``file`` before it is closed. `read_each` raises `ClosedResourceError`."""
        # Only a file that was passed to `watch` has a finisher. No task waits for such a file.
        if file in self._finishers:
            del self._finishers[file]
            self.phases.discard(self._readers[file])
            self._unregister(file)
        elif (reader := self._readers.get(file)) is not None:
            self.phases.end(reader, trio.ClosedResourceError("closed by another task"))

    def _register(self, file: int, reader: Reader) -> None:
        self._selector.register(file, selectors.EVENT_READ, reader)
        self._readers[file] = reader

    def _unregister(self, file: int) -> None:
        with suppress(KeyError):  # The selector is already closed while `trio.run` ends.
            self._selector.unregister(file)
        del self._readers[file]


def _raise_if_failed(error: Exception | None) -> None:
    if error is not None:
        raise error


_current: trio.lowlevel.RunVar[EventLoop] = trio.lowlevel.RunVar("event loop")


def event_loop() -> EventLoop:
    """Return the event loop of the current `trio.run`. The first call starts it."""
    try:
        return _current.get()
    except LookupError:
        loop = EventLoop()
        _current.set(loop)
        trio.lowlevel.add_instrument(loop)
        trio.lowlevel.spawn_system_task(loop.run)
        return loop


def current_phases() -> PhaseQueues:
    """Return the phases of `event_loop`."""
    try:
        return _current.get().phases  # Saves a call on the path of every request.
    except LookupError:
        return event_loop().phases


def run_alone[T](main: Callable[..., Awaitable[T]], *args: object) -> T:
    """Run ``main`` like `trio.run`, in a process that has nothing but nodes or clients.

    Such a process can keep the garbage collector's pauses short, and delay trio while it is idle.
    """
    with collecting_young_objects_only():
        return trio.run(_run_alone, main, args)


async def _run_alone[T](main: Callable[..., Awaitable[T]], args: tuple[object, ...]) -> T:
    loop = event_loop()
    if HAS_GENERATIONS:
        loop.new_objects = NewObjects(RealClock.monotonic)
    loop.delay_idle_trio(TRIO_DELAY_S)
    return await main(*args)
