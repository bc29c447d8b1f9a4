"""The handshake over a connection: `dynamo_py.wire.handshake` decides, this reads and waits.

The connecting side may send one frame of at most `HANDSHAKE_BYTES_MAX`, within `HANDSHAKE_S`.

`Handshake` is that side without I/O, for all who connect. `shake_hands` and `answer_handshake` are
both sides in trio.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError
from dynamo_py.net.links.transit_delay import TransitDelay, moment_ms
from dynamo_py.runtime.environment import Connection
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.foreign_protocols import ForeignProtocol
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    REPLY,
    FrameDecoder,
    encode_frame,
)
from dynamo_py.wire.handshake import HANDSHAKE_S, Caller, Identity, Login, accept_welcome, answer
from dynamo_py.wire.levels import common_level
from dynamo_py.wire.messages import Failure, Hello, Message, Welcome

if TYPE_CHECKING:
    from dynamo_py.net.tls.core import TlsSession

LogIn = Callable[[Connection, Hello], Awaitable[Login | None]]
"""Finds whose connection it is; None for nobody in particular."""


class Incoming(NamedTuple):
    """How the other side's further frames are decoded and their delay measured."""

    decoder: FrameDecoder
    transit_delay: TransitDelay
    level: int = 0
    """The highest level that both sides know (`dynamo_py.wire.levels`)."""
    node: bytes = b""
    """The id of the node that has answered the handshake."""


def hello_frame(hello: Hello, now_s: float) -> bytes:
    """The bytes with which the connecting side begins, sent at ``now_s``."""
    number, body = encode_body(hello)
    return encode_frame(number, body, sent_ms=moment_ms(now_s))


class Handshake:
    """The connecting side's handshake, without I/O.

    Send what `first_bytes` returns. Then give `receive` what arrives, and send what it returns,
    until `is_over`. `incoming` says how to go on.
    """

    def __init__(
        self,
        hello: Hello,
        *,
        remote: str,
        monotonic: Callable[[], float],
        session: TlsSession | None = None,
        expected_node: bytes | None = None,
        on_welcome: Callable[[Welcome], None],
    ) -> None:
        """``session`` is for TLS, where the connection has none below.

        ``expected_node`` is the id of the node that is to answer, if it is known. ``on_welcome`` is
        called with the answer before that is checked, and may raise the reason to refuse it.
        """
        self._hello = hello
        self.remote = remote
        self._monotonic = monotonic
        self.session = session
        self._expected_node = expected_node
        self._on_welcome = on_welcome
        self._first = FirstMessage(remote, monotonic)
        self._is_encrypted = False
        self._result: Incoming | DynamoError | None = None

    def first_bytes(self) -> bytes:
        """What to send first."""
        return self._hello_frame() if self.session is None else self._advance(self.session, b"")

    def receive(self, data: bytes) -> bytes:
        """Go on after ``data`` has arrived, ``b""`` at the end; returns what to send."""
        session = self.session
        try:
            if session is not None and not self._is_encrypted:
                if not data:
                    raise session.closed_early()
                return self._advance(session, data)
            if session is not None and data and not (data := session.decrypt(data)):
                return b""  # No whole record yet.
            if (found := self._first.feed(data)) is not None:
                self._result = self._accepted(*found)
        except DynamoError as error:
            self._result = error
        return b""

    def lost(self, error: OSError) -> None:
        """The connection has ended, or nothing has arrived in time; no matter if it is over."""
        if isinstance(error, TimeoutError):
            self._result = self._result or no_handshake(self.remote)
        self._result = self._result or NodeUnavailable(f"the connection to {self.remote} was lost")

    @property
    def is_over(self) -> bool:
        """Whether it has succeeded or failed."""
        return self._result is not None

    @property
    def incoming(self) -> Incoming:
        """How to go on once it is over; raises the `DynamoError` that it has failed with.

        That is `NodeUnavailable`, `ProtocolError`, `WrongState`, or what the node refused with.
        """
        assert self._result is not None
        if isinstance(self._result, DynamoError):
            raise self._result
        return self._result

    def _hello_frame(self) -> bytes:
        return hello_frame(self._hello, self._monotonic())

    def _advance(self, session: TlsSession, data: bytes) -> bytes:
        """Go on with the handshake of TLS, which comes first."""
        try:
            self._is_encrypted = session.advance(data)
        except DynamoError as error:
            self._result = error
        answer = session.outgoing()  # Also why it has failed.
        if self._is_encrypted:
            answer += b"".join(session.encrypted(self._hello_frame()))
        return answer

    def _accepted(self, incoming: Incoming, message: Message) -> Incoming:
        """Judge the node's answer to the `Hello`."""
        if isinstance(message, Failure):
            raise to_error(message)
        if not isinstance(message, Welcome):
            kind = type(message).__name__
            raise ProtocolError(f"{self.remote} answered the handshake with a {kind}")
        self._on_welcome(message)
        accept_welcome(message, self._hello, expected_node=self._expected_node)
        return incoming._replace(level=common_level(message.challenge), node=message.node)


