"""Tells clients that this node is waiting for its region.

A starting node normally leaves new connections in the port's backlog, and serves them a moment
later. A node whose region does not exist waits for an operator instead, so its clients would only
time out. It rejects them with `NodeUnavailable`, which makes them try their other nodes.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import encoded_refusal
from dynamo_py.runtime.environment import Connection, Listening
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX
from dynamo_py.wire.handshake import HANDSHAKE_S

REJECTIONS_MAX = 64
"""Maximum number of clients that are being rejected concurrently. Others stay in the backlog."""


class RegionWait:
    """Rejects clients once a seed has told this node to wait for its region."""

    def __init__(self, region: str, listening: Listening | None, nursery: trio.Nursery) -> None:
        """``listening`` is the client port, if the node has one."""
        self._region = region
        self._listening = listening
        self._nursery = nursery
        self._has_started = False
        self._accepting = trio.CancelScope()
        self._slots = trio.Semaphore(REJECTIONS_MAX)

    def start(self) -> None:
        """Start to reject clients. Safe to call more than once."""
        if self._listening is not None and not self._has_started:
            self._has_started = True
            self._nursery.start_soon(self._accept, self._listening)

    def end(self) -> None:
        """Leave all further connections to the regular listener, because this node has joined."""
        self._accepting.cancel()

    async def _accept(self, listening: Listening) -> None:
        with self._accepting:
            while True:
                await self._slots.acquire()
                self._nursery.start_soon(self._reject, await listening.accept())

    async def _reject(self, connection: Connection) -> None:
        try:
            with trio.move_on_after(HANDSHAKE_S), suppress(DynamoError):
                # Read first: that completes a TLS handshake, and closing a connection with unread
                # data would reset it.
                if await connection.receive_some(HANDSHAKE_BYTES_MAX):
                    await connection.send_all(encoded_refusal(self._error()))
        finally:
            self._slots.release()
            with trio.CancelScope(shield=True):
                await connection.aclose()

    def _error(self) -> NodeUnavailable:
        # The client is not authenticated, so the error does not list the cluster's regions.
        advice = (
            f"region {self._region!r} does not exist yet: run"
            f" {command('region add', self._region)} through a node of an existing region, or"
            " correct this node's --region"
            if self._region
            else "the cluster has several regions: restart this node with --region"
        )
        return NodeUnavailable(f"this node cannot join, because {advice}", outcome="not_applied")
