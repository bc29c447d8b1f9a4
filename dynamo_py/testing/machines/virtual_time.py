"""Runs trio in virtual time, in an order that a seed decides, with hosts that can be paused.

Only this module and `alarms` use trio's private names.
A host is here just a name that tasks belong to.

Trio runs its tasks in batches: every task that is ready takes one step, up to its next wait.
Invariants:

- The order of steps depends on the program and the seed alone: not on addresses, on
  ``PYTHONHASHSEED`` or on what ran in this process before. Each batch is sorted by the age of its
  tasks, then shuffled by the run's own generator.
- Time stands still while a task is ready. Then it jumps to the next deadline.
- Between `Scheduler.pause` and `Scheduler.resume` no task of the host takes a step.
- After a run, however it ended, trio is as it was. Importing this module changes nothing.

Where trio iterates over a set of tasks, the order could differ between two processes:

| set | why the order of steps is the same nevertheless |
|---|---|
| waiters of an ``Event`` or a channel | all become ready at once, and the batch is sorted |
| equal deadlines | trio orders them by ``id``; here they are ordered by when they were set |
| children of a nursery | trio never iterates over them |
| tasks and scopes below a cancelled scope | not the same: abort functions run in address order |

The last one cannot be observed while the abort functions of tasks that are cancelled together
commute. All of trio's do (each removes its own task from a list of waiters), and those of
`dynamo_py.runtime.loop.signal` must.

A program that is to run here must avoid threads and sockets, for which virtual time does not wait,
async generators that are left to the garbage collector, and the text of ``Cancelled`` and of a
task's ``repr``, which contain addresses.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from heapq import heappush
from itertools import count
from math import inf
from operator import attrgetter
from types import ModuleType
from typing import Any, TypeVar

import trio
from trio._core import _run
from trio._core._traps import WaitTaskRescheduled
from trio.lowlevel import Abort, Task
from trio.testing import MockClock

from dynamo_py.runtime.outside_trio import in_trio
from dynamo_py.testing.machines import alarms
from dynamo_py.testing.machines.randomness import Streams

T = TypeVar("T")

NAMES_SHOWN_MAX = 20
TURNS_PER_POLL = 64
"""The kernel is polled for events in one of this many turns of trio's loop."""


class Stuck(Exception):
    """No task can take a step any more: all of them wait, and no deadline is set.

    ``waiting`` has the names of all tasks but trio's own, oldest first; ``paused`` the names of
    the paused hosts, sorted; ``at_s`` is the virtual time in seconds.
    """

    def __init__(self, *, waiting: tuple[str, ...], paused: tuple[str, ...], at_s: float) -> None:
        self.waiting = waiting
        self.paused = paused
        self.at_s = at_s
        shown = ", ".join(waiting[:NAMES_SHOWN_MAX])
        more = len(waiting) - NAMES_SHOWN_MAX
        rest = f" and {more} more" if more > 0 else ""
        hosts = f"; paused: {', '.join(paused)}" if paused else ""
        super().__init__(f"at {at_s} s all tasks wait, with no deadline: {shown}{rest}{hosts}")


def run_in_virtual_time(main: Callable[[Scheduler], Awaitable[T]], *, seed: int) -> T:
    """Runs ``main(scheduler)`` in a trio run of its own, and returns what it returns.

    Time begins at 0, and waiting costs nothing. Only one such run at a time is possible in a
    process, because some of trio's order is global.

    Raises what ``main`` raises, as `trio.run` does. Raises `Stuck` when no task can take a step
    any more; ``main`` is cancelled before that, and if it still does not end, all shields are
    opened. Raises `RuntimeError`, and runs nothing, inside another trio run or beside another run
    in virtual time.
    """
    if in_trio():
        raise RuntimeError("a run in virtual time cannot start inside a trio run")
    if isinstance(_run._r, _NeverReverses):
        raise RuntimeError("another run in virtual time is active in this process")
    clock = MockClock(autojump_threshold=0)
    scheduler = Scheduler(clock, Streams(seed).named("scheduling"))
    with (
        _replaced(_run, "_r", _NeverReverses(0)),
        # Hypothesis sets this for the whole process, and trio would then reorder our batches.
        _replaced(_run, "_ALLOW_DETERMINISTIC_SCHEDULING", False),
        _replaced(trio, "current_time", partial(getattr, clock, "_virtual_base")),
        _replaced(trio, "sleep", alarms.sleep),
        _replaced(trio, "sleep_until", alarms.sleep_until),
    ):
        try:
            return trio.run(scheduler._main, main, clock=clock)
        except trio.TrioInternalError as error:
            if isinstance(error.__cause__, Stuck):
                raise error.__cause__ from None
            raise


