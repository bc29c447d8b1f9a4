"""The interfaces between a client and its runtime, its links and its inline reader."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import TYPE_CHECKING, Protocol

from dynamo_py.client.routing.detours import OpenLinks
from dynamo_py.client.routing.many_gets import ManyGets
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.routing.requests import Asker, TaskRuntime, store_closed
from dynamo_py.errors import WrongState
from dynamo_py.net.links.link import OnNthReply, OnReply
from dynamo_py.net.links.on_demand import DemandLimits
from dynamo_py.wire.messages import Message

if TYPE_CHECKING:
    from dynamo_py.client.transport.session import ClientSession


class RequestPath(Asker, Protocol):
    """Answers a client's requests. An inline reader is one, and passes the rest to another."""

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""


class ClientRuntime(TaskRuntime, Protocol):
    """Provides links, and the means to wait. `dynamo_py.client.backends` has the three runtimes."""

    monotonic: Callable[[], float]
    uptime_s: Callable[[], float]
    wall_ms: Callable[[], int]
    stats: NodeStats
    has_event_loop: bool
    has_one_thread: bool

    @property
    def random(self) -> Random:
        """The random number generator of the calling process."""

    def attach(self, session: ClientSession) -> ClientLinks:
        """Return the links of the one session that this runtime serves."""

    def on_stale_ring(self) -> None:
        """Schedule a new fetch of the ring."""

    def detach(self, send: Callable[[OnReply], None]) -> None:
        """Call ``send`` for a request whose reply is ignored, without delaying the caller."""

    def may_use_links(self) -> bool:
        """Return whether the caller is in the process and the event loop that own the links."""

    def must_yield(self) -> bool:
        """Return whether the caller is cancelled. Raises if it is in the wrong loop or process."""

    async def sleep(self, seconds: float) -> None:
        """Let the event loop's other tasks run, for at least ``seconds``."""


class ClientLinks(OpenLinks, Protocol):
    """A client's connections to the nodes of a cluster. See `dynamo_py.net.links.links.Links`."""

    def request(
        self,
        address: str,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
        until_s: float = 0.0,
    ) -> None:
        """Send ``message``, and call ``on_reply`` exactly once with the reply or an error.

        If ``address`` is unreachable, ``on_reply`` is called with `NodeUnavailable`, possibly
        before this method returns.
        """
        ...

    def request_all(
        self,
        address: str,
        messages: Sequence[Message],
        *,
        wait_s: float,
        on_reply: OnNthReply,
        until_s: float = 0.0,
    ) -> None:
        """Send small requests together, and call ``on_reply`` exactly once for each of them."""
        ...

    def offer(self, message: Message, *, if_suspect: bool) -> bool:
        """Send a one-way ``message`` to any node that knows it, unless that would need a dial.

        Returns whether it was sent. A node that has been silent gets it only with ``if_suspect``.
        """
        ...

    def keep(
        self,
        addresses: Iterable[str],
        limits: DemandLimits | None = None,
        *,
        spare: Iterable[str] = (),
    ) -> None:
        """Close the links to all but the members' ``addresses`` and the ``spare`` addresses.

        With ``limits``, open links only on demand.
        """
        ...

    def is_new(self, address: str) -> bool:
        """Return whether the first attempt to connect to ``address`` is still in progress."""
        ...


class ClosedLinks:
    """Replaces the links of a closed client, and fails every request with an explanation."""

    def __init__(self, why: Callable[[], WrongState] = store_closed) -> None:
        """``why`` creates the error for each request."""
        self._why = why

    def request(
        self,
        address: str,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
        until_s: float = 0.0,
    ) -> None:
        """See `ClientLinks.request`."""
        on_reply(self._why())

    def request_all(
        self,
        address: str,
        messages: Sequence[Message],
        *,
        wait_s: float,
        on_reply: OnNthReply,
        until_s: float = 0.0,
    ) -> None:
        """See `ClientLinks.request_all`."""
        for index in range(len(messages)):
            on_reply(index, self._why())

    def offer(self, message: Message, *, if_suspect: bool) -> bool:
        """Return False."""
        return False

    def keep(
        self,
        addresses: Iterable[str],
        limits: DemandLimits | None = None,
        *,
        spare: Iterable[str] = (),
    ) -> None:
        """Do nothing."""

    def open(self, address: str) -> None:
        """Do nothing."""

    def is_connected(self, address: str) -> bool:
        """Return False."""
        return False

    def connected(self) -> list[str]:
        """Return no addresses."""
        return []

    def is_full(self) -> bool:
        """Return False."""
        return False

    def is_new(self, address: str) -> bool:
        """Return False, because a closed client never connects."""
        return False
