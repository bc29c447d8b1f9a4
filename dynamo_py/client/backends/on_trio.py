"""The trio backend: background tasks maintain the links, and callers wait as trio tasks."""

from __future__ import annotations

import math
from collections.abc import Callable
from threading import get_ident

import trio
from msgspec.structs import replace

from dynamo_py.client.backends.trio_waits import TrioTasks, is_cancelled
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.routing.requests import opened_before_fork
from dynamo_py.client.transport.interfaces import ClientLinks
from dynamo_py.client.transport.session import REFRESH_DOWN_S, REFRESH_S, ClientSession
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import LinkOwner, OnReply
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.observability.tracing import recorder
from dynamo_py.runtime.outside_trio import wrong_loop
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.cluster import GetRing


class TrioRuntime(TrioTasks):
    """The `ClientRuntime` of trio tasks. Its links stay open for as long as `run` is running."""

    has_event_loop = has_one_thread = True
    _background: trio.Nursery

    def __init__(self, environment: Environment, stats: NodeStats | None) -> None:
        """``stats`` holds the node stats that this client shares with other clients."""
        super().__init__(lambda: self._background)
        self._environment = environment
        self.monotonic: Callable[[], float] = environment.clock.monotonic
        self.uptime_s: Callable[[], float] = environment.clock.uptime_s
        self.wall_ms: Callable[[], int] = environment.clock.wall_ms
        self.random = environment.random
        self.stats = stats or NodeStats(self.random.randbytes(16))
        self._thread: int | None = None
        """The thread of the `trio.run` that owns this client. None before `run` and after
        `close`."""
        self._process = process_id()
        self._stale = trio.Event()

    def attach(self, session: ClientSession) -> ClientLinks:
        self.session = session
        environment = self._environment
        if (tls := session.connector.access.tls) is not None:
            # Imported lazily, because programs without TLS do not need it.
            from dynamo_py.net.tls.connection import TlsTransport

            transport = TlsTransport(environment.transport, tls.session)
            environment = replace(environment, transport=transport)
        # The owner has no handler, because nodes send no requests to clients.
        owner = LinkOwner(
            self.monotonic, probe=GetRing(), may_drain=True, on_stale_ring=self.on_stale_ring
        )
        # `Links` also serves nodes. A client does not need its last three callbacks.
        links = Links(
            environment,
            owner,
            hello=self.session.hello,
            on_welcome=self.session.on_welcome,
            on_lost=self.session.on_lost,
            on_refused=self.session.on_refused,
            on_made=lambda address: None,
            node_at=lambda address: None,
            has_node_certificate=lambda connection: True,
        )
        # The recorder wraps the links if tracing is on.
        self._links = recorder().links(links)
        return self._links

    async def run(self) -> None:
        """Keep the links and the ring up to date until cancelled."""
        self._thread = get_ident()
        async with trio.open_nursery() as nursery:
            self._background = nursery
            nursery.start_soon(self._links.run)
            nursery.start_soon(self._refresh)

    def close(self) -> None:
        """Make every later call fail immediately."""
        self.session.close()
        self._thread = None

    def check_caller(self) -> None:
        if self._process != process_id():
            raise opened_before_fork()
        if get_ident() != self._thread and self._thread is not None:
            raise wrong_loop("this store belongs to the trio program that has opened it")

    def may_use_links(self) -> bool:
        return self._process == process_id() and get_ident() == self._thread

    async def connect(self) -> None:
        """See `ClientSession.connect`."""
        await self.session.connect(self._links.wait_first)

    async def _refresh(self) -> None:
        """Fetch the ring whenever it is stale, and periodically while a node is down."""
        while True:
            down_s = REFRESH_DOWN_S * self.session.router.refresh_factor
            with trio.move_on_after(down_s if self.session.router.has_down else math.inf):
                await self._stale.wait()
            self._stale = trio.Event()
            try:
                await self.session.fetch_ring()
            except DynamoError:
                self._stale.set()  # No node replied, so retry after the pause.
            await trio.sleep(REFRESH_S * self.session.router.refresh_factor)

    def on_stale_ring(self) -> None:
        self._stale.set()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def must_yield(self) -> bool:
        self.check_caller()
        return is_cancelled()

    def detach(self, send: Callable[[OnReply], None]) -> None:
        send(ignore)
