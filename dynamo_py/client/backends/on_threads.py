"""The client for threads: blocking sockets, no event loop.

What happens to a call:

1. `ThreadedRequests.run` takes the coroutine of the call and steps it in the caller's thread.
2. To send, it takes a connection to the node out of the pool (`blocking_links`), or makes one. No
   other thread uses that until the call has ended, so threads do not wait for one another.
3. A request that is alone is sent at once, and its reply received by the next system call. That
   holds for the two requests of a get that compares copies, too.
4. The coroutine suspends only where it needs several replies, a late one, or a moment. Then
   `Call.wait` sends what is queued, and blocks until something arrives.
5. When the call has ended its connections go back to the pool. One that still owes an answer is
   closed, so that no reply can reach another call.

Nothing runs between calls. A slow node is probed, a lost one is dialled again, and the ring is
fetched again by threads that a call starts and does not wait for. A lock with ``renew=True`` has
such a thread too.
"""

from __future__ import annotations

import math
import queue
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from dynamo_py.client.arguments import ClientSecurity
from dynamo_py.client.backends.blocking_links import Call, Pool, current_call
from dynamo_py.client.backends.blocking_sockets import Connect, LookUp, connect_tcp, look_up
from dynamo_py.client.backends.in_threads import in_background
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
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.observability.tracing import recorder
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.messages import Message

T = TypeVar("T")

CONNECTING_S = 30.0
"""How long finding a first node may take: a node answers or refuses within `CONNECT_S` and
`HANDSHAKE_S`, but a name server may take longer to give its address."""


OTHERS_S = 0.25
"""How long `connect` waits for the other nodes once one has answered. C code may fork right after
it, as uWSGI does, and a process can hang that was forked while another thread ran Python."""


