"""TLS on top of a `Connection`, for nodes, the trio client and the simulator.

On the connecting side, the TLS handshake is complete when `connect_tls` returns. On the accepting
side, it runs within the first call of `receive_some`. So the timeout for the store's own handshake,
or for reading HTTP headers, also covers the TLS handshake, except for its time in a `WaitingRoom`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import outcome
import trio

from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError, stated_cause, with_cause
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls.core import HANDSHAKE, REFUSAL, TlsSession
from dynamo_py.net.tls.waiting_room import WaitingRoom
from dynamo_py.runtime.environment import Certificate, Connection, Offload, PathStats, Transport
from dynamo_py.runtime.loop.event_loop import event_loop
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.reasons.kinds import Cause

log = get_logger("dynamo_py.net.tls.connection")

HANDSHAKE_BYTES = 16 * 1024
"""Maximum size of one read during a TLS handshake."""


LONG_STEP_S = 0.002
"""Handshake steps that take this long are moved to a thread, because they would delay requests."""

QUEUE_S = 0.3
"""New handshakes are rejected if the queued handshakes would take longer than this to process."""
PEER_QUEUE_S = 3.0
"""Replaces `QUEUE_S` on the port for other nodes. They cannot use a different node instead, so a
rejection only makes them compute another handshake."""
YIELDED_TURNS = 8
"""Number of turns that a port with a waiting room leaves to a busy port before each of its own."""
DIAL_ITERATIONS = 8
"""Approximate number of iterations of the event loop in which a port answers one handshake."""
SMOOTHING = 8
"""Approximate number of handshakes in the moving average of the time that each one takes."""
FAILED_S = 0.1
"""Each host may fail one handshake per interval of this length, on average. The limit exists
because replaying a recorded handshake costs the sender nothing, but costs the node as much as a
real one."""
FAILED_MAX = 5
"""Maximum burst of failed handshakes from one host, before its further handshakes are rejected."""
_RANDOM = slice(11, 43)
"""The position of the 32 random bytes in the first record of a handshake (RFC 8446, 4.1.2)."""
SEEN_MAX = 4096
"""The number of recent handshakes whose random bytes are remembered, in order to detect replays."""

Advance = Callable[[TlsSession, bytes], Awaitable[bool]]
"""A function that performs one step of a handshake by calling `TlsSession.advance`."""


async def _advance(session: TlsSession, data: bytes) -> bool:
    return session.advance(data)


class HandshakeTurns:
    """Schedules the incoming TLS handshakes of one port, one step per iteration of the event loop.

    A step usually takes at most a millisecond, so even a thousand concurrent handshakes hardly
    delay requests. With 4,096-bit RSA keys, or on a system that prefers unusual curves, a step
    takes several milliseconds, and steps then run in a thread. Short steps stay in the event loop,
    because in a thread they would wait for the interpreter lock and cost 50 % more CPU time.

    A new handshake is rejected in three cases:

    - The queued handshakes would take longer than `QUEUE_S`. The client can try another node in the
      meantime, and retry later. The port for other nodes uses `PEER_QUEUE_S` instead.
    - Several handshakes from the same host have just failed.
    - It has the same random bytes as an earlier handshake, which means that it is a replay.

    On the HTTP port, a handshake waits in the first two cases (see `open_waiting_room`).
    """

    def __init__(self, monotonic: Callable[[], float], offload: Offload) -> None:
        """``offload`` runs a step in a thread."""
        self.monotonic = monotonic
        self._offload = offload
        self.queue_s = QUEUE_S
        self.waiting_room: WaitingRoom | None = None
        self.on_rejected: Subscribers[[str, DynamoError]] = Subscribers()
        """Gets the other side's address and the error, if either side rejects a handshake."""
        self._steps = trio.Lock()
        self._first_steps = trio.Lock()
        """Lets only one new handshake at a time compete with the handshakes in progress."""
        self._new = 0
        """The number of handshakes that are waiting for their first step, or running it."""
        self._turn_start_s = 0.0
        """The time at which the most recent new handshake got its turn."""
        self._step_s = 0.0
        """The duration of the most recent first step. The first step is a handshake's slowest."""
        self._turn_s = 0.0
        """The average time for which one new handshake keeps the next one waiting."""
        self._failures_expire_s: dict[str, float] = {}
        """For each host, the time at which its failures expire. Each failure adds `FAILED_S`."""
        self._seen: dict[bytes, None] = {}
        """The random bytes of recent handshakes, oldest first."""

    def open_waiting_room(self, ports: Sequence[HandshakeTurns]) -> None:
        """Let new handshakes wait. They yield to ``ports``, whose handshakes would be rejected."""

        def delay_s() -> float:
            is_contended = any(port._new for port in ports)
            return min(YIELDED_TURNS * self._turn_s, QUEUE_S) if is_contended else 0.0

        self.waiting_room = WaitingRoom(delay_s)

    def refuse_repeated(self, hello: bytes) -> None:
        """Raise `HandshakeRefused` if ``hello`` has the same random bytes as a recent handshake."""
        # A client draws these bytes anew for each handshake, so they repeat only in a replay.
        random = hello[_RANDOM]
        if len(random) < _RANDOM.stop - _RANDOM.start:
            return  # Only a part of the record has arrived, as can happen with a slow client.
        if random in self._seen:
            raise HandshakeRefused("this TLS handshake was recorded, and is repeated")
        self._seen[random] = None
        # Forget the oldest entry, which is the first in the dict.
        if len(self._seen) > SEEN_MAX:
            del self._seen[next(iter(self._seen))]

    def refuse_if_many(self, host: str = "") -> None:
        """Raise `HandshakeRefused` if the queue is too long, or if ``host`` has failed too
        often."""
        now_s = self.monotonic()
        # Estimate the queue as the number of new handshakes times the duration of one turn.
        turn_s = max(self._turn_s, now_s - self._turn_start_s)  # The current turn may be longer.
        if self._new and self._new * turn_s > self.queue_s:
            raise HandshakeRefused("more TLS handshakes arrive than this node can do in time")
        self._refuse_failing(host, now_s)

    def _refuse_failing(self, host: str, now_s: float) -> None:
        """Raise `HandshakeRefused` if ``host`` has about `FAILED_MAX` unexpired failures."""
        if self._failures_expire_s.get(host, now_s) - now_s > FAILED_S * (FAILED_MAX - 1):
            raise HandshakeRefused(f"too many TLS handshakes with {host} have failed just now")

    def record_failure(self, host: str) -> None:
        """Record that ``host`` started a handshake and did not complete it."""
        now_s = self.monotonic()
        # Each failure adds `FAILED_S` to the host's penalty. Popping the entry moves the host to
        # the end of the dict, so the host that failed longest ago is always first.
        until_s = max(now_s, self._failures_expire_s.pop(host, now_s)) + FAILED_S
        # Cap the penalty, so that a thousand idle handshakes that time out together do not extend
        # it.
        self._failures_expire_s[host] = min(until_s, now_s + FAILED_S * FAILED_MAX)
        while True:  # Forget the hosts whose failures have expired.
            oldest = next(iter(self._failures_expire_s))
            if oldest == host or self._failures_expire_s[oldest] > now_s:
                return
            del self._failures_expire_s[oldest]

    async def advance(self, session: TlsSession, data: bytes, *, host: str = "") -> bool:
        """Wait for a turn, and then call `TlsSession.advance`.

        Raises `HandshakeRefused` if a new handshake would have to wait too long.

        A handshake in progress waits for at most one new handshake. Otherwise all handshakes would
        finish at about the same time, and on a busy machine they would all time out.
        """
        if session.has_advanced:
            return await self._step(session, data)
        self.refuse_if_many(host)
        # No new handshake is waiting, so the idle time since the last one must not count as a turn.
        if not self._new:
            self._turn_start_s = self.monotonic()
        self._new += 1
        try:
            async with self._first_steps:
                self._turn_start_s = self.monotonic()
                self._refuse_failing(host, self._turn_start_s)  # Others may have failed by now.
                try:
                    return await self._step(session, data)
                finally:  # Count failed steps too, because anyone can send handshakes that fail.
                    turn_s = self.monotonic() - self._turn_start_s
                    # Update the moving average from which `refuse_if_many` estimates the queue.
                    self._turn_s += (turn_s - self._turn_s) / SMOOTHING
        finally:
            self._new -= 1

    async def _step(self, session: TlsSession, data: bytes) -> bool:
        """Run one step of a handshake, in a thread if recent steps were slow."""
        async with self._steps:
            if self._step_s >= LONG_STEP_S:
                return await self._offload(partial(self._measured, session, data))
            await event_loop().yield_to_requests()
            advanced = outcome.capture(self._measured, session, data)
            # Sending the reply, or closing the connection, takes as long as the step itself. So let
            # requests go first again, even if the step has failed, and only then return or raise.
            await event_loop().yield_to_requests()
            return advanced.unwrap()

    def _measured(self, session: TlsSession, data: bytes) -> bool:
        """Run one step of a handshake. If it is the first step, record its duration."""
        is_first, started_s = not session.has_advanced, self.monotonic()
        try:
            return session.advance(data)
        finally:
            if is_first:
                self._step_s = self.monotonic() - started_s


