"""Sends and receives the handshake of a link. `dynamo_py.wire.handshake` checks its content.

The connecting side may send one frame of at most `HANDSHAKE_BYTES_MAX`, within `HANDSHAKE_S`.

`Handshake` implements the connecting side without I/O, for nodes and all clients. In trio,
`shake_hands` runs the connecting side, and `answer_handshake` runs the accepting side.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError, with_cause
from dynamo_py.net.links.transit_delay import TransitDelay, moment_ms
from dynamo_py.runtime.environment import Connection
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.foreign_protocols import ForeignProtocol
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    LARGE_FRAME_BYTES_MAX,
    REPLY,
    FrameDecoder,
    encode_frame,
)
from dynamo_py.wire.handshake import (
    HANDSHAKE_S,
    PEER,
    Caller,
    Identity,
    Login,
    accept_welcome,
    answer,
)
from dynamo_py.wire.levels import LEVEL_WITH_LARGE_FRAMES, common_level, decode_terms
from dynamo_py.wire.messages import Failure, Hello, Message, Welcome
from dynamo_py.wire.reasons.kinds import Cause

if TYPE_CHECKING:
    from dynamo_py.net.tls.core import TlsSession

LogIn = Callable[[Connection, Hello], Awaitable[Login | None]]
"""Authenticates a connection. Returns the user's login, or None for an anonymous connection."""


class Incoming(NamedTuple):
    """The result of a handshake: the state needed to decode later frames and measure their
    delay."""

    decoder: FrameDecoder
    transit_delay: TransitDelay
    level: int = 0
    """The highest protocol level that both sides support (see `dynamo_py.wire.levels`)."""
    node: bytes = b""
    """The id of the node that answered the handshake."""
    process: str = ""
    """An identifier that changes whenever the other side restarts, or empty if it sent none."""
    round_trip_s: float = 0.0
    """The time from this side's `Hello` to its reply."""
    may_send_large: bool = False
    """Whether the other side accepts frames of up to `LARGE_FRAME_BYTES_MAX` from this side."""


def _at_level(incoming: Incoming, level: int, *, is_node: bool, is_other_node: bool) -> Incoming:
    """Apply the common level. Only nodes may send large frames, because only they merge records."""
    has_large_frames = level >= LEVEL_WITH_LARGE_FRAMES
    if has_large_frames and is_other_node:
        incoming.decoder.frame_bytes_max = LARGE_FRAME_BYTES_MAX
    return incoming._replace(level=level, may_send_large=has_large_frames and is_node)


def hello_frame(hello: Hello, now_s: float) -> bytes:
    """Return the first frame that the connecting side sends, with ``now_s`` as its send time."""
    number, body = encode_body(hello)
    return encode_frame(number, body, sent_ms=moment_ms(now_s))


class Handshake:
    """The connecting side of a handshake, without I/O.

    Send the result of `first_bytes`. Then, until `is_over` is True, pass received bytes to
    `receive` and send the bytes that it returns. Finally, read the result from `incoming`.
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
        """Pass a ``session`` to use TLS over a connection that is not encrypted itself.

        ``expected_node`` is the id of the node that must answer, if it is known. ``on_welcome`` is
        called with the node's reply before the reply is checked, and may raise an error to reject
        it.
        """
        self._hello = hello
        self.remote = remote
        self._monotonic = monotonic
        self.session = session
        self._expected_node = expected_node
        self._on_welcome = on_welcome
        self._first = FirstMessage(remote, monotonic)
        self._is_encrypted = False
        self._hello_s = 0.0
        self._result: Incoming | DynamoError | None = None

    def first_bytes(self) -> bytes:
        """Return the bytes that start the handshake."""
        return self._hello_frame() if self.session is None else self._advance(self.session, b"")

    def receive(self, data: bytes) -> bytes:
        """Process received ``data`` (``b""`` at the end of the stream), and return bytes to
        send."""
        session = self.session
        try:
            # With TLS, its handshake comes first. The node's reply to the `Hello` follows,
            # encrypted.
            if session is not None and not self._is_encrypted:
                if not data:
                    raise session.closed_early()
                return self._advance(session, data)
            if session is not None and data:
                data = session.decrypt(data)
                if not data:
                    return b""  # The TLS record is still incomplete.
            if (found := self._first.feed(data)) is not None:
                self._result = self._accepted(*found)
        except DynamoError as error:
            # `incoming` raises it later, so that the caller has one place to handle errors.
            self._result = error
        return b""

    def lost(self, error: OSError) -> None:
        """Fail the handshake because the connection was lost or timed out, unless it is already
        over."""
        if self.is_over:
            return
        if isinstance(error, TimeoutError):
            self._result = no_handshake(self.remote)
        else:
            self._result = NodeUnavailable(f"the connection to {self.remote} was lost")

    @property
    def is_over(self) -> bool:
        """Whether the handshake has ended, successfully or not."""
        return self._result is not None

    @property
    def incoming(self) -> Incoming:
        """The result of the finished handshake.

        If the handshake failed, this raises `NodeUnavailable`, `ProtocolError`, `WrongState`, or
        the error with which the node rejected the connection.
        """
        assert self._result is not None
        if isinstance(self._result, DynamoError):
            raise self._result
        return self._result

    def _hello_frame(self) -> bytes:
        self._hello_s = self._monotonic()
        return hello_frame(self._hello, self._hello_s)

    def _advance(self, session: TlsSession, data: bytes) -> bytes:
        """Continue the TLS handshake, which precedes the `Hello`, and return the bytes to send."""
        try:
            self._is_encrypted = session.advance(data)
        except DynamoError as error:
            self._result = error
        answer = session.outgoing()  # After a failure, this holds the TLS alert.
        if self._is_encrypted:
            answer += b"".join(session.encrypted(self._hello_frame()))
        return answer

    def _accepted(self, incoming: Incoming, message: Message) -> Incoming:
        """Check the node's reply to the `Hello`, and return the result of the handshake."""
        if isinstance(message, Failure):
            raise to_error(message)
        if not isinstance(message, Welcome):
            kind = type(message).__name__
            raise ProtocolError(f"{self.remote} answered the handshake with a {kind}")
        self._on_welcome(message)
        accept_welcome(message, self._hello, expected_node=self._expected_node)
        # The node's parameters, such as its protocol level, travel in the field `challenge`.
        level, process = common_level(message.challenge), decode_terms(message.challenge).process
        took_s = self._monotonic() - self._hello_s
        incoming = _at_level(incoming, level, is_node=self._hello.role == PEER, is_other_node=True)
        return incoming._replace(node=message.node, process=process, round_trip_s=took_s)