class Scheduler:
    """Assigns tasks to hosts, and pauses hosts. A run in virtual time passes it to its ``main``."""

    def __init__(self, clock: MockClock, generator: random.Random) -> None:
        """For `run_in_virtual_time` alone."""
        self._clock = clock
        self._queue = _RunQueue(generator)
        # By paused host, the tasks that would be ready, in the order in which they became ready.
        self._withheld: dict[str, dict[Task, _Interception | None]] = {}
        self._main_scope = trio.CancelScope()
        self._stuck: Stuck | None = None
        self._are_shields_open = False

    @contextmanager
    def belonging_to(self, host: str) -> Iterator[None]:
        """Tasks that are spawned inside, and their descendants, belong to ``host``.

        The task that enters does not belong to it, and neither do trio's system tasks.
        """
        opener = trio.lowlevel.current_task()._counter
        token = _BELONGING.set(_Belonging(host, opener, _BELONGING.get()))
        try:
            yield
        finally:
            _BELONGING.reset(token)

    def is_paused(self, host: str) -> bool:
        """Whether ``host`` is paused."""
        return host in self._withheld

    def pause(self, host: str) -> None:
        """Stops all tasks of ``host``, as SIGSTOP does. Has no effect if they are stopped.

        Time goes on: deadlines pass, events are set, tasks may be cancelled and spawned. The
        host's tasks notice at `resume`. A task that pauses its own host runs on to its next wait.

        All hosts are resumed when ``main`` has ended, and when a nursery that a paused host was
        started in is cancelled and nothing else can happen. So a run that fails can end.
        """
        if host in self._withheld:
            return
        withheld: dict[Task, _Interception | None] = {}
        self._withheld[host] = withheld
        vars(self._queue)["append"] = self._append_unless_withheld
        for task in self._queue.take_all():
            self._queue.append(task)
        for task in self._queue.batch:
            is_ready = task._next_send_fn is not None
            if is_ready and task not in withheld and _host_of(task) == host:
                withheld[task] = _Interception(task)

    def resume(self, host: str) -> None:
        """Continues all tasks of ``host``. Has no effect if it is not paused."""
        withheld = self._withheld.pop(host, {})
        if not self._withheld:
            # Back to deque's own append, so that pausing costs nothing while no host is paused.
            vars(self._queue).pop("append", None)
        for task, interception in withheld.items():
            if interception is None or interception.undo():
                self._queue.append(task)

    def _append_unless_withheld(self, task: Task) -> None:
        """Takes the place of `_RunQueue.append` while a host is paused."""
        host = _host_of(task)
        withheld = None if host is None else self._withheld.get(host)
        if withheld is None:
            deque.append(self._queue, task)
        else:
            withheld[task] = None

    def _resume_all(self) -> None:
        for host in list(self._withheld):
            self.resume(host)

    async def _main(self, main: Callable[[Scheduler], Awaitable[T]]) -> T:
        """The run's main task: installs this scheduler, then runs ``main``."""
        self._install()
        try:
            with self._main_scope:
                return await main(self)
        finally:
            self._resume_all()
            if self._stuck is not None:
                raise self._stuck
        raise AssertionError("only when stuck is the scope of main cancelled")

    def _install(self) -> None:
        runner = _run.GLOBAL_RUN_CONTEXT.runner
        assert not runner.deadlines._heap, "a deadline was set before main began"
        runner.deadlines = _OrderedDeadlines()
        self._queue.extend(runner.runq)
        runner.runq = self._queue
        vars(self._clock)["_autojump"] = self._jump
        # The clock only jumps, so reading it need not read the real clock.
        vars(self._clock)["current_time"] = partial(getattr, self._clock, "_virtual_base")
        io_manager = _SeldomPolled(runner.io_manager, self._jump_if_idle)
        runner.io_manager = io_manager  # type: ignore[assignment]  # It delegates the rest.

    def _jump(self) -> None:
        """Jumps to the next deadline, or ends the run. Trio calls this when nothing is ready."""
        if not self._jump_if_idle():
            self._end_stuck_run()

    def _jump_if_idle(self) -> bool:
        """Jumps to the next deadline if no task is ready. Returns False if there is no deadline.

        Called in each turn of trio's loop, which by itself would jump one turn later.
        """
        runner = _run.GLOBAL_RUN_CONTEXT.runner
        if self._queue or runner.waiting_for_idle:
            return True
        deadline = runner.deadlines.next_deadline()
        if deadline == inf:
            return False
        self._clock.jump(max(0.0, deadline - self._clock.current_time()))
        return True

    def _end_stuck_run(self) -> None:
        """Makes the run end, one means after the other. No task is ready, no deadline is set.

        If a paused host's task was cancelled from outside the host, the run is already ending and
        waits for that task: then it is enough to resume all hosts.
        """
        is_ending = any(
            _is_cancelled_from_outside(task, host)
            for host, withheld in self._withheld.items()
            for task in withheld
        )
        if is_ending:
            self._resume_all()
        elif self._stuck is None:
            self._stuck = self._as_stuck()
            self._main_scope.cancel()
        elif not self._are_shields_open:
            self._are_shields_open = True
            _open_shields()
        else:
            # Some task refuses to be cancelled. This makes trio abandon all tasks.
            raise self._stuck

    def _as_stuck(self) -> Stuck:
        return Stuck(
            # Trio's own tasks have names in angle brackets.
            waiting=tuple(task.name for task in _all_tasks() if not task.name.startswith("<")),
            paused=tuple(sorted(self._withheld)),
            at_s=self._clock.current_time(),
        )


