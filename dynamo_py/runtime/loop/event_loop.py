"""The event loop of nodes and clients: `EventLoop.run` shows what is done, and in which order.

Each iteration goes through the same phases:

    read      Receive what has arrived. Links call the handler of each request in it.
    begin     Begin the gets and puts of clients, which a coordinator carries out in batches.
    commit    Write the log, once for all that was stored meanwhile.
    send      Send what links have queued.
    trio      Trio's tasks have a turn: timers, background work, new connections. When it ends,
              what they have queued is sent, and new garbage is collected.

Handlers leave work for a later phase. So the more arrives together, the less each request costs,
and no task is woken for it: that would cost as much as the request's own work
(docs/design/hot-path.md).

No phase takes much longer than `PHASE_S`: what is left of it goes on in the next iteration. What
has begun comes before what is new. So nothing is begun until each socket was read once, since the
answers of other nodes may be in any of them.

All this is one task of trio's, and no other task runs a phase.
"""

from __future__ import annotations

import errno
import selectors
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import outcome
import trio

from dynamo_py.runtime.loop.garbage import NewObjects, collecting_young_objects_only
from dynamo_py.runtime.loop.real_clock import RealClock

PHASE_S = 0.005
"""How long sockets are read, and how long requests are begun, before others have their turn."""
SMOOTHING = 8
"""The time that it takes to begin a batch is averaged over about so many."""
STAY_S = 0.005
"""How long the loop waits for sockets by itself before trio does, where it is alone: an iteration
of trio's costs as much as a lone request."""
NODE_STAYS_S = 0.05
"""The same in a process of nodes, where trio seldom waits for what the loop does not see."""

T = TypeVar("T")


class _Reader:
    """What is called when a file is readable, and the task that waits in `read_each`, if any."""

    __slots__ = ("file", "finish", "read", "task")

    def __init__(
        self,
        file: int,
        read: Callable[[], object],
        task: trio.lowlevel.Task | None = None,
        finish: Callable[[], None] = lambda: None,
    ) -> None:
        self.file = file
        self.read = read
        self.task = task
        self.finish = finish


_Left = tuple[_Reader | None, Callable[[], None]]
"""A call that was left for a later phase, and the reader whose call has left it."""


