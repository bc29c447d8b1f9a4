"""The backend of the synchronous client: blocking sockets, without an event loop.

A call goes through these steps:

1. `ThreadRuntime.run` takes the call's coroutine, and drives it in the caller's thread.
2. To send a request, the call borrows a connection from the pool (`blocking_links`), or opens one.
   No other thread uses that connection until the call has ended. Only small gets and puts of
   concurrent threads share a connection (`shared_links`), so that a node gets them as a batch.
3. A single request is sent immediately, and the next system call receives its reply. The same
   applies to the two requests of a get that reads replicas directly.
4. The coroutine suspends only if it needs several replies, a reply is late, or it sleeps.
   `Call.wait` then sends any queued data, and blocks until something arrives.
5. When the call ends, its connections return to the pool. A connection with an outstanding reply is
   closed instead, so that the reply cannot reach another call.

There is no permanent background thread. To probe a slow node, reconnect to a lost node or refresh
the ring, a call starts a thread and does not wait for it. A lock with ``renew=True`` also has its
own thread.
"""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, nullcontext, suppress
from functools import partial
from inspect import isasyncgen, iscoroutine, isgenerator
from random import Random
from typing import Any, cast

from dynamo_py.client.backends.blocking_links import Call, Pool, current_call
from dynamo_py.client.backends.blocking_sockets import Connect, LookUp, connect_tcp, look_up
from dynamo_py.client.backends.in_threads import InterruptibleEvent, in_background
from dynamo_py.client.backends.waits import Moment, ReplyWait, Wait, run_all, run_until, wait_for
from dynamo_py.client.routing.node_stats import NodeStats, of_all_threads
from dynamo_py.client.routing.requests import Step, Task
from dynamo_py.client.transport.interfaces import ClientLinks
from dynamo_py.client.transport.session import REFRESH_DOWN_S, REFRESH_S, ClientSession
from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.application.exiting import close_with
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.runtime.observability.tracing import recorder
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.reasons.sentences import no_answer_within

CONNECTING_S = 30.0
"""Timeout for reaching the first node. A node accepts or rejects a connection within `CONNECT_S`
plus `HANDSHAKE_S`, but resolving its name may take longer."""

OTHERS_S = 0.25
"""How long `connect` waits for its threads that connect to other nodes, once one node has replied.
C code such as uWSGI may fork right after `connect`, and the child can hang if another thread was
running Python at that moment."""


class ThreadWakeup:
    """A `Wakeup` for a thread. Waiting blocks the whole call."""

    def __init__(self) -> None:
        self._event = InterruptibleEvent()

    def set(self) -> None:
        """See `Wakeup.set`."""
        self._event.set()

    async def wait(self, timeout_s: float) -> None:
        """See `Wakeup.wait`."""
        current_call.get().release_links()  # The thread that is being waited for needs them.
        if self._event.wait(timeout_s):
            self._event.clear()