class _SeldomPolled:
    """Trio's I/O manager, which polls the kernel in one of `TURNS_PER_POLL` turns only.

    There are no sockets in virtual time. The kernel can only report Ctrl-C or the end of a thread,
    which can wait for some turns, or until nothing else can happen. The exception is a call from
    ``run_sync_soon``, which trio signals through the kernel: it must run before time moves on.
    """

    def __init__(self, manager: Any, prepare: Callable[[], bool]) -> None:
        self._manager = manager
        self._prepare = prepare
        self._turns = 0
        self.process_events = manager.process_events

    def get_events(self, timeout: float) -> Any:
        """Polls the kernel if it is time to; otherwise returns no events."""
        if _run.GLOBAL_RUN_CONTEXT.runner.entry_queue.queue:
            return self._manager.get_events(0)
        self._turns += 1
        if self._prepare() and self._turns % TURNS_PER_POLL:
            return []
        return self._manager.get_events(timeout)

    def __getattr__(self, name: str) -> object:
        return getattr(self._manager, name)


class _RunQueue(deque[Task]):
    """The tasks that are ready. Iterating, which trio's loop alone does, gives the seeded order.

    Deque's own length and ``append`` stay fast, since trio uses them at every step. While a host
    is paused, the scheduler replaces ``append``.
    """

    def __init__(self, generator: random.Random) -> None:
        super().__init__()
        self._draw = generator.random
        self.batch: list[Task] = []
        """The current batch, or the last one."""

    def __iter__(self) -> Iterator[Task]:
        batch = list(_IN_QUEUE(self))
        if len(batch) > 1:
            draw = self._draw
            batch.sort(key=_SPAWNED)
            # Not `shuffle`, whose draws may differ between versions of Python.
            batch.sort(key=lambda _: draw())
        self.batch = batch
        return iter(batch)

    def take_all(self) -> list[Task]:
        """Empties the queue, and returns what was in it."""
        tasks = list(_IN_QUEUE(self))
        self.clear()
        return tasks


