"""The asyncio backend: at most one connection per node, shared by all tasks of one event loop.

`dynamo_py.net.links.link` describes the life of a request, and
`dynamo_py.client.backends.asyncio_links` manages the connections. `_Answer` is the future on which
a task waits for its reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial

from dynamo_py.client.backends.asyncio_links import (
    AsyncioLinks,
    Connect,
    cancel,
    connect_tcp,
    look_up,
)
from dynamo_py.client.routing.node_stats import of_this_event_loop
from dynamo_py.client.routing.requests import GRACE_S, Step, Task, opened_before_fork
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.interfaces import ClientLinks
from dynamo_py.client.transport.session import REFRESH_DOWN_S, REFRESH_S, ClientSession
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import ClockAndRandom, LookUp
from dynamo_py.runtime.observability.tracing import recorder
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.messages import Message


class _Answer:
    """A future for the reply to one request, awaited by one task."""

    __slots__ = ("_arrived", "_loop", "_reply")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._reply: Message | DynamoError | None = None
        self._arrived: asyncio.Future[None] | None = None

    def __call__(self, reply: Message | DynamoError, /) -> None:
        self._reply = reply
        # The future is already done if the waiting task was cancelled.
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def wait(self) -> Message:
        if self._reply is None:
            self._arrived = self._loop.create_future()
            await self._arrived
        assert self._reply is not None
        if isinstance(self._reply, DynamoError):
            raise self._reply
        return self._reply


class AsyncioWakeup:
    """A `Wakeup` for an asyncio task."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_set = False
        self._woken: asyncio.Future[None] | None = None

    def set(self) -> None:
        self._is_set = True
        # Abandoned tasks may be collected after the loop has closed.
        if self._woken is not None and not self._woken.done() and not self._loop.is_closed():
            self._woken.set_result(None)

    async def wait(self, timeout_s: float) -> None:
        if not self._is_set:
            self._woken = self._loop.create_future()
            timer = self._loop.call_later(timeout_s, AsyncioWakeup.set, self)
            try:
                await self._woken
            finally:
                timer.cancel()
        self._is_set = False


