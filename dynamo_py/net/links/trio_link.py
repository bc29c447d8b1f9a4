"""A link in trio: a `LinkCore` with one task that reads and another that writes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.link import SEND_CHUNK_BYTES, LinkCore, LinkOwner, out_of_memory
from dynamo_py.runtime.environment import Connection
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.unexpected_errors import refusal
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import Login

READ_BYTES = 256 * 1024
"""Maximum size of one read from a connection. It fits many puts of a few KB, or a few larger
puts."""


class Link(LinkCore):
    """A link that sends and receives in trio tasks. It stays open while `run` is running."""

    connection: Connection
    can_write_later = True

    def __init__(
        self,
        connection: Connection,
        incoming: Incoming,
        owner: LinkOwner,
        login: Login | None = None,
    ) -> None:
        """See `LinkCore`."""
        super().__init__(connection, incoming, owner)
        self.login = login
        """The authenticated user of this link, or None if the client did not log in."""
        self._scope = trio.CancelScope()
        self._wake = Signal()
        """Wakes `_write`."""

    async def run(self) -> None:
        """Send and receive until the link is lost or closed. Afterwards `lost` holds the reason."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write)
                    nursery.start_soon(self._read)
        finally:
            self.close(NodeUnavailable(f"the link to {self.connection.remote} was closed"))
            await self.connection.aclose()

    def has_ended(self) -> bool:
        """See `LinkCore.has_ended`."""
        return self.connection.has_ended()

    async def _read(self) -> None:
        """Pass received bytes to `receive` until the connection ends, and then close the link."""
        try:
            await self.connection.receive_each(self.receive, READ_BYTES)
        except DynamoError as error:
            self.close_after(error)
        except MemoryError as error:
            self.close(out_of_memory(self.connection.remote, error))
        except Exception as error:
            # This is a bug. `refusal` is the error that points the pending requests to the log.
            self.close(refusal())
            self._owner.on_unexpected(error)
        else:
            self.close(NodeUnavailable(f"{self.connection.remote} closed the connection"))

    async def _write(self) -> None:
        """Send the bytes that `_flush` left in the queue, waiting whenever the connection is
        full."""
        try:
            while True:
                await self._wake.wait()
                while data := self._take_outbound():
                    await self.connection.send_all(data)
                    self._outbound_bytes -= len(data)
                    # Let other tasks run between the chunks of a long queue.
                    if self._outbound_bytes > SEND_CHUNK_BYTES:
                        await trio.lowlevel.checkpoint()
                # The queue is empty, so `_flush` does the sending again from now on.
                self._is_scheduled = self.is_blocked = False
        except NodeUnavailable as error:
            self.close(error)
        except MemoryError as error:
            self.close(out_of_memory(self.connection.remote, error))

    def _end(self) -> None:
        self._scope.cancel()

    def _write_rest(self, *, is_about_to_wait: bool) -> None:
        if is_about_to_wait:
            # Waking a task directly, just before the event loop waits, would not interrupt the
            # wait.
            trio.lowlevel.current_trio_token().run_sync_soon(self._wake.set)
        else:
            self._wake.set()


Handle = Callable[[Link, Sequence[Frame]], None]
"""A handler for the requests that have arrived together on a link. See `LinkOwner.handle`."""