class ThreadRuntime:
    """The `ClientRuntime` of any number of threads. `run` executes a call."""

    has_event_loop = has_one_thread = False

    def __init__(
        self,
        environment: Callable[[], ClockAndRandom],
        *,
        new_stats: Callable[[Random], NodeStats] = of_all_threads,
        look_up: LookUp = look_up,
        connect: Connect = connect_tcp,
    ) -> None:
        """``environment`` is called again after a fork, so the child gets its own random numbers.

        See `Pool` for ``look_up`` and ``connect``.
        """
        self._new_environment = environment
        self._look_up = look_up
        self._connect = connect
        self._new_stats = new_stats
        self._refresh_at = math.inf
        """Any call that runs after this time starts a background fetch of the ring."""
        self._fetched_at = -math.inf
        self._has_inherited_ring = False
        """Whether this process was forked, and has not yet asked for the ring itself."""
        self._environment = environment()
        self.monotonic: Callable[[], float] = self._environment.clock.monotonic
        self.uptime_s: Callable[[], float] = self._environment.clock.uptime_s
        self.wall_ms: Callable[[], int] = self._environment.clock.wall_ms
        self.stats = new_stats(self._environment.random)
        self._process = process_id()
        """The process that owns the connections, the random number generator and the locks."""

    def attach(self, session: ClientSession) -> ClientLinks:
        self.session = session
        session.writes.pacing.start_for_threads(ThreadWakeup)
        self._pool = self._new_pool()
        return self._pool

    def _new_pool(self) -> Pool:
        links = Pool(
            self._environment,
            self._connect,
            self.session.handshake,
            look_up=self._look_up,
            on_lost=self.session.on_lost,
            on_idle_lost=self.session.writes.lanes.on_lost,
            on_refused=self.session.on_refused,
            on_stale_ring=self.on_stale_ring,
        )
        # The recorder wraps the pool if tracing is on, and otherwise returns it unchanged.
        return recorder().links(links)

    def _restart_after_fork(self) -> None:
        """Give a forked child its own connections and write ids.

        It keeps the parent's knowledge of the cluster, such as the bucket properties just set.
        """
        # Each process uses its own lock, because another thread may have held the parent's lock
        # during the fork.
        with _restart_locks.setdefault(process_id(), threading.RLock()):
            if self._process == process_id():  # Another thread has already done it.
                return
            # A signal handler may interrupt these steps, so each must be safe to repeat.
            self._environment = self._new_environment()
            self.stats = self._new_stats(self._environment.random)
            self.session.router.use_stats(self.stats)
            self.session.reports.clear()  # The parent reports them.
            self.session.delays.clear()
            self.session.writes.pacing.start_for_threads(ThreadWakeup)
            pool = self._new_pool()
            pool.take_over_from(self._pool)
            self._pool = pool
            if not self.session.is_closed:
                self.session.links = pool
                if why := self.session.connector.why_not_after_fork:
                    self.session.close(partial(WrongState, why))
            # Route by the parent's ring for now. The first call fetches the current ring.
            if self.session.ring is not None:
                self.session.learn(self.session.ring)
                self._schedule_refresh()
                self._has_inherited_ring = True
            self._process = process_id()

    def connect(self, timeout_s: float = CONNECTING_S) -> None:
        """Wait until any of the given addresses is connected, and then fetch the ring.

        Raises `NodeUnavailable` if no node replies.
        """
        given = self.session.connector.addresses
        # Each address gets a thread, which reports its error, or None once it has connected.
        outcomes: queue.SimpleQueue[NodeUnavailable | None] = queue.SimpleQueue()

        def try_one(address: str) -> None:
            try:
                self._pool.connect(address)
                outcomes.put(None)
            except NodeUnavailable as error:
                outcomes.put(error)

        def start(address: str) -> threading.Thread | None:
            thread = in_background(partial(try_one, address))
            if thread is None:  # No thread could be started.
                try_one(address)
            return thread

        timeout_s = min(timeout_s, self.session.default_timeout.instead_of(timeout_s))
        ends_s = self.monotonic() + timeout_s
        threads = [start(given[0])]
        head_start_s = self.session.head_start_s
        if threads[0] is not None:
            threads[0].join(head_start_s)
        if not (head_start_s and self._pool.is_connected(given[0])):
            threads += map(start, given[1:])
        reasons = dict.fromkeys(given, no_answer_within(timeout_s))
        for _ in given:
            try:
                error = outcomes.get(timeout=max(0.0, ends_s - self.monotonic()))
            except queue.Empty:  # For example, because a DNS lookup is slow.
                break
            if error is None:
                connected_s = self.monotonic()
                # Let the other threads finish, because the program may fork next (see `OTHERS_S`).
                for thread in threads:
                    if thread is not None:
                        thread.join(max(0.0, connected_s + OTHERS_S - self.monotonic()))
                self.run(self.session.fetch_first_ring(connected_s))
                self._schedule_refresh()
                return
            reasons |= error.reasons
        raise self.session.why_no_node(reasons)

    def run[T](self, task: Coroutine[Any, Any, T], *, is_simple: bool = True) -> T:
        """Run the coroutine of a call in this thread, and return its result.

        ``is_simple`` indicates that the coroutine waits for only one thing at a time.
        """
        if self._process != process_id():
            self._restart_after_fork()
        if self._has_inherited_ring:
            task = self._with_current_ring(task)
        elif self.monotonic() >= self._refresh_at:
            self._start_refresh()
        call = Call(self._pool, is_simple=is_simple)
        try:
            # The coroutine yields a `Wait` whenever it has to block. Resume it when that is over.
            wait: Wait = task.send(None)
            while True:
                try:
                    call.wait(wait)
                    # Refresh the ring during the call too. A call that follows a change feed can
                    # run for so long that all the nodes it knows are replaced.
                    if self.monotonic() >= self._refresh_at:
                        self._start_refresh()
                except DynamoError:
                    raise
                except BaseException as interruption:  # noqa: ASYNC103 - it is thrown in
                    # Ctrl-C, for example. The call may need more requests to clean up.
                    wait = task.throw(interruption)
                else:
                    wait = task.send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        except BaseException as error:
            task.close()
            if not isinstance(error, DynamoError | StopAsyncIteration):
                # Ctrl-C may have interrupted an update of the latency stats halfway.
                self.stats.reset_latencies()
            raise
        finally:
            try:
                call.end()
            finally:
                call.links.clear()  # After Ctrl-C in `end`, `current_call` may still have the call.

    def run_within[T](self, timeout_s: float, task: Coroutine[Any, Any, T]) -> T:
        """Run a call like `run`, but raise `TimeoutError` if it takes longer than ``timeout_s``."""
        end = Moment(self.monotonic, self.monotonic() + timeout_s, self._pool.closing)
        # A generator-based coroutine has all the methods that `run` needs.
        return self.run(cast("Coroutine[Any, Any, T]", run_until(task, end)), is_simple=False)

    def close(self) -> None:
        """Close all connections. Safe to call more than once, and from any thread."""
        if self._process != process_id():
            self._restart_after_fork()  # Leaves the parent's connections open.
        self.session.send_last_report()
        self.session.close()
        self._pool.close()

    @property
    def random(self) -> Random:
        if self._process != process_id():  # The function passed to `update` has forked.
            self._restart_after_fork()
        return self._environment.random

    def must_yield(self) -> bool:
        return False

    def shield(self) -> nullcontext[None]:
        return nullcontext()

    def may_use_links(self) -> bool:
        return self._process == process_id()

    def answer(self) -> ReplyWait:
        return ReplyWait(current_call.get().receive)

    async def sleep(self, seconds: float) -> None:
        until = self.monotonic() + seconds
        await wait_for(Moment(self.monotonic, until, self._pool.closing))

    def wakeup(self) -> ThreadWakeup:
        """See `TaskRuntime.wakeup`."""
        return ThreadWakeup()

    async def run_to_end(self, task: Task) -> None:
        """Run ``task``. Threads are never cancelled, so it needs no protection."""
        await task()

    async def in_parallel(self, task: Task, count: int) -> None:
        """Run ``count`` instances of ``task``, interleaved in the calling thread."""
        current_call.get().is_simple = False
        await run_all([task() for _ in range(count)])

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """Repeat ``step`` in a new thread. Raises `RuntimeError` if none can be started."""
        stopped = InterruptibleEvent()

        def run(next_s: float | None) -> None:
            while next_s is not None and not stopped.wait(next_s):
                next_s = self.run(step())

        if in_background(partial(run, delay_s)) is None:
            raise RuntimeError("cannot start a thread for background work")
        return stopped.set

    def detach(self, send: Callable[[OnReply], None]) -> None:
        """Send the request in a background thread, so that the caller does not wait."""

        async def ask() -> None:
            answer = self.answer()
            send(answer)
            with suppress(DynamoError):
                await answer.wait()

        in_background(lambda: self.run(ask()))

    # --- the ring ------------------------------------------------------------------------------

    def on_stale_ring(self) -> None:
        # Fetch after `REFRESH_S`. A large ring may be fetched only less often, but that longer
        # pause counts from the previous fetch, so it rarely delays the reaction to a change.
        allowed_at = self._fetched_at + REFRESH_S * self.session.router.refresh_factor
        self._refresh_at = min(self._refresh_at, max(allowed_at, self.monotonic() + REFRESH_S))

    async def _with_current_ring[T](self, task: Coroutine[Any, Any, T]) -> T:
        """Replace the ring that a forked child has inherited, and then run ``task``.

        A parent that only forks workers sends no requests, so its bucket properties can be of any
        age. Every new worker would otherwise write its first values with an outdated codec.
        """
        with closing(task):
            try:
                await self.session.fetch_ring(self.session.connector.inherited_ring_s)
                self._schedule_refresh()
            except DynamoError:
                self.on_stale_ring()
            self._has_inherited_ring = False
            return await task

    def _start_refresh(self) -> None:
        self._refresh_at, self._fetched_at = math.inf, self.monotonic()
        in_background(self._refresh)

    def _refresh(self) -> None:
        # The next call that fails to reach a node triggers another fetch.
        with suppress(DynamoError):
            self.run(self.session.fetch_ring())
            self._schedule_refresh()

    def _schedule_refresh(self) -> None:
        """Plan the next fetch after a new ring has arrived."""
        down_s = REFRESH_DOWN_S * self.session.router.refresh_factor
        self._refresh_at = self.monotonic() + down_s if self.session.router.has_down else math.inf


