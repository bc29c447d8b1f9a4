"""Lets TLS handshakes wait for their turn, for clients that do not retry a refused handshake.

The newest handshake goes first. A burst takes equally long in any order. But if the overload lasts,
the oldest clients are about to give up, and a health probe must not wait behind them.

A waiting handshake has no state in OpenSSL yet, and the port's limit on connections bounds their
number. Its task keeps reading from the connection, so a client that has left costs no handshake.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NoReturn

import trio

from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Connection

WAIT_S_MAX = 60.0
"""Maximum wait for a turn. Proxies commonly give up after this time."""
HELLO_BYTES_MAX = 32 * 1024
"""Maximum number of bytes that a waiting client may send. Browsers send about 2 KiB."""
PAUSE_S = 0.5
PAUSES_MAX = 4
"""Maximum number of pauses of a handshake whose host has just failed too many other handshakes.
Behind a load balancer, these failures may come from other clients."""


class WaitingRoom:
    """Lets one new handshake of a port at a time take its first step."""

    def __init__(self, delay_s: Callable[[], float]) -> None:
        """``delay_s`` returns the time that the next turn must leave to the node's other ports."""
        self._delay_s = delay_s
        self._current: trio.CancelScope | None = None
        self._waiting: dict[trio.CancelScope, None] = {}
        """The waiting handshakes, oldest first. Cancelling a scope gives it the turn."""

    async def admit(
        self, connection: Connection, first: bytes, step: Callable[[bytes], Awaitable[bool]]
    ) -> bool:
        """Wait for a turn, and then call ``step`` with ``first`` and any bytes that have followed.

        If ``step`` raises `HandshakeRefused`, pause and try again. Raises `HandshakeRefused` if the
        client leaves, or if one of this module's limits is reached.
        """
        hello = bytearray(first)
        with trio.move_on_after(WAIT_S_MAX):
            for pauses in range(PAUSES_MAX + 1):
                await _watch_for(PAUSE_S if pauses else 0, connection, hello)
                turn = trio.CancelScope()
                try:
                    await self._enter(turn, connection, hello)
                    with suppress(HandshakeRefused):
                        return await step(bytes(hello))
                finally:
                    self._leave(turn)
        raise HandshakeRefused("this TLS handshake has waited too long for its turn")

    async def _enter(
        self, turn: trio.CancelScope, connection: Connection, hello: bytearray
    ) -> None:
        if self._current is None:
            self._current = turn
        else:
            self._waiting[turn] = None
            with turn:
                await _watch(connection, hello)
        await _watch_for(self._delay_s(), connection, hello)

    def _leave(self, turn: trio.CancelScope) -> None:
        if turn is not self._current:
            del self._waiting[turn]
        elif self._waiting:
            self._current, _ = self._waiting.popitem()
            self._current.cancel()
        else:
            self._current = None


async def _watch_for(seconds: float, connection: Connection, hello: bytearray) -> None:
    if seconds:
        with trio.move_on_after(seconds):
            await _watch(connection, hello)


async def _watch(connection: Connection, hello: bytearray) -> NoReturn:
    """Append the client's bytes to ``hello`` until cancelled. Raises `HandshakeRefused`."""
    with suppress(NodeUnavailable):
        while len(hello) <= HELLO_BYTES_MAX:
            more = await connection.receive_some(HELLO_BYTES_MAX)
            if not more:
                break
            hello += more
    raise HandshakeRefused("the client has left, or sent too much, before its TLS handshake began")
