"""A minimal HTTP client for any `Transport`, because HTTP libraries need real sockets."""

from __future__ import annotations

import re
from collections.abc import Sequence
from http import HTTPStatus
from itertools import cycle

import trio

from dynamo_py.errors import DeadlineExceeded, NodeUnavailable
from dynamo_py.runtime.environment import Connection, Transport

TIMEOUT_S = 5.0
CONNECTIONS_MAX = 256
"""Maximum number of requests in flight to each node. Further requests fail unsent."""
_READ_BYTES = 65_536


class HttpClient:
    """Sends requests to the nodes in turn, over persistent connections, and never retries one."""

    def __init__(self, transport: Transport, addresses: Sequence[str]) -> None:
        self._transport = transport
        self._addresses = cycle(addresses)
        self._idle: dict[str, list[Connection]] = {address: [] for address in addresses}
        self._slots = {address: trio.Semaphore(CONNECTIONS_MAX) for address in addresses}

    async def put(self, path: str, body: bytes) -> None:
        """Store ``body``. Raise a `DynamoError` with the write's outcome unless that succeeds."""
        address = next(self._addresses)
        head = f"PUT {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
        request = f"{head}Content-Type: text/plain\r\n\r\n".encode() + body
        if not self._slots[address].value:
            raise NodeUnavailable("all connections are busy", outcome="not_applied")
        connection = None
        with trio.move_on_after(TIMEOUT_S):
            async with self._slots[address]:
                connection = await self._connection(address)
                response = await self._exchange(connection, self._idle[address], request)
            status = int(response.split(maxsplit=2)[1])
            if status >= HTTPStatus.MULTIPLE_CHOICES:
                is_rejected = b"not_applied" in response
                text = f"HTTP status {status}"
                raise NodeUnavailable(text, outcome="not_applied" if is_rejected else "unknown")
            return
        text = f"{address} did not answer in time"
        raise DeadlineExceeded(text, outcome="unknown" if connection else "not_applied")

    async def _connection(self, address: str) -> Connection:
        idle = self._idle[address]
        try:
            return idle.pop() if idle else await self._transport.connect(address)
        except NodeUnavailable as error:
            raise NodeUnavailable(error.message, outcome="not_applied") from None

    async def _exchange(
        self, connection: Connection, idle: list[Connection], request: bytes
    ) -> bytes:
        try:
            await connection.send_all(request)
            response = await _read_response(connection)
        except NodeUnavailable:
            # The node has probably restarted, which a real pool notices on idle connections too.
            await connection.aclose()
            while idle:
                await idle.pop().aclose()
            raise
        except trio.Cancelled:
            with trio.CancelScope(shield=True):
                await connection.aclose()
            raise
        if b"connection: close" in response:
            await connection.aclose()
        else:
            idle.append(connection)
        return response


async def _read_response(connection: Connection) -> bytes:
    """Return the head and the body of one response, in lower case."""
    response = b""
    while data := await connection.receive_some(_READ_BYTES):
        response += data.lower()
        head, is_complete, body = response.partition(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", head)
        if is_complete and len(body) >= (int(length[1]) if length else 0):
            return response
    raise NodeUnavailable(f"{connection.remote} has closed the connection")
