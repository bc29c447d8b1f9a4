"""Runs trio in virtual time, with a task order that a seed determines, and with pausable hosts.

Only this module and `alarms` use trio's private names. In this module, a host is just a name that a
group of tasks belongs to.

Trio runs its tasks in batches: every task that is ready takes one step, up to its next wait. This
module maintains the following invariants:

- The order of steps depends only on the program and the seed. It does not depend on memory
  addresses, on ``PYTHONHASHSEED``, or on anything that ran earlier in the process. Each batch is
  sorted by the age of its tasks, and then shuffled by the run's own generator.
- Time stands still while any task can take a step. Otherwise, it jumps to the next deadline.
- A slow host's tasks take one step at a time, each when its processor has finished the last one.
- No task of a host takes a step between `Scheduler.pause` and `Scheduler.resume`.
- Trio is restored after a run, however the run ended. Importing this module changes nothing.

If trio iterates over a set of tasks, the order could differ between two processes:

| set | why the order of steps is still the same |
|---|---|
| waiters of an ``Event`` or a channel | all become ready together, and the batch is sorted |
| equal deadlines | trio orders them by ``id``; here they are ordered by when they were set |
| children of a nursery | trio never iterates over them |
| tasks and scopes below a cancelled scope | not the same: abort functions run in address order |

The last difference cannot be observed as long as the abort functions of tasks that are cancelled
together commute. Trio's own abort functions do, because each only removes its task from a list of
waiters. The abort functions in `dynamo_py.runtime.loop.signal` must commute too.

A program that runs in virtual time must avoid:

- threads and sockets, because virtual time does not wait for them;
- async generators that are left to the garbage collector;
- the text of ``Cancelled`` and of a task's ``repr``, which contain memory addresses.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from heapq import heappush
from itertools import count
from math import inf
from operator import attrgetter
from types import ModuleType
from typing import Any

import trio
from trio._core import _run
from trio._core._traps import WaitTaskRescheduled
from trio.lowlevel import Abort, Task
from trio.testing import MockClock

from dynamo_py.runtime.outside_trio import in_trio
from dynamo_py.testing.machines import alarms
from dynamo_py.testing.machines.metering import metered
from dynamo_py.testing.machines.processor import Processor
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.turns import ProcessorTurns

NAMES_SHOWN_MAX = 20
TURNS_PER_POLL = 64
"""The real kernel is polled for events only once in this many turns of trio's loop."""