class _Wakeup:
    """A `Wakeup` for a thread. Waiting blocks the whole call."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout_s: float) -> None:
        current_call.get().release_links()  # The thread that this one waits for needs them.
        if self._event.wait(timeout_s):
            self._event.clear()


class ThreadedRequests(RemoteRequests):
    """Requests of any number of threads. `run` runs a call, and `close` ends all."""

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
        """``environment`` is called again in a process that was forked: it needs a generator of
        its own. ``look_up`` and ``connect`` are as in `Pool`."""
        self._new_environment = environment
        self._look_up = look_up
        self._connect = connect
        self._ring: Ring | None = None
        self._refresh_at = math.inf
        """When a call is to have the ring fetched."""
        self._begin(addresses, cluster, access)
        self._process = process_id()
        """Whose connections, random numbers and locks these are."""

    def _begin(
        self, addresses: tuple[str, ...], cluster: str | None, access: ClientSecurity
    ) -> None:
        environment = self._new_environment()
        self._stats = of_all_threads(environment.random)
        super().__init__(
            environment.clock.monotonic,
            environment.random,
            addresses,
            cluster=cluster,
            access=access,
            stats=self._stats,
        )
        links = Pool(
            environment,
            self._connect,
            self._handshake,
            look_up=self._look_up,
            on_lost=self._on_lost,
            on_refused=self._on_refused,
            on_stale_ring=self._on_stale_ring,
        )
        self._links = self._pool = recorder().links(links)

    def _begin_in_fork(self) -> None:
        """Go on in a process that was forked, with connections and write ids of its own."""
        # Each process has its own lock: of the parent's, another thread may have held it.
        with _beginning.setdefault(process_id(), threading.RLock()):
            if self._process == process_id():  # Another thread has done it.
                return
            links, before, writes = self._links, self._pool, self.writes
            self._begin(self._given, self._cluster, self._access)
            self.writes = writes  # It knows the cluster's time, and starts new lanes by itself.
            self._pool.succeed(before)
            if isinstance(links, ClosedLinks):
                self._links = links
            if self._ring is not None:
                self._learn(self._ring)
            self._process = process_id()

    def connect(self, timeout_s: float = CONNECTING_S) -> None:
        """Find a first node and its ring; `NodeUnavailable` if no address answers in time."""
        found: queue.SimpleQueue[NodeUnavailable | None] = queue.SimpleQueue()

        def try_one(address: str) -> None:
            try:
                self._pool.connect(address)
                found.put(None)
            except NodeUnavailable as error:
                found.put(error)

        threads = [in_background(partial(try_one, address)) for address in self._given]
        for address, thread in zip(self._given, threads, strict=True):
            if thread is None:
                try_one(address)
        ends_s = self.monotonic() + timeout_s
        reasons = dict.fromkeys(self._given, f"no answer within {timeout_s:g} s")
        for _ in self._given:
            try:
                error = found.get(timeout=max(0.0, ends_s - self.monotonic()))
            except queue.Empty:  # A name server keeps us waiting, for instance.
                break
            if error is None:
                ends_s = self.monotonic() + OTHERS_S
                for thread in threads:
                    if thread is not None:
                        thread.join(max(0.0, ends_s - self.monotonic()))
                self.run(self._fetch_ring())
                return
            reasons |= error.reasons
        raise self._why_no_node(reasons)

    def run(self, task: Coroutine[Any, Any, T], *, is_simple: bool = True) -> T:
        """Run the coroutine of a call in this thread, and return its result.

        It ``is_simple`` if it waits for one thing at a time.
        """
        if self._process != process_id():
            self._begin_in_fork()
        if self.monotonic() >= self._refresh_at:
            self._refresh_at = math.inf
            in_background(self._refresh)
        call = Call(self._pool, is_simple=is_simple)
        try:
            wait: Wait = task.send(None)
            while True:
                try:
                    call.wait(wait)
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
                # Ctrl-C, perhaps between two steps that belong together.
                self._stats.reset_latencies()
            raise
        finally:
            call.end()

    def run_within(self, timeout_s: float, task: Coroutine[Any, Any, T]) -> T:
        """As `run`; raises `TimeoutError` if that takes longer."""
        end = Moment(self.monotonic, self.monotonic() + timeout_s, self._pool.closing)
        return self.run(run_until(task, end), is_simple=False)

    def close(self) -> None:
        """Close all connections. Safe to call more than once, and from any thread."""
        if self._process != process_id():
            self._begin_in_fork()  # The connections of the other process go on.
        self._links = ClosedLinks()
        self._pool.close()

    def write_id(self) -> bytes:
        """As `Requests.write_id`."""
        if self._process != process_id():  # The function of an `update` has forked.
            self._begin_in_fork()
        return super().write_id()

    _hedges = False  # A connection that still owes an answer would have to be closed.

    def _answer(self) -> ReplyWait:
        return ReplyWait(current_call.get().receive)

    async def _sleep(self, seconds: float) -> None:
        until = self.monotonic() + seconds
        await wait_for(Moment(self.monotonic, until, self._pool.closing))

    def wakeup(self) -> _Wakeup:
        """As `Requests.wakeup`."""
        return _Wakeup()

    async def run_to_end(self, task: Task) -> None:
        """As `Requests.run_to_end`: threads are not cancelled."""
        await task()

    async def in_parallel(self, task: Task, count: int) -> None:
        """As `Requests.in_parallel`: all in the thread of the call."""
        current_call.get().is_simple = False
        await run_all([task() for _ in range(count)])

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """As `Requests.repeat`, in a new thread. Raises `RuntimeError` if none can be started."""
        stopped = threading.Event()

        def run(next_s: float | None) -> None:
            while next_s is not None and not stopped.wait(next_s):
                next_s = self.run(step())

        if in_background(partial(run, delay_s)) is None:
            raise RuntimeError("cannot start a thread for background work")
        return stopped.set

    def _probe(self, address: str, message: Message, measured: Distances, now: float) -> None:
        async def ask() -> None:
            answer = self._answer()
            self._request(address, message, PROBE_S, now, measured, answer)
            with suppress(DynamoError):
                await answer.wait()

        in_background(lambda: self.run(ask()))

    # --- the ring ------------------------------------------------------------------------------

    def _on_stale_ring(self) -> None:
        self._refresh_at = min(self._refresh_at, self.monotonic() + REFRESH_S)

    def _refresh(self) -> None:
        with suppress(DynamoError):  # A call that finds no node has it fetched again.
            self.run(self._fetch_ring())

    def _learn(self, ring: Ring) -> None:
        self._ring = ring
        super()._learn(ring)
        self._refresh_at = self.monotonic() + REFRESH_DOWN_S if self._router.has_down else math.inf


_beginning: dict[int, threading.RLock] = {}
"""By process: held while a client begins in a fork."""


class Runner:
    """Runs the calls of one store, and closes its connections when nobody has it any more."""

    def __init__(self, requests: ThreadedRequests) -> None:
        self.run = requests.run
        """Run the coroutine of a call in this thread, and return its result."""
        self.close = weakref.finalize(self, requests.close)
        """Safe to call more than once."""


def original(value: Any) -> Any:
    """What an object of `dynamo_py.sync` stands for, a scan for instance; any other as it is."""
    return getattr(value, "_calls", value)
