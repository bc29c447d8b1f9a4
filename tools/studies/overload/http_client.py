"""Sends HTTP puts as a proxy does: over an idle connection, or otherwise over a new one."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import cycle, islice

from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, Overloaded
from dynamo_py.net.tcp.sockets import split_address
from studies.overload.kinds import KEYS, TIMEOUT_S, VALUE

BUCKET = "web"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class HttpPool:
    """A pool of connections without a limit, because a limit would close the loop."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._nodes = len(addresses)
        self._addresses = cycle(addresses)
        self._idle: list[Connection] = []

    async def put(self, number: int) -> None:
        """Write a key, without retries. Raises a `DynamoError` with the outcome of the write."""
        request = (
            f"PUT /buckets/{BUCKET}/keys/k{number % KEYS} HTTP/1.1\r\nHost: 127.0.0.1\r\n"
            f"Content-Type: text/plain\r\nContent-Length: {len(VALUE)}\r\n\r\n{VALUE}"
        )
        connection = None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                connection = await self._connection()
                head = await self._exchange(connection, request.encode())
        except (OSError, EOFError) as error:
            kind = DeadlineExceeded if isinstance(error, TimeoutError) else NodeUnavailable
            raise kind(repr(error), outcome="unknown" if connection else "not_applied") from error
        status = int(head.split()[1])
        assert status < 300 or status >= 500, head
        if b"x-dynamo-outcome: not_applied" in head:
            raise Overloaded(f"status {status}", outcome="not_applied")
        if status >= 500:
            raise NodeUnavailable(f"status {status}", outcome="unknown")

    async def _connection(self) -> Connection:
        while self._idle:
            reader, writer = self._idle.pop()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.close()
        # One more than all nodes, so that the next connection starts with another node.
        for address in list(islice(self._addresses, self._nodes + 1)):
            with suppress(ConnectionRefusedError):
                return await asyncio.open_connection(*split_address(address))
        raise ConnectionRefusedError

    async def _exchange(self, connection: Connection, request: bytes) -> bytes:
        """Return the head of the response in lower case, and keep the connection if possible."""
        reader, writer = connection
        with ExitStack() as closing:
            closing.callback(writer.close)
            writer.write(request)
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            if length := re.search(rb"content-length: (\d+)", head):
                await reader.readexactly(int(length[1]))
            if b"connection: close" not in head:
                closing.pop_all()
                self._idle.append(connection)
        return head