class DialTurns:
    """Spreads the starts of a node's outgoing TLS connections over iterations of the event loop.

    If a busy node dialed hundreds of members at once, it would answer no request or probe for
    seconds, and all handshakes would time out together. Iterations are short on an idle node.
    Unlike a limit on concurrent dials, this lets no unreachable member delay the others.
    """

    def __init__(self) -> None:
        self._turn = trio.Lock()

    async def wait(self) -> None:
        """Wait until the next dial may start. Call this before its timeouts begin."""
        async with self._turn:
            for _ in range(DIAL_ITERATIONS):
                await trio.lowlevel.checkpoint()


class TlsConnection:
    """A TLS connection on top of another connection. Call `shake_hands` before using it."""

    is_encrypted = True
    handshake_began_s = -math.inf
    certificate: Certificate | None = None
    """None unless a node has parsed and stored it. Clients do not need the certificate."""

    def __init__(
        self, carrier: Connection, session: TlsSession, advance: Advance | None = None
    ) -> None:
        """``advance`` runs each step of the handshake. By default, the steps run immediately."""
        self._carrier = carrier
        self._session = session
        self._advance = advance or _advance
        self._ready = b""
        """Decrypted bytes that have not been read yet."""
        self.remote = carrier.remote
        self.send_later = carrier.send_later

    async def shake_hands(self, data: bytes = b"") -> None:
        """Perform the TLS handshake. ``data`` holds any bytes that were already received.

        Raises `ProtocolError` if the handshake fails, and `NodeUnavailable` if the connection is
        lost.
        """
        session, failure = self._session, None
        try:
            while not await self._advance(session, data):
                await self._carrier.send_all(session.outgoing())
                data = await self._carrier.receive_some(HANDSHAKE_BYTES)
                if not data:
                    raise session.closed_early()
        except ProtocolError as error:
            # Raise it only after the alert that explains it to the other side has been sent.
            failure = error
        if last := session.outgoing():  # The final handshake message, or an alert.
            await self._carrier.send_all(last)
        if failure is not None:
            raise failure
        # Data may have arrived together with the end of the handshake.
        self._ready = session.decrypt(b"")

    @property
    def certificates(self) -> list[bytes]:
        """See `TlsSession.certificates`."""
        return self._session.certificates

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send all of ``data``."""
        for piece in self._session.encrypted(data):
            await self._carrier.send_all(piece)

    def send_now(self, data: bytes | memoryview) -> int:
        """Encrypt and send as much as possible without waiting. Return the number of bytes sent."""
        return self._session.send_now(data, self._carrier.send_now)

    def path_stats(self) -> PathStats:
        """Return the measurements of the underlying connection."""
        return self._carrier.path_stats()

    def unacknowledged_bytes(self) -> int:
        """Return the number of encrypted bytes that have not reached the other host yet."""
        return self._carrier.unacknowledged_bytes() + self._session.unsent_bytes

    def tolerate_stalls(self) -> None:
        """See `dynamo_py.runtime.environment.Connection.tolerate_stalls`."""
        self._carrier.tolerate_stalls()

    def gather(self, size_bytes: int) -> None:
        """See `dynamo_py.runtime.environment.Connection.gather`. The size counts encrypted
        bytes."""
        self._carrier.gather(size_bytes)

    def may_contain(self, text: bytes) -> bool:
        """Return True, because encrypted bytes cannot be searched for ``text``."""
        return True

    def has_ended(self) -> bool:
        """See `dynamo_py.runtime.environment.Connection.has_ended`."""
        return self._carrier.has_ended()

    def receive_now(self, max_bytes: int) -> bytes:
        """Return no bytes. This method only applies to connections that were just accepted."""
        return b""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return the next decrypted bytes, or ``b""`` at the end of the stream."""
        while not self._ready and not self._session.has_ended:
            data = await self._carrier.receive_some(max_bytes)
            if not data:
                return b""
            self._ready = self._decrypt(data)
        found, self._ready = self._ready[:max_bytes], self._ready[max_bytes:]
        return found

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each chunk of decrypted bytes, until the end of the stream."""
        # First deliver the bytes that were decrypted earlier, but have not been read.
        ready, self._ready = self._ready, b""
        if ready:
            take(ready)
        decrypt, session = self._decrypt, self._session

        def take_encrypted(data: bytes | memoryview) -> None:
            if plain := decrypt(data):
                take(plain)
            if session.has_ended:
                # The underlying connection is still open, so only an exception ends its loop.
                raise _Ended

        if not session.has_ended:
            with suppress(_Ended):
                await self._carrier.receive_each(take_encrypted, max_bytes)

    def _decrypt(self, data: bytes | memoryview) -> bytes:
        try:
            return self._session.decrypt(data)
        except ProtocolError as error:
            failure = NodeUnavailable(error.message)
            # In TLS 1.3, the rejection of this side's certificate arrives after the handshake.
            if stated_cause(error)[0] == Cause.CERTIFICATE_REFUSED:
                raise with_cause(failure, Cause.CERTIFICATE_REFUSED) from error
            raise failure from error

    def end_sending(self) -> None:
        """Stop sending. Send the TLS close notification first, if that needs no waiting."""
        if last := self._session.end():
            self._carrier.send_now(last)
        self._carrier.end_sending()

    async def aclose(self) -> None:
        """Close immediately. Send the TLS close notification first, if that needs no waiting."""
        if last := self._session.end():
            self._carrier.send_now(last)
        await self._carrier.aclose()


class _Ended(Exception):
    """The other side has ended the stream."""


class AcceptedConnection:
    """An accepted connection that uses either TLS or plain text, depending on its first byte.

    `is_encrypted` and `certificate` are valid only after data has been received.
    """

    def __init__(
        self,
        carrier: Connection,
        new_session: Callable[[], TlsSession],
        read_certificate: Callable[[list[bytes]], Certificate],
        turns: HandshakeTurns,
    ) -> None:
        """``read_certificate`` parses the other side's certificate chain, if it presents one."""
        self._carrier = carrier
        self._new_session = new_session
        self._read_certificate = read_certificate
        self._turns = turns
        self._first = b""
        """The first bytes of a TLS handshake that `receive_now` has read, but not yet processed."""
        self._is_known = False
        self.remote = carrier.remote
        self._host = carrier.remote.rpartition(":")[0]
        self.is_encrypted = False
        self.handshake_began_s = -math.inf
        self.certificate: Certificate | None = None
        self._use(carrier)

    def _use(self, connection: Connection) -> None:
        """Delegate to ``connection``. Binding its methods directly saves one call each time."""
        self._actual = connection
        self.send_all = connection.send_all
        self.send_now = connection.send_now
        self.send_later = connection.send_later
        self.path_stats = connection.path_stats
        self.unacknowledged_bytes = connection.unacknowledged_bytes

    def tolerate_stalls(self) -> None:
        """See `dynamo_py.runtime.environment.Connection.tolerate_stalls`."""
        self._carrier.tolerate_stalls()

    def gather(self, size_bytes: int) -> None:
        """See `dynamo_py.runtime.environment.Connection.gather`. The size counts encrypted
        bytes."""
        self._carrier.gather(size_bytes)

    def end_sending(self) -> None:
        """See `dynamo_py.runtime.environment.Connection.end_sending`."""
        self._actual.end_sending()

    def may_contain(self, text: bytes) -> bool:
        """See `dynamo_py.runtime.environment.Connection.may_contain`."""
        return self._actual.may_contain(text)

    def has_ended(self) -> bool:
        """See `dynamo_py.runtime.environment.Connection.has_ended`."""
        return self._carrier.has_ended()

    def receive_now(self, max_bytes: int) -> bytes:
        """See `dynamo_py.runtime.environment.Connection.receive_now`.

        If the bytes start a TLS handshake, they are kept for `_receive_first`, and ``b""`` is
        returned.
        """
        first = self._carrier.receive_now(max_bytes)
        if first and first[0] == HANDSHAKE:
            try:
                self._turns.refuse_repeated(first)
                if self._turns.waiting_room is None:
                    self._turns.refuse_if_many(self._host)
            except HandshakeRefused:
                # Without this TLS alert, the client would conclude that the node has no TLS.
                self._carrier.send_now(REFUSAL)
                raise
            self._first = first
            return b""
        # Once plain text has arrived, the connection is known not to use TLS.
        self._is_known = bool(first)
        return first

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return the next bytes, or ``b""`` at the end of the stream."""
        if not self._is_known:
            first = await self._receive_first(max_bytes)
            if not self.is_encrypted:
                return first
        return await self._actual.receive_some(max_bytes)

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each chunk of received bytes, until the end of the stream."""
        if not self._is_known:
            first = await self._receive_first(max_bytes)
            if not self.is_encrypted:
                if not first:
                    return
                take(first)
        await self._actual.receive_each(take, max_bytes)

    async def _receive_first(self, max_bytes: int) -> bytes:
        """Receive and return the first bytes. If they start a TLS handshake, complete it first.

        Raises `NodeUnavailable` if the handshake fails.
        """
        # `_first` holds the start of a TLS handshake if `receive_now` has already read it.
        is_new = not self._first
        first = self._first or await self._carrier.receive_some(max_bytes)
        self._first, self._is_known = b"", True
        if first and first[0] == HANDSHAKE:
            await self._start_tls(first, is_new=is_new)
        return first

    async def _start_tls(self, first: bytes, *, is_new: bool) -> None:
        """Complete the TLS handshake that begins with ``first``, and use TLS from then on.

        ``is_new`` is False if `receive_now` has already checked these bytes for a replay.
        """
        session = self._new_session()
        limit = trio.move_on_at(trio.current_time() + HANDSHAKE_S)
        secure = TlsConnection(self._carrier, session, partial(self._advance, limit))
        self.send_now = _send_nothing  # The other side would not understand plain text.
        try:
            if is_new:
                self._turns.refuse_repeated(first)
            with limit:
                await secure.shake_hands(first)
        # The node has declined the handshake, which does not count as a failure of the host.
        # `REFUSAL` is the TLS alert that tells the other side to retry.
        except HandshakeRefused:
            self._carrier.send_now(REFUSAL)
            raise
        except DynamoError as error:
            self._turns.record_failure(self._host)
            if isinstance(error, NodeUnavailable):
                raise
            log.info("connection refused", remote=self.remote, reason=error.message)
            self._turns.on_rejected(self.remote, error)
            # `NodeUnavailable` makes the listener close the connection without a reply of its own.
            raise NodeUnavailable(error.message) from error
        if limit.cancelled_caught:
            # The handshakes of a long burst would time out one by one, and lock their host out.
            if self._turns.waiting_room is None:
                self._turns.record_failure(self._host)
            raise NodeUnavailable(
                f"the TLS handshake with {self.remote} took longer than {HANDSHAKE_S:g} s"
            )
        self._use(secure)
        self.is_encrypted = True
        if presented := session.certificates:
            try:
                self.certificate = self._read_certificate(presented)
            # OpenSSL accepts some certificates that `cryptography` cannot parse.
            except ValueError as error:
                raise NodeUnavailable(f"{self.remote} has an odd certificate: {error}") from error

    async def _advance(self, limit: trio.CancelScope, session: TlsSession, data: bytes) -> bool:
        """Run a step of the handshake. Its timeout ``limit`` starts again after a waiting room."""
        step = partial(self._turns.advance, session, host=self._host)
        room = self._turns.waiting_room
        if room is None or session.has_advanced:
            return await step(data)
        limit.deadline = self.handshake_began_s = math.inf
        try:
            return await room.admit(self._carrier, data, step)
        finally:
            limit.deadline = trio.current_time() + HANDSHAKE_S
            self.handshake_began_s = self._turns.monotonic()

    async def aclose(self) -> None:
        """Close the connection immediately."""
        await self._actual.aclose()