class _Idleness(trio.abc.Instrument):
    """Knows until when trio has nothing to do.

    Only where trio is kept waiting, since trio calls it for each task that it wakes.
    """

    def __init__(self) -> None:
        self.stays_s = 0.0
        """How long trio may be kept waiting."""
        self.ends_s = 0.0
        """When trio has its next turn at the latest."""
        self.woken = 0
        """How many of trio's tasks were woken since it had none to run."""

    def before_io_wait(self, timeout: float) -> None:
        """Called by trio, with 0 while there are tasks to run."""
        if timeout > 0:
            self.woken = 0
        self.ends_s = RealClock.monotonic() + min(timeout, self.stays_s)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Called by trio."""
        self.woken += 1


class EventLoop(trio.abc.Instrument):
    """The sockets of one `trio.run`, and the work that waits for a phase."""

    def __init__(self) -> None:
        self.iteration = 0
        """The number of the present iteration."""
        self.waiting_in_trio = 0
        """How many tasks wait for what trio alone sees, such as a thread's end, and are not to be
        kept waiting."""
        self.new_objects: NewObjects | None = None
        """Collects new garbage, in a process of our own."""
        self._now_s = RealClock.monotonic
        self._selector = selectors.DefaultSelector()
        self._readers: dict[int, _Reader] = {}
        """By file descriptor."""
        self._readable: dict[_Reader, None] = {}
        """Whose file has something to read, the one that waits for longest first."""
        self._to_begin: deque[_Left] = deque()
        self._between_begins_s = 0.0
        """How long a call of `_to_begin` has kept the next one waiting, on average."""
        self._began_s: float | None = None
        """When the last of them was made; None if no other waited then."""
        self._to_commit: deque[_Left] = deque()
        self._to_send: list[Callable[[], None]] = []
        self._current: _Reader | None = None
        """The reader that is being called."""
        self._is_cancelled = False
        """Whether the task of that reader was cancelled by the call."""
        self._is_iterating = False
        """Whether calls can be left for a later phase."""
        self._idleness = _Idleness()
        self._yielding = trio.Lock()
        """Lets the tasks in `yield_to_requests` go on one by one."""

    # --- the phases -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Go through the phases until `trio.run` ends."""
        epoll = self._selector.fileno()
        try:
            while True:
                self.iteration += 1
                self._is_iterating = True
                self._read()
                if self._to_begin and not self._readable:
                    self._begin()
                while self._to_commit:
                    self._make(*self._to_commit.popleft())
                self._is_iterating = False
                self.send_now()
                # Trio's turn, which ends with `before_io_wait`:
                if self._readable or self._to_begin:
                    # Shielded: what has begun is ended even if `trio.run` is ending.
                    await trio.lowlevel.cancel_shielded_checkpoint()
                elif self._finds_more():
                    continue  # Trio has nothing to do.
                else:
                    await trio.lowlevel.wait_readable(epoll)
                if not self._readable:  # Else the reading might never end.
                    self._find_readable(0)
        finally:
            self._is_iterating = False
            self._selector.close()
            for reader in self._readers.values():
                reader.finish()

    def _read(self) -> None:
        ends_s = self._now_s() + PHASE_S
        while self._readable:
            reader = next(iter(self._readable))
            del self._readable[reader]
            self._make(reader, reader.read)
            if self._readable and self._now_s() >= ends_s:
                return

    def _begin(self) -> None:
        now_s = self._now_s()
        ends_s = now_s + PHASE_S
        while True:
            if self._began_s is not None:
                between_s = now_s - self._began_s
                self._between_begins_s += (between_s - self._between_begins_s) / SMOOTHING
            left = self._to_begin.popleft()
            self._began_s = now_s if self._to_begin else None
            self._make(*left)
            if not self._to_begin or (now_s := self._now_s()) >= ends_s:
                return

    # --- trio's turn ------------------------------------------------------------------------------

    def before_io_wait(self, timeout: float) -> None:
        """Send what tasks have queued, and collect new garbage. Trio calls it after its turn."""
        self.send_now()
        if self.new_objects is not None:
            self.new_objects.collect_if_due(self._now_s())

    def stay(self, seconds: float) -> None:
        """Keep trio waiting for so long while it has nothing to do, for what it alone sees.

        Calls from other threads, for instance. For a `trio.run` that has no other work than ours.
        """
        self._idleness.stays_s = seconds
        trio.lowlevel.add_instrument(self._idleness)  # A second time it changes nothing.

    def _finds_more(self) -> bool:
        """Wait for sockets until trio has something to do; whether one is readable."""
        if self._idleness.woken <= 1 and not self.waiting_in_trio:  # The one is this task.
            left_s = self._idleness.ends_s - self._now_s()
            if left_s > 0:
                self._find_readable(left_s)
        return bool(self._readable)

    def let_trio_go_on(self) -> None:
        """Give trio its next turn at once, for a call that this thread has left to it."""
        self._idleness.ends_s = 0.0

    async def yield_to_requests(self) -> None:
        """Wait until what has arrived was read, and answered as far as that takes no waiting.

        For work of about a millisecond for which no request should wait, as for a new connection.
        Returns at once, without a checkpoint, if nothing has arrived.
        """
        if self._has_arrived():
            async with self._yielding:
                iteration = self.iteration
                while self._has_arrived():
                    await trio.lowlevel.checkpoint()  # `run` is woken by what has arrived.
                    if self.iteration != iteration:
                        return

    def _has_arrived(self) -> bool:
        return bool(self._readers and self._selector.select(0))

    # --- work for a later phase -------------------------------------------------------------------

    def begin_later(self, call: Callable[[], None]) -> bool:
        """Have ``call`` begin requests in its turn. Returns False outside the first two phases."""
        return self._leave(self._to_begin, call)

    @property
    def begin_wait_s(self) -> float:
        """How long a further call of `begin_later` would wait, as things have gone lately."""
        return len(self._to_begin) * self._between_begins_s

    def commit_later(self, call: Callable[[], None]) -> bool:
        """Have ``call`` made once no more is begun. Returns False outside the phases."""
        return self._leave(self._to_commit, call)

    def _leave(self, calls: deque[_Left], call: Callable[[], None]) -> bool:
        if self._is_iterating:
            calls.append((self._current, call))
        return self._is_iterating

    def send_later(self, call: Callable[[], None]) -> bool:
        """Have ``call`` send what is queued before the event loop waits. Returns True."""
        self._to_send.append(call)
        return True

    def send_now(self) -> None:
        """Make the calls of `send_later` at once, since another node waits for what they send."""
        if self._to_send:
            calls, self._to_send = self._to_send, []
            for call in calls:
                try:
                    call()
                except Exception as error:
                    # Trio would only log it and drop this instrument, and nothing would be sent.
                    trio.lowlevel.current_trio_token().run_sync_soon(_raise, error)

    # --- readers ----------------------------------------------------------------------------------

    async def read_each(self, file: int, read: Callable[[], bool]) -> None:
        """Call ``read`` whenever ``file`` is readable, until it returns False.

        ``read`` must not block, though there may be nothing to read. What it raises is raised here,
        even if it has just cancelled this task. Raises `trio.BrokenResourceError` if the kernel can
        watch no more files.
        """
        reader = _Reader(file, read, trio.lowlevel.current_task())

        def abort(raise_cancel: object) -> trio.lowlevel.Abort:
            if reader is self._current:
                self._is_cancelled = True  # `_call` ends the reader when the call has returned.
                return trio.lowlevel.Abort.FAILED
            self._remove(reader)
            return trio.lowlevel.Abort.SUCCEEDED

        try:
            self._add(reader)
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from error
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_readable(self, file: int) -> None:
        """As `trio.lowlevel.wait_readable`, but trio need not have a turn first."""
        try:
            await self.read_each(file, lambda: False)
        except trio.BrokenResourceError as error:
            raise OSError(errno.ENOSPC, str(error)) from error

    def watch(self, file: int, read: Callable[[], None], *, finish: Callable[[], None]) -> None:
        """Call ``read`` whenever ``file`` is readable, until `notify_closing`. Needs no task.

        Safe to call more than once. ``read`` must not block, though there may be nothing to read.
        What it raises ends the event loop. If that ends before `notify_closing`, ``finish`` is
        called.
        """
        if file not in self._readers:
            self._add(_Reader(file, read, finish=finish))

    def notify_closing(self, file: int) -> None:
        """End the `read_each` of ``file``, which is about to be closed: `ClosedResourceError`."""
        if (reader := self._readers.get(file)) is not None:
            self._end(reader, outcome.Error(trio.ClosedResourceError("closed by another task")))

    def _add(self, reader: _Reader) -> None:
        self._selector.register(reader.file, selectors.EVENT_READ, reader)
        self._readers[reader.file] = reader

    def _remove(self, reader: _Reader) -> None:
        with suppress(KeyError):  # The selector is closed while `trio.run` ends.
            self._selector.unregister(reader.file)
        del self._readers[reader.file]
        self._readable.pop(reader, None)

    def _end(self, reader: _Reader, result: outcome.Outcome[None]) -> None:
        self._remove(reader)
        if reader.task is not None:
            trio.lowlevel.reschedule(reader.task, result)

    def _find_readable(self, wait_s: float) -> None:
        for key, _ in self._selector.select(wait_s):
            self._readable[key.data] = None

    def _make(self, owner: _Reader | None, call: Callable[[], object]) -> None:
        """Make a call for ``owner``, which ends if the call returns False or raises."""
        if owner is None or self._readers.get(owner.file) is not owner:
            call()
            return
        self._current, self._is_cancelled = owner, False
        try:
            is_ended = call() is False
        except Exception as error:
            if owner.task is None:
                raise
            self._end(owner, outcome.Error(error))
        else:
            if is_ended or self._is_cancelled:
                self._end(owner, outcome.Value(None))
        finally:
            self._current = None


def _raise(error: Exception) -> None:
    """Ends `trio.run` if trio calls it."""
    raise error


_current: trio.lowlevel.RunVar[EventLoop] = trio.lowlevel.RunVar("event loop")


def event_loop() -> EventLoop:
    """The event loop of the present `trio.run`, begun when it is first needed."""
    try:
        return _current.get()
    except LookupError:
        loop = EventLoop()
        _current.set(loop)
        trio.lowlevel.add_instrument(loop)
        trio.lowlevel.spawn_system_task(loop.run)
        return loop


def run_alone(main: Callable[..., Awaitable[T]], *args: object) -> T:
    """`trio.run` for a process of nodes or clients alone, with short pauses of the collector."""
    with collecting_young_objects_only():
        return trio.run(_run_alone, main, args)


async def _run_alone(main: Callable[..., Awaitable[T]], args: tuple[object, ...]) -> T:
    loop = event_loop()
    loop.new_objects = NewObjects()
    loop.stay(STAY_S)
    return await main(*args)
