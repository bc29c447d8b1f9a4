"""An asyncio client that any event loop can use.

A normal client belongs to the loop that created it. A fixture cannot know that loop: it depends on
the plugin that runs the test, and FastAPI's ``TestClient`` starts further loops in other threads.
So this client keeps its connection in a loop of its own, its *home*, and sends each request from
there. Everything else, such as the function of an ``update``, runs in the caller's loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from threading import Thread
from typing import Any

from dynamo_py.client.backends.on_asyncio import AsyncioClient, AsyncioRuntime, AsyncioWakeup
from dynamo_py.client.routing.many_gets import ManyGets, get_separately
from dynamo_py.client.routing.requests import opened_before_fork, store_closed
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.interfaces import RequestPath
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.embedded.inline.requests import InlineReader
from dynamo_py.embedded.memory import client_environment
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.sockets import Endpoint
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.messages import Message
from pytest_dynamo_py.stores import MemoryNode


class _HomeLoop(asyncio.SelectorEventLoop):
    """A loop whose clock keeps running while a test has frozen the time."""

    def time(self) -> float:
        return RealClock.monotonic()


class _ThreadSafeWakeup(AsyncioWakeup):
    """A `Wakeup` that a task of another loop may set."""

    def set(self) -> None:
        with suppress(RuntimeError):  # The waiter's loop is closed.
            self._loop.call_soon_threadsafe(super().set)


class _AnyLoopRuntime(AsyncioRuntime):
    """A runtime whose home is the loop in which it was created."""

    has_one_thread = False

    def __init__(self, node: MemoryNode) -> None:
        async def look_up(address: str) -> Sequence[Endpoint]:
            return [node.endpoint]

        super().__init__(client_environment(node.thread.node), look_up, node.connect_async)
        self._home = asyncio.get_running_loop()
        self._opener = process_id()

    async def aclose(self) -> None:
        if not self.session.is_closed:
            # Periodic tasks, such as lock renewals, run in the callers' loops, so the base class
            # must not await them at home. They end by themselves once the store is closed.
            self.repeating.clear()
            await self.at_home(super().aclose())

    def wakeup(self) -> AsyncioWakeup:
        self.check_caller()
        return _ThreadSafeWakeup(asyncio.get_running_loop())

    async def at_home[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` in the loop that owns the connection, and await its result from any loop."""
        if asyncio.get_running_loop() is self._home:
            return await work
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._home))

    def check_caller(self) -> None:
        """Raise an error after a fork or outside asyncio. Unlike the base class, accept any
        loop."""
        if self._opener != process_id():
            raise opened_before_fork()
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise WrongState(
                "dynamo_aio_store needs asyncio: with anyio's plugin, let the fixture anyio_backend"
                ' return "asyncio"; in a trio test, use dynamo_py.open_node(None)'
            ) from None


class _PathHome:
    """A `RequestPath` that forwards the requests of any loop to the home loop."""

    def __init__(self, runtime: _AnyLoopRuntime, session: ClientSession, node: RequestPath) -> None:
        self._runtime = runtime
        self._session = session
        self._node = node
        self.in_parallel = runtime.in_parallel

    @property
    def ring_digest(self) -> int:
        return self._session.router.digest

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        self._runtime.check_caller()
        if self._session.is_closed:
            raise store_closed()
        return await self._runtime.at_home(self._node.ask(message, timeout_s=timeout_s))

    async def get_each(self, gets: ManyGets) -> None:
        await get_separately(self, gets)  # Codecs and resolvers must run in the caller's loop.


@contextmanager
def any_loop_requests(node: MemoryNode) -> Iterator[AsyncioClient]:
    """Connect to ``node`` for the duration of the block.

    The connection lives in the home loop, which runs in a new thread. On exit, the cleanups run in
    reverse order: close the connection, stop the loop, join the thread, and close the loop.
    """

    async def create() -> AsyncioClient:
        runtime = _AnyLoopRuntime(node)

        def reader(session: ClientSession, path: RequestPath) -> RequestPath:
            return InlineReader(node.thread.source, session, _PathHome(runtime, session, path))

        return StoreClient(runtime, node.connector, reader)

    def run[T](work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, home).result()

    async def finish() -> None:
        await requests.runtime.aclose()
        # Closing has failed the requests in flight. Let their callers receive that error.
        others = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.gather(*others, return_exceptions=True)

    with ExitStack() as cleanup:
        home = _HomeLoop()
        cleanup.callback(home.close)
        thread = Thread(target=home.run_forever, name="dynamo_aio_store", daemon=True)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(home.call_soon_threadsafe, home.stop)
        requests = run(create())
        cleanup.callback(lambda: run(finish()))
        run(requests.runtime.connect())
        yield requests