_restart_locks: dict[int, threading.RLock] = {}
"""For each process, the lock that is held while a client reinitializes after a fork."""


class Runner:
    """Runs the calls of one store, and closes its connections when it is garbage collected."""

    def __init__(self, runtime: ThreadRuntime) -> None:
        self.run = runtime.run
        """Run the coroutine of a call in this thread, and return its result."""
        self.close = close_with(self, runtime.close)
        """Close all connections. Safe to call more than once."""


def original(value: Any) -> Any:
    """Return the async object behind a `dynamo_py.sync` wrapper, or any other value unchanged."""
    return getattr(value, "_calls", value)


def as_async[W, T, A](
    function: Callable[[W], T], wrapper: Callable[[A, Runner], W], runner: Runner
) -> Callable[[A], Awaitable[T]]:
    """Adapt a user's blocking callback for an async method. Its argument gets a ``wrapper``."""

    async def call(argument: A) -> T:
        # Return this call's links to the pool, because ``function`` may make calls of its own.
        current_call.get().release_links()
        result = function(wrapper(argument, runner))
        if iscoroutine(result):
            result.close()
            raise InvalidRequest("function: dynamo_py.sync needs a plain function, not `async def`")
        if isgenerator(result) or isasyncgen(result):
            raise InvalidRequest("function: a generator would never run: return instead of `yield`")
        return result

    # Pass a non-callable argument on unchanged, so that the async method reports the mistake.
    unchecked: Any = function
    return call if callable(unchecked) else unchecked
