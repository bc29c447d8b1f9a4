"""Clients that flood nodes with gets or puts, in a closed loop or at a fixed rate.

The clients have no tasks of their own. Instead, the nodes' event loop calls `Flood.step` in each
iteration (see `studies.overload`), so that the clients' CPU time can be separated from the nodes'.
"""

from __future__ import annotations

import math
import os
import selectors
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from dyn_cli.framework.failures import Failed
from dynamo_py.net.links.handshake import FirstMessage, hello_frame
from dynamo_py.net.links.transit_delay import moment_ms
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import Frame, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import hello_from_client
from dynamo_py.wire.messages import NUMBERS, Failure, Message

CONNECTIONS = 32
IN_FLIGHT = 16
"""Number of requests in flight per connection if no rate is given."""
WAIT_S = 1.0
"""The clients' timeout for each request."""
KEYS = 10_000
VALUE = bytes(100)
READ_BYTES = 256 * 1024
ANSWERS = (NUMBERS[Fetched], NUMBERS[Stored])


def request_of(workload: str, flood: bytes, number: int) -> Message:
    """Return a get for one of `KEYS` keys, or a put for a new key.

    ``flood`` is the unique ID of the `Flood` that sends the request.

    Keys are routing keys: the bucket "flood", a NUL byte and the key. `Quorum()` selects the
    default quorums, and ``ring=0`` says that the client has not used the ring to choose a node.
    """
    if workload == "get":
        return Get(b"flood\0%d" % (number % KEYS), Quorum(), ring=0)
    write_id = flood + number.to_bytes(8, "big")
    return Put(
        b"flood\0%b" % write_id.hex().encode(),
        VALUE,
        context=b"",
        write_id=write_id,
        attempt=0,
        quorum=Quorum(),
        ring=0,
    )


class _Connection:
    """A non-blocking connection to a node. Creating it blocks until the handshake is complete."""

    def __init__(self, address: str, now_s: Callable[[], float]) -> None:
        self.socket = socket.create_connection(split_address(address))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # None accepts a cluster of any name.
        self.socket.sendall(hello_frame(hello_from_client(None, "flood"), now_s()))
        first = FirstMessage(address, now_s)
        answer = None
        while answer is None:
            answer = first.feed(self.socket.recv(READ_BYTES))
        received, message = answer
        if isinstance(message, Failure):
            raise Failed(message.message)
        self._decoder: FrameDecoder = received.decoder
        self.socket.setblocking(False)
        self.unsent = bytearray()

    def send(self) -> None:
        """Send as much as the socket accepts. The rest stays queued, as in a real client."""
        if self.unsent:
            with suppress(BlockingIOError):
                del self.unsent[: self.socket.send(self.unsent)]

    def receive(self) -> list[Frame]:
        """Return the responses that have arrived."""
        if data := self.socket.recv(READ_BYTES):
            return self._decoder.feed(data)
        raise Failed("the node has closed a connection")


class Flood:
    """Sends requests over several connections.

    With a ``rate``, requests are sent at that rate regardless of the responses. Otherwise, each
    response triggers the next request.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        workload: str,
        now_s: Callable[[], float],
        rate: float | None = None,
    ) -> None:
        """Open the connections, spread evenly over the nodes.

        Call this in a thread, because it blocks until the nodes have answered the handshakes.
        """
        self._connections = [
            _Connection(addresses[number % len(addresses)], now_s) for number in range(CONNECTIONS)
        ]
        self._workload = workload
        self._id = os.urandom(8)
        self._rate = rate
        self._selector = selectors.DefaultSelector()
        for connection in self._connections:
            self._selector.register(connection.socket, selectors.EVENT_READ, connection)
        self._started_s: list[float] = [0.0]  # Indexed by request ID, which starts at 1.
        self._first_s = now_s()
        self.counts_from_s = math.inf
        """Responses are only counted from this time on."""
        self.in_time = self.late = self.refused = 0
        """Counts of responses within the timeout, responses after the timeout, and errors."""

    def step(self, now_s: float) -> None:
        """Send the requests that are due, and process the responses that have arrived."""
        # ``due`` is the total number of requests that should have been sent by now. Without a rate,
        # it covers only the first requests, and each response below triggers another.
        due = CONNECTIONS * IN_FLIGHT
        if self._rate is not None:
            due = int((now_s - self._first_s) * self._rate)
        for number in range(len(self._started_s) - 1, due):
            self._queue(self._connections[number % CONNECTIONS], now_s)
        # Poll without waiting. ``key.data`` is the `_Connection` that has responses to read.
        for key, _ in self._selector.select(0):
            for frame in key.data.receive():
                if now_s >= self.counts_from_s:
                    self._count(frame, now_s)
                if self._rate is None:
                    self._queue(key.data, now_s)
        for connection in self._connections:
            connection.send()

    def close(self) -> None:
        """Close all connections."""
        self._selector.close()
        for connection in self._connections:
            connection.socket.close()

    def _queue(self, connection: _Connection, now_s: float) -> None:
        request_id = len(self._started_s)
        self._started_s.append(now_s)
        number, body = encode_body(request_of(self._workload, self._id, request_id))
        wait_ms, sent_ms = int(WAIT_S * 1000), moment_ms(now_s)
        connection.unsent += encode_frame(
            number, body, request_id=request_id, wait_ms=wait_ms, sent_ms=sent_ms
        )

    def _count(self, frame: Frame, now_s: float) -> None:
        """Count a response as refused, in time or late. `ANSWERS` are the successful kinds."""
        if frame.number not in ANSWERS:
            # One error frame may answer several requests.
            self.refused += 1 + len(frame.other_ids)
        elif now_s - self._started_s[frame.request_id] <= WAIT_S:
            self.in_time += 1
        else:
            self.late += 1