class _Interception:
    """Takes the place of a task's step if its host is paused while the task is in the batch.

    Trio keeps the batch in a local variable, so the task cannot be removed from it. Instead trio
    calls this object, which keeps the value that was meant for the step and reports that the task
    waits. A cancellation takes effect at the task's next checkpoint, as for every ready task.
    """

    __slots__ = ("_send", "_step", "_task", "_was_called")

    def __init__(self, task: Task) -> None:
        self._task = task
        self._step = task._next_send_fn
        self._send: object = None
        self._was_called = False
        task._next_send_fn = self

    def __call__(self, send: object) -> WaitTaskRescheduled:
        self._was_called = True
        self._send = send
        return WaitTaskRescheduled(lambda _: Abort.FAILED)

    def undo(self) -> bool:
        """Gives the task its step back. Returns whether its turn in the batch has passed."""
        task = self._task
        task._next_send_fn = self._step
        if self._was_called:
            task._next_send = self._send  # type: ignore[assignment]  # What trio had passed.
            task._abort_func = None
        return self._was_called


class _OrderedDeadlines(_run.Deadlines):
    """Deadlines. Equal ones pass in the order in which they were set, not in address order."""

    def __init__(self) -> None:
        super().__init__()
        self._ties = count()

    def add(self, deadline: float, cancel_scope: trio.CancelScope) -> None:
        heappush(self._heap, (deadline, next(self._ties), cancel_scope))
        self._active += 1


class _NeverReverses(random.Random):
    """Replaces the generator by which trio decides whether to reverse a batch: it never does."""

    def random(self) -> float:
        return 0.75


@dataclass(frozen=True, slots=True)
class _Belonging:
    """The host of all tasks that have this in their context, except for the opener."""

    host: str
    # The number of the task that entered `Scheduler.belonging_to`, not to keep the task alive.
    opener: int
    outer: _Belonging | None


_BELONGING: ContextVar[_Belonging | None] = ContextVar("belonging", default=None)

_SPAWNED = attrgetter("_counter")

# Cheaper than `super` in each batch.
_IN_QUEUE = deque.__iter__


def _host_of(task: Task) -> str | None:
    belonging = task.context.get(_BELONGING)
    while belonging is not None and belonging.opener == task._counter:
        belonging = belonging.outer
    return None if belonging is None else belonging.host


def _is_cancelled_from_outside(task: Task, host: str) -> bool:
    """Whether the nursery that ``host`` was started in is cancelled; ``task`` is the host's."""
    nursery = task.parent_nursery
    while nursery is not None and _host_of(nursery.parent_task) == host:
        nursery = nursery.parent_task.parent_nursery
    return nursery is not None and nursery._cancel_status.effectively_cancelled


def _all_tasks() -> list[Task]:
    return sorted(_run.GLOBAL_RUN_CONTEXT.runner.tasks, key=_SPAWNED)


def _open_shields() -> None:
    """Removes all shields, so that the cancellation of ``main`` reaches every task."""
    for task in _all_tasks():
        status: _run.CancelStatus | None = task._cancel_status
        while status is not None:
            if status._scope.shield:
                status._scope.shield = False
            status = status.parent


@contextmanager
def _replaced(module: ModuleType, name: str, value: object) -> Iterator[None]:
    """Sets ``module.name`` to ``value`` while the body runs."""
    before = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, before)
