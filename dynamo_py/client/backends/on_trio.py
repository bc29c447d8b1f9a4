"""The trio backend: background tasks maintain the links, and callers wait as trio tasks."""

from __future__ import annotations

import math
from collections.abc import Callable
from threading import get_ident

import trio
from msgspec.structs import replace

from dynamo_py.client.arguments import ClientSecurity, ClusterContact
from dynamo_py.client.backends.trio_waits import TrioWakeup, run_to_end
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.routing.requests import (
    REFRESH_DOWN_S,
    REFRESH_S,
    ClosedLinks,
    RemoteRequests,
    Step,
    Task,
    opened_before_fork,
)
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.link import LinkOwner
from dynamo_py.net.links.links import Links
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.observability.tracing import recorder
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.outside_trio import wrong_loop
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.reasons.sentences import no_answer_within


class TrioRequests(RemoteRequests):
    """Sends the requests of trio tasks. Its links stay open for as long as `run` is running."""

    _links: Links | ClosedLinks
    _nursery: trio.Nursery

    def __init__(
        self,
        environment: Environment,
        addresses: tuple[str, ...],
        *,
        cluster: str | None,
        access: ClientSecurity,
        stats: NodeStats | None,
    ) -> None:
        """See `RemoteRequests` for ``cluster``, ``access`` and ``stats``."""
        self._is_simulated = not isinstance(environment.transport, TcpTransport)
        if access.tls is not None:
            # Imported lazily, because programs without TLS do not need it.
            from dynamo_py.net.tls.connection import TlsTransport

            transport = TlsTransport(environment.transport, access.tls.session)
            environment = replace(environment, transport=transport)
        super().__init__(
            environment.clock.monotonic,
            environment.random,
            addresses,
            cluster=cluster,
            access=access,
            stats=stats,
        )
        self._thread: int | None = None
        """The thread of the `trio.run` that owns this client. None before `run` and after
        `close`."""
        self._process = process_id()
        self._stale = trio.Event()
        # The owner has no handler, because nodes send no requests to clients.
        owner = LinkOwner(
            environment.clock.monotonic, probe=GetRing(), on_stale_ring=self._on_stale_ring
        )
        # `Links` also serves nodes. A client does not need its last three callbacks.
        links = Links(
            environment,
            owner,
            hello=self._hello,
            on_welcome=self._on_welcome,
            on_lost=self._on_lost,
            on_refused=self._on_refused,
            on_made=lambda address: None,
            node_at=lambda address: None,
            has_node_certificate=lambda connection: True,
        )
        # Closing replaces only `_links`. The recorder wraps the links if tracing is on.
        self._links = self._open_links = recorder().links(links)

    async def run(self) -> None:
        """Keep the links and the ring up to date until cancelled."""
        self._thread = get_ident()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._open_links.run)
            nursery.start_soon(self._refresh)

    def contact(self) -> ClusterContact:
        """See `Requests.contact`."""
        if self._is_simulated:
            raise WrongState(
                "other processes cannot connect to a simulated cluster: use scan(values=True)"
            )
        return super().contact()

    def close(self) -> None:
        """Make every later call fail immediately."""
        self._links, self._thread = ClosedLinks(), None

    def _answer(self) -> AwaitedReply:
        self._check_thread()
        return AwaitedReply()

    def _check_thread(self) -> None:
        if self._process != process_id():
            raise opened_before_fork()
        if get_ident() != self._thread and self._thread is not None:
            raise wrong_loop("this store belongs to the trio program that has opened it")

    def _may_use_links(self) -> bool:
        return self._process == process_id() and get_ident() == self._thread

    async def wait_connected(self) -> None:
        """Wait until any of the given addresses is connected, and then fetch the ring.

        Raises `NodeUnavailable` if no node replies.
        """
        timeout_s = self.default_timeout.instead_of(math.inf)
        reasons = dict.fromkeys(self._given, no_answer_within(timeout_s))
        with trio.move_on_after(timeout_s):
            reasons = await self._open_links.wait_first(self._given)
        if reasons:
            raise self._why_no_node(reasons)
        await self._fetch_first_ring(self.monotonic())
        if self._router.has_down:
            self._stale.set()  # `_refresh` started to wait before a node was known to be down.

    async def _refresh(self) -> None:
        """Fetch the ring whenever it is stale, and periodically while a node is down."""
        while True:
            down_s = REFRESH_DOWN_S * self._router.refresh_factor
            with trio.move_on_after(down_s if self._router.has_down else math.inf):
                await self._stale.wait()
            self._stale = trio.Event()
            try:
                await self._fetch_ring()
            except DynamoError:
                self._stale.set()  # No node replied, so retry after the pause.
            await trio.sleep(REFRESH_S * self._router.refresh_factor)

    def _on_stale_ring(self) -> None:
        self._stale.set()

    async def _sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def _must_yield(self) -> bool:
        self._check_thread()
        return is_cancelled()

    async def _let_others_run(self) -> None:
        await trio.lowlevel.checkpoint()

    def shield(self) -> trio.CancelScope:
        """See `Requests.shield`."""
        return trio.CancelScope(shield=True)

    def wakeup(self) -> TrioWakeup:
        """See `Requests.wakeup`."""
        self._check_thread()
        return TrioWakeup()

    async def run_to_end(self, task: Task) -> None:
        """See `Requests.run_to_end`."""
        await run_to_end(task)

    async def in_parallel(self, task: Task, count: int) -> None:
        """See `Requests.in_parallel`."""
        self._check_thread()
        await in_parallel(task, count)

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """See `Requests.repeat`."""
        return repeat_in(self._nursery, step, delay_s)


def is_cancelled() -> bool:
    """Return whether the calling task's next checkpoint raises `trio.Cancelled`."""
    return trio.current_effective_deadline() == -math.inf


def repeat_in(nursery: trio.Nursery, step: Step, delay_s: float) -> Callable[[], None]:
    """Implement `Requests.repeat` with a task in ``nursery``."""
    scope = trio.CancelScope()

    async def run(next_s: float | None) -> None:
        with scope:
            while next_s is not None:
                await trio.sleep(next_s)
                next_s = await step()

    nursery.start_soon(run, delay_s)
    return scope.cancel
