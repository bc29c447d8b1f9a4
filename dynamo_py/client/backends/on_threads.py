"""The backend of the synchronous client: blocking sockets, without an event loop.

A call goes through these steps:

1. `ThreadedRequests.run` takes the call's coroutine, and drives it in the caller's thread.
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
from contextlib import closing, suppress
from functools import partial
from inspect import isasyncgen, iscoroutine, isgenerator
from typing import Any, TypeVar

from dynamo_py.client.arguments import ClientSecurity
from dynamo_py.client.backends.blocking_links import Call, Pool, current_call
from dynamo_py.client.backends.blocking_sockets import Connect, LookUp, connect_tcp, look_up
from dynamo_py.client.backends.in_threads import InterruptibleEvent, in_background
from dynamo_py.client.backends.waits import Moment, ReplyWait, Wait, run_all, run_until, wait_for
from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.node_stats import of_all_threads
from dynamo_py.client.routing.requests import (
    PROBE_S,
    REFRESH_DOWN_S,
    REFRESH_S,
    ClosedLinks,
    RemoteRequests,
    Step,
    Task,
)
from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable
from dynamo_py.observability.tracing import recorder
from dynamo_py.runtime.application.exiting import close_with
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.messages import Message
from dynamo_py.wire.reasons.sentences import no_answer_within

T = TypeVar("T")
A = TypeVar("A")
W = TypeVar("W")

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


class ThreadedRequests(RemoteRequests):
    """Sends the requests of any number of threads. `run` executes a call, and `close` ends all."""

    _inherited_ring_s = 1.0
    """Maximum time for which the first call in a forked child waits for the current ring."""

    def __init__(
        self,
        environment: Callable[[], ClockAndRandom],
        addresses: tuple[str, ...],
        *,
        cluster: str | None,
        access: ClientSecurity,
        look_up: LookUp = look_up,
        connect: Connect = connect_tcp,
    ) -> None:
        """``environment`` is called again after a fork, so the child gets its own random numbers.

        See `Pool` for ``look_up`` and ``connect``.
        """
        self._new_environment = environment
        self._look_up = look_up
        self._connect = connect
        self._ring: Ring | None = None
        self._refresh_at = math.inf
        """Any call that runs after this time starts a background fetch of the ring."""
        self._fetched_at = -math.inf
        self._has_inherited_ring = False
        """Whether this process was forked, and has not yet asked for the ring itself."""
        first = environment()
        self._stats = of_all_threads(first.random)
        super().__init__(
            first.clock.monotonic,
            first.random,
            addresses,
            cluster=cluster,
            access=access,
            stats=self._stats,
        )
        self._links = self._pool = self._new_pool(first)
        self._process = process_id()
        """The process that owns the connections, the random number generator and the locks."""

    def _new_pool(self, environment: ClockAndRandom) -> Pool:
        links = Pool(
            environment,
            self._connect,
            self._handshake,
            look_up=self._look_up,
            on_lost=self._on_lost,
            on_refused=self._on_refused,
            on_stale_ring=self._on_stale_ring,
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
            environment = self._new_environment()
            self._random = environment.random
            self._stats = of_all_threads(environment.random)
            self._router.use_stats(self._stats)
            self._reports.clear()  # The parent reports them.
            self._delays.clear()
            pool = self._new_pool(environment)
            pool.take_over_from(self._pool)
            self._pool = pool
            if not isinstance(self._links, ClosedLinks):
                self._links = pool
            # Route by the parent's ring for now. The first call fetches the current ring.
            if self._ring is not None:
                self._learn(self._ring)
                self._has_inherited_ring = True
            self._process = process_id()

    def connect(self, timeout_s: float = CONNECTING_S) -> None:
        """Wait until any of the given addresses is connected, and then fetch the ring.

        Raises `NodeUnavailable` if no node replies.
        """
        # Each address gets a thread, which reports its error, or None once it has connected.
        outcomes: queue.SimpleQueue[NodeUnavailable | None] = queue.SimpleQueue()

        def try_one(address: str) -> None:
            try:
                self._pool.connect(address)
                outcomes.put(None)
            except NodeUnavailable as error:
                outcomes.put(error)

        threads = [in_background(partial(try_one, address)) for address in self._given]
        for address, thread in zip(self._given, threads, strict=True):
            if thread is None:  # No thread could be started.
                try_one(address)
        timeout_s = min(timeout_s, self.default_timeout.instead_of(timeout_s))
        ends_s = self.monotonic() + timeout_s
        reasons = dict.fromkeys(self._given, no_answer_within(timeout_s))
        for _ in self._given:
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
                self.run(self._fetch_first_ring(connected_s))
                return
            reasons |= error.reasons
        raise self._why_no_node(reasons)

    def run(self, task: Coroutine[Any, Any, T], *, is_simple: bool = True) -> T:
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
                self._stats.reset_latencies()
            raise
        finally:
            try:
                call.end()
            finally:
                call.links.clear()  # After Ctrl-C in `end`, `current_call` may still have the call.

    def run_within(self, timeout_s: float, task: Coroutine[Any, Any, T]) -> T:
        """Run a call like `run`, but raise `TimeoutError` if it takes longer than ``timeout_s``."""
        end = Moment(self.monotonic, self.monotonic() + timeout_s, self._pool.closing)
        return self.run(run_until(task, end), is_simple=False)

    def close(self) -> None:
        """Close all connections. Safe to call more than once, and from any thread."""
        if self._process != process_id():
            self._restart_after_fork()  # Leaves the parent's connections open.
        self.send_last_report()
        self._links = ClosedLinks()
        self._pool.close()

    def write_id(self) -> bytes:
        """See `Requests.write_id`."""
        if self._process != process_id():  # The function passed to `update` has forked.
            self._restart_after_fork()
        return super().write_id()

    _hedges = False  # A connection with an outstanding reply would have to be closed.
    _has_event_loop = _has_one_thread = False

    def _may_use_links(self) -> bool:
        return self._process == process_id()

    def _answer(self) -> ReplyWait:
        return ReplyWait(current_call.get().receive)

    async def _sleep(self, seconds: float) -> None:
        until = self.monotonic() + seconds
        await wait_for(Moment(self.monotonic, until, self._pool.closing))

    def wakeup(self) -> ThreadWakeup:
        """See `Requests.wakeup`."""
        return ThreadWakeup()

    async def run_to_end(self, task: Task) -> None:
        """Run ``task``. Threads are never cancelled, so it needs no protection."""
        await task()

    async def in_parallel(self, task: Task, count: int) -> None:
        """Run ``count`` instances of ``task``, interleaved in the calling thread."""
        current_call.get().is_simple = False
        await run_all([task() for _ in range(count)])

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """Run `Requests.repeat` in a new thread. Raises `RuntimeError` if none can be started."""
        stopped = InterruptibleEvent()

        def run(next_s: float | None) -> None:
            while next_s is not None and not stopped.wait(next_s):
                next_s = self.run(step())

        if in_background(partial(run, delay_s)) is None:
            raise RuntimeError("cannot start a thread for background work")
        return stopped.set

    def _probe(self, address: str, message: Message, measured: Distances, now: float) -> None:
        """Measure a node's latency in a background thread, so that the caller does not wait."""

        async def ask() -> None:
            answer = self._answer()
            self._request(address, message, PROBE_S, now, measured, answer)
            with suppress(DynamoError):
                await answer.wait()

        in_background(lambda: self.run(ask()))

    # --- the ring ------------------------------------------------------------------------------

    def _on_stale_ring(self) -> None:
        # Fetch after `REFRESH_S`. A large ring may be fetched only less often, but that longer
        # pause counts from the previous fetch, so it rarely delays the reaction to a change.
        allowed_at = self._fetched_at + REFRESH_S * self._router.refresh_factor
        self._refresh_at = min(self._refresh_at, max(allowed_at, self.monotonic() + REFRESH_S))

    async def _with_current_ring(self, task: Coroutine[Any, Any, T]) -> T:
        """Replace the ring that a forked child has inherited, and then run ``task``.

        A parent that only forks workers sends no requests, so its bucket properties can be of any
        age. Every new worker would otherwise write its first values with an outdated codec.
        """
        with closing(task):
            try:
                await self._fetch_ring(self._inherited_ring_s)
            except DynamoError:
                self._on_stale_ring()
            self._has_inherited_ring = False
            return await task

    def _start_refresh(self) -> None:
        self._refresh_at, self._fetched_at = math.inf, self.monotonic()
        in_background(self._refresh)

    def _refresh(self) -> None:
        # The next call that fails to reach a node triggers another fetch.
        with suppress(DynamoError):
            self.run(self._fetch_ring())

    def _learn(self, ring: Ring) -> None:
        self._ring = ring
        super()._learn(ring)
        down_s = REFRESH_DOWN_S * self._router.refresh_factor
        self._refresh_at = self.monotonic() + down_s if self._router.has_down else math.inf


_restart_locks: dict[int, threading.RLock] = {}
"""For each process, the lock that is held while a client reinitializes after a fork."""


class Runner:
    """Runs the calls of one store, and closes its connections when it is garbage collected."""

    def __init__(self, requests: ThreadedRequests) -> None:
        self.run = requests.run
        """Run the coroutine of a call in this thread, and return its result."""
        self.close = close_with(self, requests.close)
        """Close all connections. Safe to call more than once."""


def original(value: Any) -> Any:
    """Return the async object behind a `dynamo_py.sync` wrapper, or any other value unchanged."""
    return getattr(value, "_calls", value)


def as_async(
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