def _send_nothing(data: bytes | memoryview) -> int:
    return 0


async def connect_tls(
    transport: Transport, address: str, new_session: Callable[[str], TlsSession]
) -> TlsConnection:
    """Connect to ``host:port``, complete the TLS handshake, and return the connection.

    ``new_session`` is called with the address. Raises `NodeUnavailable`, `NoTls`, or, if either
    side does not trust the other, `ProtocolError`.
    """
    session = new_session(address)
    carrier = await transport.connect(address)
    connection = TlsConnection(carrier, session)
    try:
        with trio.move_on_after(HANDSHAKE_S):
            await connection.shake_hands()
            return connection
        text = f"{address} did not answer the TLS handshake within {HANDSHAKE_S:g} s"
        raise with_cause(NodeUnavailable(text), Cause.NO_REPLY)
    except BaseException:
        with trio.CancelScope(shield=True):
            await carrier.aclose()
        raise


class TlsTransport:
    """A transport for clients, which uses TLS for every outgoing connection."""

    def __init__(self, plain: Transport, new_session: Callable[[str], TlsSession]) -> None:
        self._plain = plain
        self._new_session = new_session
        self.listen = plain.listen

    async def connect(self, address: str) -> Connection:
        """Open a TLS connection to ``host:port``."""
        try:
            return await connect_tls(self._plain, address, self._new_session)
        except ProtocolError as error:
            raise NodeUnavailable(error.message) from error