async def shake_hands(connection: Connection, handshake: Handshake) -> Incoming:
    """Run the connecting side of a handshake. See `Handshake.incoming` for result and errors."""
    import trio  # Imported here, because the sync and asyncio clients do not load trio.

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
    is_removed: Callable[[bytes], bool],
    on_hello: Callable[[Hello], None],
    log_in: LogIn | None = None,
    arrived: bytes = b"",
) -> tuple[Caller, Incoming]:
    """Wait for a `Hello` and answer it. Return the caller's identity and the handshake's result.

    If the handshake is rejected, the error is sent to the other side and then raised. A side that
    speaks another protocol gets the rejection in that protocol. Raises `NodeUnavailable` if no
    `Hello` arrives.

    - ``is_removed`` returns whether a node id has been removed from the cluster.
    - ``on_hello`` is called with the `Hello` before the reply, and may raise an error to reject it.
    - ``log_in`` returns the connection's user, or raises an error to reject the user.
    - ``arrived`` holds any bytes that were already read from the connection.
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
        raise  # The connection is lost, or is to be closed without a reply.
    except DynamoError as error:
        refusal = error
    else:
        # Include a send time only if the other side sent one, because clients need not support it.
        sent_ms = moment_ms(monotonic()) if incoming.transit_delay.has_send_times else 0
        await _send(connection, welcome, flags=REPLY, sent_ms=sent_ms)
        # The caller's parameters, such as its protocol level, travel in the field `proof`.
        level, process = common_level(message.proof), decode_terms(message.proof).process
        incoming = _at_level(incoming, level, is_node=True, is_other_node=caller.role == PEER)
        return caller, incoming._replace(process=process)
    try:
        await connection.send_all(encoded_refusal(refusal))
        raise refusal
    finally:
        # The error's traceback leads to this frame. That cycle would keep the credential in memory.
        del refusal


def encoded_refusal(refusal: DynamoError) -> bytes:
    """Return the reply that rejects a handshake, encoded in the other side's protocol."""
    if isinstance(refusal, ForeignProtocol):
        return refusal.answer
    number, body = encode_body(to_message(refusal))
    return encode_frame(number, body, flags=REPLY)


class FirstMessage:
    """Decodes the first message on a connection, which must be a single frame."""

    def __init__(self, remote: str, monotonic: Callable[[], float]) -> None:
        self._remote = remote
        self._monotonic = monotonic
        self._decoder = FrameDecoder(frame_bytes_max=HANDSHAKE_BYTES_MAX)

    def feed(self, data: bytes) -> tuple[Incoming, Message] | None:
        """Add received ``data``, and return the message once it is complete, or None until then.

        Pass ``b""`` at the end of the stream. Raises `NodeUnavailable` or `ProtocolError`.
        """
        if not data:
            raise NodeUnavailable(f"{self._remote} closed the connection")
        frames = self._decoder.feed(data)
        if not frames:
            return None
        if len(frames) > 1 or self._decoder.pending_bytes:
            raise ProtocolError(f"{self._remote} sent more before its handshake was answered")
        # The small limit applies only to the handshake. The link keeps using this decoder.
        self._decoder.frame_bytes_max = FRAME_BYTES_MAX
        (frame,) = frames
        transit_delay = TransitDelay()
        if frame.sent_ms:
            # The first measurement sets the baseline for the delays of all later frames.
            transit_delay.delay_ms(frame.sent_ms, self._monotonic())
        return Incoming(self._decoder, transit_delay), decode_body(frame.number, frame.body)


def no_handshake(remote: str) -> NodeUnavailable:
    """Return the error for a remote side that did not complete the handshake in time."""
    text = f"{remote} did not finish the handshake: it may still be starting, or hang; see its log"
    return with_cause(NodeUnavailable(text), Cause.NO_REPLY)


async def _first_message(
    connection: Connection, monotonic: Callable[[], float], arrived: bytes = b""
) -> tuple[Incoming, Message]:
    """Read the first message of a connection, starting with the bytes that have ``arrived``."""
    import trio  # Imported here, because the sync and asyncio clients do not load trio.

    first = FirstMessage(connection.remote, monotonic)
    with trio.move_on_after(HANDSHAKE_S):
        while True:
            found = first.feed(arrived or await connection.receive_some(HANDSHAKE_BYTES_MAX))
            if found is not None:
                return found
            # These bytes have been fed, so all further bytes come from the connection.
            arrived = b""
    raise no_handshake(connection.remote)


async def _send(connection: Connection, message: Message, *, flags: int, sent_ms: int = 0) -> None:
    number, body = encode_body(message)
    await connection.send_all(encode_frame(number, body, flags=flags, sent_ms=sent_ms))