class AsyncioRuntime:
    """The `ClientRuntime` of asyncio tasks. It is bound to the event loop that created it."""

    has_event_loop = has_one_thread = True

    def __init__(
        self, environment: ClockAndRandom, look_up: LookUp = look_up, connect: Connect = connect_tcp
    ) -> None:
        """See `AsyncioLinks` for ``look_up`` and ``connect``."""
        self.monotonic: Callable[[], float] = environment.clock.monotonic
        self.uptime_s: Callable[[], float] = environment.clock.uptime_s
        self.wall_ms: Callable[[], int] = environment.clock.wall_ms
        self.random = environment.random
        self.stats = of_this_event_loop(environment.random)
        self._loop = asyncio.get_running_loop()
        self._process = process_id()
        self._new_links = partial(AsyncioLinks, self._loop, environment, connect, look_up=look_up)
        self._is_stale = False
        self._refreshing: asyncio.Task[None] | None = None
        self.repeating: set[asyncio.Task[None]] = set()

    def attach(self, session: ClientSession) -> ClientLinks:
        self.session = session
        links = self._new_links(
            self.session.handshake,
            on_lost=self.session.on_lost,
            on_refused=self.session.on_refused,
            on_stale_ring=self.on_stale_ring,
        )
        # The recorder wraps the links if tracing is on.
        self._links = recorder().links(links)
        return self._links

    async def connect(self) -> None:
        """See `ClientSession.connect`."""
        await self.session.connect(self._links.wait_first)

    async def aclose(self) -> None:
        """Close all connections. Safe to call more than once."""
        # If the event loop has already closed, its connections and tasks can no longer be used.
        if self._process != process_id():
            self.session.close()  # The connections belong to the parent process.
        if self.session.is_closed:
            return
        if not self._loop.is_closed():
            self.check_caller()
            self.session.send_last_report()
        self.session.close()
        if not self._loop.is_closed():
            await cancel(self._close_links())

    def close_soon(self) -> None:
        """Make the event loop close all connections. Any thread may call this."""

        def close() -> None:
            for task in self._close_links():
                task.cancel()

        if self._process == process_id() and not self.session.is_closed:
            with suppress(RuntimeError):  # The event loop has closed.
                self._loop.call_soon_threadsafe(close)

    def _close_links(self) -> list[asyncio.Task[None]]:
        """Close all connections, and return the background tasks."""
        self.session.close()
        tasks = [*self._links.close(), *self.repeating]
        return tasks if self._refreshing is None else [*tasks, self._refreshing]

    def answer(self) -> _Answer:
        self.check_caller()
        return _Answer(self._loop)

    def check_caller(self) -> None:
        if self._process != process_id():
            raise opened_before_fork()
        # A closed store skips this check, so that its calls report that it is closed.
        if asyncio.get_running_loop() is not self._loop and not self.session.is_closed:
            raise WrongState(
                "this store belongs to another event loop: connect again in this one, or use"
                " dynamo_py.sync, which any thread may call"
            )

    def may_use_links(self) -> bool:
        try:
            return self._process == process_id() and asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def must_yield(self) -> bool:
        self.check_caller()
        return False

    def detach(self, send: Callable[[OnReply], None]) -> None:
        send(ignore)

    def shield(self) -> nullcontext[None]:
        return nullcontext()  # `run_to_end` protects a task instead.

    def wakeup(self) -> AsyncioWakeup:
        """See `TaskRuntime.wakeup`."""
        self.check_caller()
        return AsyncioWakeup(self._loop)

    async def run_to_end(self, task: Task) -> None:
        """See `TaskRuntime.run_to_end`."""
        running = asyncio.create_task(task())
        try:
            await asyncio.shield(running)
        except asyncio.CancelledError:
            # The caller was cancelled. Give the task `GRACE_S` to finish, and then cancel it too.
            timer = running.get_loop().call_later(GRACE_S, running.cancel)
            while not running.done():
                # anyio, and therefore Starlette, cancels a task again each time that it waits.
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([running])
            timer.cancel()
            if not running.cancelled():
                # Retrieve the task's exception, so that asyncio does not log it as unhandled. The
                # caller gets the cancellation instead.
                running.exception()
            raise

    async def in_parallel(self, task: Task, count: int) -> None:
        """See `Requests.in_parallel`."""
        self.check_caller()
        tasks = [asyncio.create_task(task()) for _ in range(count)]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel(tasks)

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """See `TaskRuntime.repeat`."""

        async def run(next_s: float | None) -> None:
            while next_s is not None:
                await asyncio.sleep(next_s)
                next_s = await step()

        def stop() -> None:
            task.cancel()

        task = asyncio.get_running_loop().create_task(run(delay_s))
        self.repeating.add(task)
        task.add_done_callback(self.repeating.discard)
        return stop

    # --- the ring ------------------------------------------------------------------------------

    def on_stale_ring(self) -> None:
        self._is_stale = True
        if self._refreshing is None and not self.session.is_closed:
            self._refreshing = self._loop.create_task(self._refresh())

    async def _refresh(self) -> None:
        """Keep fetching the ring until it is up to date and no node is down."""
        while self._is_stale or self.session.router.has_down:
            self._is_stale = False
            try:
                await self.session.fetch_ring()
            except DynamoError:
                self._is_stale = True  # No node replied, so retry after the pause.
            await asyncio.sleep(REFRESH_S * self.session.router.refresh_factor)
            # While a node is down, wait `REFRESH_DOWN_S` times `refresh_factor`, which grows with
            # the ring. Sleep in steps, so that a stale ring ends the wait early.
            for _ in range(round(self.session.router.refresh_factor)):
                if not self._is_stale and self.session.router.has_down:
                    await asyncio.sleep(REFRESH_DOWN_S)
        self._refreshing = None


AsyncioClient = StoreClient[AsyncioRuntime]
