"""TLS on a `Connection`: those of nodes, of the client for trio, and of the simulator.

The side that connects has finished the handshake when `connect_tls` returns. The side that accepts
reads the first byte with the first `receive_some`: so the time limit of the store's own handshake,
or of an HTTP head, holds for that of TLS as well.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import outcome
import trio

from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls.core import HANDSHAKE, REFUSAL, TlsSession
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import Certificate, Connection, Offload, Transport
from dynamo_py.runtime.loop.event_loop import event_loop
from dynamo_py.wire.handshake import HANDSHAKE_S

log = get_logger(__name__)

HANDSHAKE_BYTES = 16 * 1024
"""How much is read at a time during the handshake."""


LONG_STEP_S = 0.002
"""Requests would notice that a handshake keeps the event loop for so long."""

QUEUE_S = 0.3
"""New handshakes are refused while those in the queue would take longer."""
SMOOTHING = 8
"""The time that a turn takes is averaged over about so many."""
FAILED_S = 0.1
"""One handshake of a host may fail in this time: to repeat recorded ones costs it nothing, and the
node as much as honest ones."""
FAILED_MAX = 5
"""So many may fail at once before more are refused."""
_RANDOM = slice(11, 43)
"""Where the first record of a handshake has 32 random bytes (RFC 8446, 4.1.2)."""
SEEN_MAX = 4096
"""How many of these random bytes are remembered."""

Advance = Callable[[TlsSession, bytes], Awaitable[bool]]
"""Calls `TlsSession.advance`."""


async def _advance(session: TlsSession, data: bytes) -> bool:
    return session.advance(data)


class HandshakeTurns:
    """Turns for the handshakes that come to one port: one step in each iteration of the event loop.

    A step usually takes up to a millisecond, so a thousand that arrive together delay a request by
    little. It takes several with RSA keys of 4,096 bits, or where the system prefers other curves
    than usual: then steps are done in a thread. Short ones would take half as much CPU again there,
    since each waits for the interpreter.

    Where more arrive than can be done in `QUEUE_S`, new ones are refused: they can ask another node
    meanwhile, and try again. So are those of a host that has just failed with several, and all that
    begin as an earlier one did: somebody has recorded that.
    """

    def __init__(self, monotonic: Callable[[], float], offload: Offload) -> None:
        """``offload`` runs a step in a thread."""
        self._monotonic = monotonic
        self._offload = offload
        self._steps = trio.Lock()
        self._first_steps = trio.Lock()
        """For the handshakes that have not begun: one of them at a time waits for its step."""
        self._new = 0
        """How many have not begun, or do their first step."""
        self._began_s = 0.0
        """When the turn of the last one of them began."""
        self._step_s = 0.0
        """How long the last first step took, which is the longest of a handshake."""
        self._turn_s = 0.0
        """How long a first step keeps the next one waiting, on average."""
        self._failing: dict[str, float] = {}
        """By host, when its failed handshakes are forgotten: each takes `FAILED_S`."""
        self._seen: dict[bytes, None] = {}
        """The random bytes of the last handshakes, the oldest first."""

    def refuse_repeated(self, hello: bytes) -> None:
        """Raise `HandshakeRefused` if an earlier handshake has begun with ``hello``, too."""
        random = hello[_RANDOM]
        if len(random) < _RANDOM.stop - _RANDOM.start:
            return  # It comes in pieces, as from a slow client.
        if random in self._seen:
            raise HandshakeRefused("this TLS handshake was recorded, and is repeated")
        self._seen[random] = None
        if len(self._seen) > SEEN_MAX:
            del self._seen[next(iter(self._seen))]

    def refuse_if_many(self, host: str = "") -> None:
        """Raise `HandshakeRefused` if a new handshake of ``host`` would wait for too long."""
        now_s = self._monotonic()
        if self._new and self._new * max(self._turn_s, now_s - self._began_s) > QUEUE_S:
            raise HandshakeRefused("more TLS handshakes arrive than this node can do in time")
        self._refuse_failing(host, now_s)

    def _refuse_failing(self, host: str, now_s: float) -> None:
        if self._failing.get(host, now_s) - now_s > FAILED_S * (FAILED_MAX - 1):
            raise HandshakeRefused(f"too many TLS handshakes with {host} have failed just now")

    def note_failure(self, host: str) -> None:
        """Count a handshake that ``host`` has begun, and not finished."""
        now_s = self._monotonic()
        until_s = max(now_s, self._failing.pop(host, now_s)) + FAILED_S
        # A thousand that end together, since they were silent, keep nobody out for longer.
        self._failing[host] = min(until_s, now_s + FAILED_S * FAILED_MAX)
        while (oldest := next(iter(self._failing))) != host and self._failing[oldest] <= now_s:
            del self._failing[oldest]

    async def advance(self, session: TlsSession, data: bytes, *, host: str = "") -> bool:
        """As `TlsSession.advance`, in its turn. Raises `HandshakeRefused` if that is far away.

        A handshake that has begun waits for one new one at most. Else all would end at the same
        time, on a busy machine too late for everybody.
        """
        if session.has_advanced:
            return await self._step(session, data)
        self.refuse_if_many(host)
        if not self._new:
            self._began_s = self._monotonic()
        self._new += 1
        try:
            async with self._first_steps:
                self._began_s = self._monotonic()
                self._refuse_failing(host, self._began_s)  # Others may have failed meanwhile.
                try:
                    return await self._step(session, data)
                finally:  # Also if it fails: anybody may send what never succeeds.
                    turn_s = self._monotonic() - self._began_s
                    self._turn_s += (turn_s - self._turn_s) / SMOOTHING
        finally:
            self._new -= 1

    async def _step(self, session: TlsSession, data: bytes) -> bool:
        async with self._steps:
            if self._step_s >= LONG_STEP_S:
                return await self._offload(partial(self._measured, session, data))
            await event_loop().yield_to_requests()
            advanced = outcome.capture(self._measured, session, data)
            # To send the answer, or to end the connection, takes as long again.
            await event_loop().yield_to_requests()
            return advanced.unwrap()

    def _measured(self, session: TlsSession, data: bytes) -> bool:
        is_first, began_s = not session.has_advanced, self._monotonic()
        try:
            return session.advance(data)
        finally:
            if is_first:
                self._step_s = self._monotonic() - began_s


class TlsConnection:
    """A connection that carries TLS, whose handshake is done by `shake_hands`."""

    is_encrypted = True
    certificate: Certificate | None = None
    """Read where it matters: by nodes."""

    def __init__(
        self, carrier: Connection, session: TlsSession, advance: Advance | None = None
    ) -> None:
        """``advance`` does the steps of the handshake; by default they are done at once."""
        self._carrier = carrier
        self._session = session
        self._advance = advance or _advance
        self._ready = b""
        """What was decrypted and not yet read."""
        self.remote = carrier.remote
        self.send_later = carrier.send_later

    async def shake_hands(self, data: bytes = b"") -> None:
        """Do the handshake; ``data`` has arrived already.

        Raises `ProtocolError` if it fails, and `NodeUnavailable` if the connection is lost.
        """
        session, failure = self._session, None
        try:
            while not await self._advance(session, data):
                await self._carrier.send_all(session.outgoing())
                data = await self._carrier.receive_some(HANDSHAKE_BYTES)
                if not data:
                    raise session.closed_early()
        except ProtocolError as error:
            failure = error
        if last := session.outgoing():  # Its last part, or why it has failed.
            await self._carrier.send_all(last)
        if failure is not None:
            raise failure
        self._ready = session.decrypt(b"")

    @property
    def certificates(self) -> list[bytes]:
        """As `TlsSession.certificates`."""
        return self._session.certificates

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send all of ``data``."""
        for piece in self._session.encrypted(data):
            await self._carrier.send_all(piece)

    def send_now(self, data: bytes | memoryview) -> int:
        """Encrypt and send what can be sent without waiting."""
        return self._session.send_now(data, self._carrier.send_now)

    def unacknowledged_bytes(self) -> int:
        """How many encrypted bytes have not arrived yet."""
        return self._carrier.unacknowledged_bytes() + self._session.unsent_bytes

    def gather(self, size_bytes: int) -> None:
        """As the method of `dynamo_py.runtime.environment.Connection`, for encrypted bytes."""
        self._carrier.gather(size_bytes)

    def may_hold(self, text: bytes) -> bool:
        """True, since only decrypting would tell."""
        return True

    def receive_now(self, max_bytes: int) -> bytes:
        """Nothing, since it is not one that was just accepted."""
        return b""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Some decrypted bytes, or ``b""`` at the end."""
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
        """Call ``take`` with each piece that can be decrypted, until the end of the stream."""
        ready, self._ready = self._ready, b""
        if ready:
            take(ready)
        decrypt, session = self._decrypt, self._session

        def take_encrypted(data: bytes | memoryview) -> None:
            if plain := decrypt(data):
                take(plain)
            if session.has_ended:
                raise _Ended

        if not session.has_ended:
            with suppress(_Ended):
                await self._carrier.receive_each(take_encrypted, max_bytes)

    def _decrypt(self, data: bytes | memoryview) -> bytes:
        try:
            return self._session.decrypt(data)
        except ProtocolError as error:
            raise NodeUnavailable(error.message) from error

    def end_sending(self) -> None:
        """Tell the other side that nothing more will be sent, if that can be sent at once."""
        if last := self._session.end():
            self._carrier.send_now(last)
        self._carrier.end_sending()

    async def aclose(self) -> None:
        """Close at once; the other side is told so if that can be sent without waiting."""
        if last := self._session.end():
            self._carrier.send_now(last)
        await self._carrier.aclose()


class _Ended(Exception):
    """The other side has ended the stream."""


class AcceptedConnection:
    """A connection that was accepted: with TLS or plain, as its first byte says.

    `is_encrypted` and `certificate` are right once something was received.
    """

    def __init__(
        self,
        carrier: Connection,
        new_session: Callable[[], TlsSession],
        read_certificate: Callable[[list[bytes]], Certificate],
        turns: HandshakeTurns,
    ) -> None:
        """``read_certificate`` is given `TlsSession.certificates`, unless there are none."""
        self._carrier = carrier
        self._new_session = new_session
        self._read_certificate = read_certificate
        self._turns = turns
        self._first = b""
        """How the other side has begun a handshake that is still to be done."""
        self._is_known = False
        self.remote = carrier.remote
        self._host = carrier.remote.rpartition(":")[0]
        self.is_encrypted = False
        self.certificate: Certificate | None = None
        self._use(carrier)

    def _use(self, connection: Connection) -> None:
        """Have the calls of ``connection``, without a further one for each."""
        self._actual = connection
        self.send_all = connection.send_all
        self.send_now = connection.send_now
        self.send_later = connection.send_later
        self.unacknowledged_bytes = connection.unacknowledged_bytes

    def gather(self, size_bytes: int) -> None:
        """As the method of `dynamo_py.runtime.environment.Connection`, for encrypted bytes."""
        self._carrier.gather(size_bytes)

    def end_sending(self) -> None:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        self._actual.end_sending()

    def may_hold(self, text: bytes) -> bool:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        return self._actual.may_hold(text)

    def receive_now(self, max_bytes: int) -> bytes:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        first = self._carrier.receive_now(max_bytes)
        if first and first[0] == HANDSHAKE:
            try:
                self._turns.refuse_repeated(first)
                self._turns.refuse_if_many(self._host)
            except HandshakeRefused:
                self._carrier.send_now(REFUSAL)
                raise
            self._first = first
            return b""
        self._is_known = bool(first)
        return first

    async def receive_some(self, max_bytes: int) -> bytes:
        """Some bytes, or ``b""`` at the end."""
        if not self._is_known:
            first = await self._begin(max_bytes)
            if not self.is_encrypted:
                return first
        return await self._actual.receive_some(max_bytes)

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each piece that arrives, until the end of the stream."""
        if not self._is_known:
            first = await self._begin(max_bytes)
            if not self.is_encrypted:
                if not first:
                    return
                take(first)
        await self._actual.receive_each(take, max_bytes)

    async def _begin(self, max_bytes: int) -> bytes:
        """Receive the first bytes, and return them; do the handshake if they begin one.

        Raises `NodeUnavailable` if that fails.
        """
        is_new = not self._first
        first = self._first or await self._carrier.receive_some(max_bytes)
        self._first, self._is_known = b"", True
        if first and first[0] == HANDSHAKE:
            session = self._new_session()
            advance = partial(self._turns.advance, host=self._host)
            secure = TlsConnection(self._carrier, session, advance)
            self.send_now = _send_nothing  # Plain text would not be understood.
            try:
                if is_new:
                    self._turns.refuse_repeated(first)
                with trio.move_on_after(HANDSHAKE_S) as limit:
                    await secure.shake_hands(first)
            except HandshakeRefused:
                self._carrier.send_now(REFUSAL)
                raise
            except DynamoError as error:
                self._turns.note_failure(self._host)
                if isinstance(error, NodeUnavailable):
                    raise
                log.info("connection refused", remote=self.remote, reason=error.message)
                raise NodeUnavailable(error.message) from error
            if limit.cancelled_caught:
                self._turns.note_failure(self._host)
                raise NodeUnavailable(
                    f"the TLS handshake with {self.remote} took longer than {HANDSHAKE_S:g} s"
                )
            self._use(secure)
            self.is_encrypted = True
            if shown := session.certificates:
                try:
                    self.certificate = self._read_certificate(shown)
                # OpenSSL takes some forms that `cryptography` does not.
                except ValueError as error:
                    raise NodeUnavailable(
                        f"{self.remote} has an odd certificate: {error}"
                    ) from error
        return first

    async def aclose(self) -> None:
        """Close at once."""
        await self._actual.aclose()