class Stuck(Exception):
    """The simulation is deadlocked: all tasks are waiting, and no deadline is set.

    ``waiting`` holds the names of all tasks except trio's own, oldest first. ``paused`` holds the
    sorted names of the paused hosts. ``at_s`` is the virtual time in seconds.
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


def run_in_virtual_time[T](main: Callable[[Scheduler], Awaitable[T]], *, seed: int) -> T:
    """Run ``main(scheduler)`` in a new trio run with virtual time, and return its result.

    Time starts at 0, and waiting takes no real time. A process can have only one such run at a
    time, because some of trio's scheduling state is global. The run also replaces
    `trio.current_time`, `trio.sleep` and `trio.sleep_until`, so no other thread may use trio
    meanwhile.

    Exceptions from ``main`` propagate, as with `trio.run`. Raises `Stuck` if no task can make
    progress. Before that, ``main`` is cancelled, and if it still does not end, the shields of all
    cancel scopes are removed. Raises `RuntimeError` without running anything if it is called inside
    a trio run, or while another run in virtual time is active.
    """
    if in_trio():
        raise RuntimeError("a run in virtual time cannot start inside a trio run")
    # An active run has replaced trio's generator ``_r``, as this run does below.
    if isinstance(_run._r, _NeverReverses):
        raise RuntimeError("another run in virtual time is active in this process")
    clock = MockClock(autojump_threshold=0)
    scheduler = Scheduler(clock, Streams(seed).named("scheduling"))
    with (
        # Trio would otherwise reverse batches with its own, unseeded generator.
        _replaced(_run, "_r", _NeverReverses(0)),
        # Hypothesis sets this for the whole process, and trio would then reorder our batches.
        _replaced(_run, "_ALLOW_DETERMINISTIC_SCHEDULING", False),
        # These three replacements only make the run faster.
        _replaced(trio, "current_time", partial(getattr, clock, "_virtual_base")),
        _replaced(trio, "sleep", alarms.sleep),
        _replaced(trio, "sleep_until", alarms.sleep_until),
        scheduler._metering,
    ):
        try:
            return trio.run(scheduler._main, main, clock=clock)
        except trio.TrioInternalError as error:
            # Trio wraps an exception that the scheduler raises inside trio's own loop.
            if isinstance(error.__cause__, Stuck):
                raise error.__cause__ from None
            raise


class Scheduler:
    """Assigns tasks to hosts, pauses and resumes hosts, and makes slow hosts take turns.

    `run_in_virtual_time` passes the scheduler to its ``main`` function.
    """

    def __init__(self, clock: MockClock, generator: random.Random) -> None:
        """Only `run_in_virtual_time` calls this."""
        self._clock = clock
        self._queue = _RunQueue(generator)
        # For each paused host, the tasks that are ready to run, in the order in which they became
        # ready.
        self._withheld: dict[str, dict[Task, _Interception | None]] = {}
        self._slow: dict[str | None, ProcessorTurns] = {}
        self._metering = ExitStack()
        self._main_scope = trio.CancelScope()
        self._stuck: Stuck | None = None
        self._are_shields_open = False

    @contextmanager
    def belonging_to(self, host: str) -> Iterator[None]:
        """Assign the tasks that are spawned inside the block, and their descendants, to ``host``.

        The task that enters the block does not belong to the host. Neither does a system task,
        unless it is spawned with a copy of the context of one of the host's tasks.
        """
        # ``_counter`` is the serial number that trio gives each task.
        opener = trio.lowlevel.current_task()._counter
        token = _BELONGING.set(_Belonging(host, opener, _BELONGING.get()))
        try:
            yield
        finally:
            _BELONGING.reset(token)

    def skip(self, seconds: float) -> None:
        """Advance the time at once. The deadlines in between expire together, and late."""
        self._clock.jump(seconds)

    def share(self, host: str, processor: Processor) -> None:
        """Make the tasks of ``host`` take turns on ``processor``, for as long as it is slow."""
        if host not in self._slow:
            if not self._slow:
                self._metering.enter_context(metered(self._current_processor))
                self._queue.select = self._take_turns
            self._slow[host] = ProcessorTurns(processor)

    def _current_processor(self) -> Processor | None:
        task = getattr(_run.GLOBAL_RUN_CONTEXT, "task", None)
        turns = None if task is None else self._slow.get(host_of(task))
        return None if turns is None else turns.processor

    def _take_turns(self, ready: list[Task]) -> list[Task]:
        """Hold back the slow hosts' ``ready`` tasks, and return the tasks that take a step now."""
        batch = []
        for task in ready:
            if (turns := self._slow.get(host_of(task))) is None:
                batch.append(task)
            else:
                turns.add(task)
        now_s = self._clock.current_time()
        for host, turns in list(self._slow.items()):
            if turns.processor.busy_until_s > now_s or host in self._withheld:
                continue
            if turns.next_step_s <= now_s:
                batch.append(turns.take_next())
            elif not turns.processor.is_slow:
                del self._slow[host]
        if not self._slow:  # Leave no overhead.
            self._metering.close()
            self._queue.select = None
        return batch

    def is_paused(self, host: str) -> bool:
        """Return whether ``host`` is paused."""
        return host in self._withheld

    def pause(self, host: str) -> None:
        """Freeze all tasks of ``host``, as SIGSTOP does. This has no effect if it is already
        paused.

        Time continues: deadlines pass, events are set, and tasks may be cancelled or spawned. The
        host's tasks notice this after `resume`. A task that pauses its own host keeps running until
        its next wait.

        So that a failing run can finish, all hosts are resumed automatically in two cases: when
        ``main`` has ended, and when the nursery in which a paused host was started is cancelled and
        no other task can make progress.
        """
        if host in self._withheld:
            return
        withheld: dict[Task, _Interception | None] = {}
        self._withheld[host] = withheld
        # Hold back the host's tasks in three places: when they become ready later, in the queue (by
        # queueing all tasks again), and in the batch that is running now.
        vars(self._queue)["append"] = self._append_unless_withheld
        for task in self._queue.take_all():
            self._queue.append(task)
        for task in self._queue.batch:
            # Trio clears this attribute when a task takes its step.
            is_ready = task._next_send_fn is not None
            if is_ready and task not in withheld and host_of(task) == host:
                withheld[task] = _Interception(task)

    def resume(self, host: str) -> None:
        """Let the tasks of ``host`` continue. This has no effect if it is not paused."""
        withheld = self._withheld.pop(host, {})
        if not self._withheld:
            # Restore deque's own `append`, so that there is no overhead while no host is paused.
            vars(self._queue).pop("append", None)
        for task, interception in withheld.items():
            # An intercepted task whose turn has not come yet is still in the running batch, and
            # must not be queued a second time.
            if interception is None or interception.undo():
                self._queue.append(task)

    def _append_unless_withheld(self, task: Task) -> None:
        """Queue a ready task, or withhold it if its host is paused.

        This replaces `_RunQueue.append` while any host is paused.
        """
        host = host_of(task)
        withheld = None if host is None else self._withheld.get(host)
        if withheld is None:
            deque.append(self._queue, task)
        else:
            withheld[task] = None

    def _resume_all(self) -> None:
        for host in list(self._withheld):
            self.resume(host)

    async def _main[T](self, main: Callable[[Scheduler], Awaitable[T]]) -> T:
        """Install this scheduler, then run ``main``. This is the main task of the trio run."""
        self._install()
        try:
            with self._main_scope:
                return await main(self)
        finally:
            self._resume_all()
            # If the run was stuck, report that instead of the result of cancelling ``main``.
            if self._stuck is not None:
                raise self._stuck
        raise AssertionError("only when stuck is the scope of main cancelled")

    def _install(self) -> None:
        """Replace the deadlines, run queue, clock jumps and I/O polling of the current trio run."""
        runner = _run.GLOBAL_RUN_CONTEXT.runner
        assert not runner.deadlines._heap, "a deadline was set before main began"
        runner.deadlines = _OrderedDeadlines()
        self._queue.extend(runner.runq)
        runner.runq = self._queue
        # Trio calls the mock clock's ``_autojump`` when no task is ready.
        vars(self._clock)["_autojump"] = self._jump
        # The clock advances only by jumps, so reading it does not require the real clock.
        vars(self._clock)["current_time"] = partial(getattr, self._clock, "_virtual_base")
        io_manager = _SeldomPolled(runner.io_manager, self._jump_if_idle)
        runner.io_manager = io_manager  # type: ignore[assignment]  # It delegates the rest.

    def _jump(self) -> None:
        """Jump to the next deadline, or end the run if there is none.

        Trio calls this when no task is ready.
        """
        if not self._jump_if_idle():
            self._end_stuck_run()

    def _jump_if_idle(self) -> bool:
        """Jump to the next deadline if no task is ready. Return False if the run is stuck, with no
        ready task and no deadline.

        This is called in each turn of trio's loop, because trio itself would jump one turn later.
        """
        runner = _run.GLOBAL_RUN_CONTEXT.runner
        # Tasks in ``waiting_for_idle`` wait until all others are blocked, and must run before time
        # advances.
        if self._queue or runner.waiting_for_idle:
            return True
        deadline = runner.deadlines.next_deadline()
        for host, turns in self._slow.items():
            if host not in self._withheld:
                deadline = min(deadline, turns.next_step_s)
        if deadline == inf:
            return False
        self._clock.jump(max(0.0, deadline - self._clock.current_time()))
        return True

    def _end_stuck_run(self) -> None:
        """Try to end a run in which no task is ready and no deadline is set.

        Each call uses a more forceful method than the previous call. If a paused host's task was
        cancelled from outside the host, the run is already ending and is only waiting for that
        task. In that case, it is enough to resume all hosts.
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
    """A wrapper of trio's I/O manager that polls the kernel only once in `TURNS_PER_POLL` turns.

    There are no real sockets in virtual time. The kernel can report only Ctrl-C or the end of a
    thread, and these can wait for a few turns, or until nothing else can happen. The exception is a
    call from ``run_sync_soon``, which trio signals through the kernel. It must run before time
    advances.
    """

    def __init__(self, manager: Any, prepare: Callable[[], bool]) -> None:
        self._manager = manager
        self._prepare = prepare
        self._turns = 0
        self.process_events = manager.process_events

    def get_events(self, timeout: float) -> Any:
        """Poll the kernel if a poll is due, and otherwise return no events."""
        # A call from ``run_sync_soon`` is waiting, and must run before time advances.
        if _run.GLOBAL_RUN_CONTEXT.runner.entry_queue.queue:
            return self._manager.get_events(0)
        self._turns += 1
        # This advances the clock if no task is ready, and returns False if the run is stuck.
        can_continue = self._prepare()
        is_poll_due = self._turns % TURNS_PER_POLL == 0
        if can_continue and not is_poll_due:
            return []
        return self._manager.get_events(timeout)

    def __getattr__(self, name: str) -> object:
        return getattr(self._manager, name)


class _RunQueue(deque[Task]):
    """The queue of ready tasks. Iterating over it, which only trio's loop does, yields the tasks in
    the order that the seed determines.

    It keeps deque's fast ``len`` and ``append``, because trio calls them at every step. The
    scheduler replaces ``append`` while a host is paused.
    """

    def __init__(self, generator: random.Random) -> None:
        super().__init__()
        self._draw = generator.random
        self.batch: list[Task] = []
        """The batch that is running, or the most recent batch."""
        self.select: Callable[[list[Task]], list[Task]] | None = None
        """If set, turns the ready tasks into the batch."""

    def __iter__(self) -> Iterator[Task]:
        batch = list(_IN_QUEUE(self))
        if len(batch) > 1:
            draw = self._draw
            # Sort by age first, so that the shuffle does not depend on the order of the queue.
            batch.sort(key=_SPAWNED)
            # Avoid `shuffle`, whose use of random numbers may differ between Python versions.
            batch.sort(key=lambda _: draw())
        if self.select is not None:
            batch = self.select(batch)
        self.batch = batch
        return iter(batch)

    def take_all(self) -> list[Task]:
        """Remove all tasks from the queue, and return them."""
        tasks = list(_IN_QUEUE(self))
        self.clear()
        return tasks


class _Interception:
    """A stand-in for a task's next step, used if its host is paused while the task is in the
    current batch.

    Trio keeps the batch in a local variable, so the task cannot be removed from it. Instead, trio
    calls this object, which saves the value that was meant for the step and reports that the task
    is waiting. As for any ready task, a cancellation takes effect at the task's next checkpoint.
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
        """Restore the task's real step. Return whether its turn in the batch has already passed."""
        task = self._task
        task._next_send_fn = self._step
        if self._was_called:
            task._next_send = self._send  # type: ignore[assignment]  # The value from trio.
            # The task is ready again, so undo the wait that `__call__` reported.
            task._abort_func = None
        return self._was_called