async def shake_hands(connection: Connection, handshake: Handshake) -> Incoming:
    """Do the handshake of the connecting side; returns and raises as `Handshake.incoming`."""
    import trio  # Here, since the clients for threads and for asyncio go without it.

    await connection.send_all(handshake.first_bytes())
    with trio.move_on_after(HANDSHAKE_S):
        while not handshake.is_over:
            if more := handshake.receive(await connection.receive_some(HANDSHAKE_BYTES_MAX)):
                await connection.send_all(more)
        return handshake.incoming
    raise no_handshake(connection.remote)


async def answer_handshake(
    connection: Connection,
    identity: Identity,
    *,
    expected_role: str,
    monotonic: Callable[[], float],
    is_removed: Callable[[bytes], bool] = lambda node: False,
    on_hello: Callable[[Hello], None] = lambda hello: None,
    log_in: LogIn | None = None,
    arrived: bytes = b"",
) -> tuple[Caller, Incoming]:
    """Wait for a `Hello` and answer it; returns who has connected.

    Raises the error that the other side was refused with, once that was sent to it, and
    `NodeUnavailable` if it sent no `Hello`. A side that speaks another protocol gets the refusal
    in that protocol. ``is_removed`` says of a node's id whether that node was removed from the
    cluster. ``on_hello`` is called with the `Hello` before it is answered, and may raise the
    reason to refuse it. ``log_in`` returns whose connection it is, or raises the reason to refuse
    that. ``arrived`` was received before.
    """
    refusal: DynamoError
    try:
        incoming, message = await _first_message(connection, monotonic, arrived)
        if not isinstance(message, Hello):
            raise ProtocolError(
                f"{connection.remote} began the handshake with a {type(message).__name__}"
            )
        on_hello(message)
        caller, welcome = answer(
            message,
            identity,
            expected_role=expected_role,
            remote=connection.remote,
            is_removed=is_removed,
        )
        if log_in is not None:
            caller = replace(caller, login=await log_in(connection, message))
    except NodeUnavailable:
        raise
    except DynamoError as error:
        refusal = error
    else:
        # Only to a side that sends moments of sending itself: a client need not know them.
        sent_ms = moment_ms(monotonic()) if incoming.transit_delay.has_begun else 0
        await _send(connection, welcome, flags=REPLY, sent_ms=sent_ms)
        return caller, incoming._replace(level=common_level(message.proof))
    await connection.send_all(encoded_refusal(refusal))
    raise refusal


def encoded_refusal(refusal: DynamoError) -> bytes:
    """What to answer to a handshake that is refused, in the protocol of the other side."""
    if isinstance(refusal, ForeignProtocol):
        return refusal.answer
    number, body = encode_body(to_message(refusal))
    return encode_frame(number, body, flags=REPLY)


class FirstMessage:
    """Cuts the other side's first message, one frame, out of what arrives."""

    def __init__(self, remote: str, monotonic: Callable[[], float]) -> None:
        self._remote = remote
        self._monotonic = monotonic
        self._decoder = FrameDecoder(frame_bytes_max=HANDSHAKE_BYTES_MAX)

    def feed(self, data: bytes) -> tuple[Incoming, Message] | None:
        """The message, or None while it is not whole; ``b""`` stands for the end of the stream.

        Raises `NodeUnavailable` or `ProtocolError`.
        """
        if not data:
            raise NodeUnavailable(f"{self._remote} closed the connection")
        frames = self._decoder.feed(data)
        if not frames:
            return None
        if len(frames) > 1 or self._decoder.pending_bytes:
            raise ProtocolError(f"{self._remote} sent more before its handshake was answered")
        self._decoder.frame_bytes_max = FRAME_BYTES_MAX
        (frame,) = frames
        transit_delay = TransitDelay()
        if frame.sent_ms:
            transit_delay.delay_ms(frame.sent_ms, self._monotonic())
        return Incoming(self._decoder, transit_delay), decode_body(frame.number, frame.body)


def no_handshake(remote: str) -> NodeUnavailable:
    """The error for a side that did not do its part in time."""
    return NodeUnavailable(
        f"{remote} did not finish the handshake: it may still be starting, see its log"
    )


async def _first_message(
    connection: Connection, monotonic: Callable[[], float], arrived: bytes = b""
) -> tuple[Incoming, Message]:
    import trio  # Here, since the clients for threads and for asyncio go without it.

    first = FirstMessage(connection.remote, monotonic)
    with trio.move_on_after(HANDSHAKE_S):
        while True:
            found = first.feed(arrived or await connection.receive_some(HANDSHAKE_BYTES_MAX))
            if found is not None:
                return found
            arrived = b""
    raise no_handshake(connection.remote)


async def _send(connection: Connection, message: Message, *, flags: int, sent_ms: int = 0) -> None:
    number, body = encode_body(message)
    await connection.send_all(encode_frame(number, body, flags=flags, sent_ms=sent_ms))
