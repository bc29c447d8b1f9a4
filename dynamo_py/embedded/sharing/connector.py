"""The connector of the sync, asyncio and trio clients of a shared directory."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable

from dynamo_py.client.routing.requests import Task
from dynamo_py.client.transport.retries import PAUSE_S
from dynamo_py.client.transport.session import RING_S, ClientSession
from dynamo_py.embedded.connectors import OwnNodeConnector
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.sharing.owner import POLL_S
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.tcp.sockets import CONNECT_S
from dynamo_py.runtime.loop.real_clock import RealClock


class DirectoryConnector(OwnNodeConnector):
    """Leads to the node of whichever process owns the directory."""

    why_not_after_fork = ""
    inherited_ring_s = RING_S  # The fork itself may have caused a takeover.

    def __init__(self, directory: SharedDirectory) -> None:
        super().__init__(str(directory.path), directory.address)
        self._directory = directory

    def location(self, cluster: str) -> str:
        return f"{super().location(cluster)}, shared"

    def pause_s(self, last: DynamoError, backoff_s: float) -> float:
        # A growing backoff protects struggling nodes. During a takeover it would only add delay.
        return PAUSE_S if isinstance(last, NodeUnavailable) else backoff_s

    def on_failure(self, error: DynamoError) -> None:
        # A traceback forms a cycle with the caller's frames. After a takeover, a dropped store
        # would therefore stay open until the next full garbage collection.
        cause: BaseException | None = error
        while cause is not None and cause.__traceback__ is not None:
            cause = cause.with_traceback(None).__cause__

    def why_no_answer(self, *, is_single_node: bool) -> str:
        return self._directory.owner_state()

    async def dial(self, sleep: Callable[[float], Awaitable[None]]) -> socket.socket:
        """Wait in an event loop for a connection to the node, and return it."""
        until_s = RealClock.monotonic() + CONNECT_S
        while True:
            if (connected := self._directory.try_connect(until_s)) is not None:
                return connected
            await sleep(POLL_S)

    async def open(self, session: ClientSession, connect: Task) -> None:
        """Call ``connect`` until the node answers. Raises an error once a retry cannot help."""
        while True:
            try:
                await connect()
                break
            except DynamoError as error:
                self._directory.check_opening(error)
            await session.runtime.sleep(PAUSE_S)
        self._directory.check_opened(session.cluster)