class _OrderedDeadlines(_run.Deadlines):
    """A heap of deadlines in which equal deadlines expire in the order in which they were set,
    rather than in the order of memory addresses."""

    def __init__(self) -> None:
        super().__init__()
        self._ties = count()

    def add(self, deadline: float, cancel_scope: trio.CancelScope) -> None:
        heappush(self._heap, (deadline, next(self._ties), cancel_scope))
        self._active += 1


class _NeverReverses(random.Random):
    """A replacement for the generator that trio uses to reverse batches at random. It makes trio
    never reverse a batch."""

    def random(self) -> float:
        # Trio reverses a batch if the number is below 0.5.
        return 0.75


@dataclass(frozen=True, slots=True)
class _Belonging:
    """A context value that assigns tasks to ``host``. It applies to every task that has it in its
    context, except the task that set it."""

    host: str
    # The task that entered `Scheduler.belonging_to`. Storing only its number avoids keeping the
    # task alive.
    opener: int
    outer: _Belonging | None


_BELONGING: ContextVar[_Belonging | None] = ContextVar("belonging", default=None)

_SPAWNED = attrgetter("_counter")

# Cheaper than calling `super` for each batch.
_IN_QUEUE = deque.__iter__


def host_of(task: Task) -> str | None:
    """Return the name of the host that a task belongs to, if any."""
    belonging = task.context.get(_BELONGING)
    # The task that entered `Scheduler.belonging_to` does not itself belong to that host.
    while belonging is not None and belonging.opener == task._counter:
        belonging = belonging.outer
    return None if belonging is None else belonging.host


def _is_cancelled_from_outside(task: Task, host: str) -> bool:
    """Return whether the nursery in which ``host`` was started is cancelled.

    ``task`` is any task of that host.
    """
    nursery = task.parent_nursery
    while nursery is not None and host_of(nursery.parent_task) == host:
        nursery = nursery.parent_task.parent_nursery
    return nursery is not None and nursery._cancel_status.effectively_cancelled


def _all_tasks() -> list[Task]:
    return sorted(_run.GLOBAL_RUN_CONTEXT.runner.tasks, key=_SPAWNED)


def _open_shields() -> None:
    """Remove the shields of all cancel scopes, so that cancelling ``main`` reaches every task."""
    for task in _all_tasks():
        status: _run.CancelStatus | None = task._cancel_status
        while status is not None:
            if status._scope.shield:
                status._scope.shield = False
            status = status.parent


@contextmanager
def _replaced(module: ModuleType, name: str, value: object) -> Iterator[None]:
    """Set the attribute ``name`` of ``module`` to ``value`` while the body runs."""
    before = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, before)