def _send_nothing(data: bytes | memoryview) -> int:
    return 0


async def connect_tls(
    transport: Transport, address: str, new_session: Callable[[str], TlsSession]
) -> TlsConnection:
    """A connection to ``host:port`` whose handshake is done; ``new_session`` is given the address.

    Raises `NodeUnavailable`, `NoTls`, or `ProtocolError` if one side does not trust the other.
    """
    session = new_session(address)
    carrier = await transport.connect(address)
    connection = TlsConnection(carrier, session)
    try:
        with trio.move_on_after(HANDSHAKE_S):
            await connection.shake_hands()
            return connection
        raise NodeUnavailable(
            f"{address} did not answer the TLS handshake within {HANDSHAKE_S:g} s"
        )
    except BaseException:
        with trio.CancelScope(shield=True):
            await carrier.aclose()
        raise


class TlsTransport:
    """Connects with TLS alone, as a client does."""

    def __init__(self, plain: Transport, new_session: Callable[[str], TlsSession]) -> None:
        self._plain = plain
        self._new_session = new_session
        self.listen = plain.listen

    async def connect(self, address: str) -> Connection:
        """A connection to ``host:port``."""
        try:
            return await connect_tls(self._plain, address, self._new_session)
        except ProtocolError as error:
            raise NodeUnavailable(error.message) from error
