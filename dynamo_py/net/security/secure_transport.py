"""Adds TLS to a node's transport. Only a node with certificates imports this module."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from dynamo_py.config import has_host_name
from dynamo_py.errors import (
    DynamoError,
    NodeUnavailable,
    ProtocolError,
    WrongState,
    stated_cause,
    with_cause,
)
from dynamo_py.net.tcp.sockets import numeric_address
from dynamo_py.net.tls.connection import (
    PEER_QUEUE_S,
    AcceptedConnection,
    DialTurns,
    HandshakeTurns,
    TlsConnection,
    connect_tls,
)
from dynamo_py.net.tls.core import NoTls
from dynamo_py.runtime.environment import Connection, Environment, Listening
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.handshake import PEER
from dynamo_py.wire.reasons.kinds import Cause

if TYPE_CHECKING:
    from dynamo_py.net.security.node_security import NodeSecurity

NAMES_MAX = 4096
"""Maximum number of IP addresses whose host names are kept. The oldest lookup is dropped first."""

log = get_logger("dynamo_py.security.secure_transport")


class SecureTransport:
    """A transport that uses TLS, and unencrypted connections only if the mode allows them."""

    def __init__(self, environment: Environment, security: NodeSecurity) -> None:
        self._environment = environment
        self._plain = environment.transport
        self._security = security
        self._turns = DialTurns()
        self._ports: list[HandshakeTurns] = []
        self._names: dict[str, str] = {}
        """Maps each IP address to the named address that resolved to it. The other node's
        certificate may be valid for either."""

    async def connect(self, address: str) -> Connection:
        """Connect to ``host:port``, with TLS if the mode and the other side allow it."""
        mode = self._security.mode
        if mode == "off":
            return await self._plain.connect(address)
        try:
            return await self._checked(await self._connect_tls(address))
        except ProtocolError as error:
            # Only a missing TLS allows a fallback. A certificate that is not trusted never does.
            if mode == "required" or not isinstance(error, NoTls):
                log.warning("no secure connection", address=address, reason=error.message)
                cause, subject = stated_cause(error)
                failure = NodeUnavailable(error.message)
                raise with_cause(failure, cause or Cause.HANDSHAKE_FAILED, subject) from error
        # The mode is "optional" and the other side has no TLS, so fall back to plain text.
        return await self._plain.connect(address)

    async def look_up(self, address: str) -> Sequence[str]:
        """Resolve ``address``, and remember its name. See
        `dynamo_py.runtime.environment.LookUp`."""
        found = await self._environment.look_up(address)
        # Links look up every address that they dial, even IP addresses.
        if not has_host_name(address):
            return found
        # Replace the IP addresses that were remembered for this name.
        others = {other: name for other, name in self._names.items() if name != address}
        names = others | dict.fromkeys(map(numeric_address, found), address)
        self._names = dict(list(names.items())[-NAMES_MAX:])
        return found

    async def _connect_tls(self, address: str) -> TlsConnection:
        """Connect with TLS. If the handshake with an IP address fails, retry by host name."""
        await self._turns.wait()
        connecting = self._security.keys.connecting
        try:
            return await connect_tls(self._plain, address, connecting)
        except ProtocolError as error:
            name = self._names.get(address, address)
            if name == address or isinstance(error, NoTls):
                raise
            # The certificate may be valid only for the name that has resolved to this IP address.
            return await connect_tls(self._plain, address, lambda _: connecting(name))

    async def _checked(self, connection: TlsConnection) -> Connection:
        """Return the connection if the node's certificate is valid, or raise `ProtocolError`."""
        shown = self._security.read_certificate(connection.certificates)
        # The other side closes the connection when this node's certificate expires, so the
        # connection lasts only until the earlier of the two expiry times.
        expires_s = min(shown.expires_s, self._security.keys.expires_s)
        connection.certificate = shown._replace(expires_s=expires_s)
        try:
            self._security.check(connection, PEER)
        except WrongState as error:
            await connection.aclose()
            raise ProtocolError(f"{connection.remote}: {error.message}") from error
        return connection

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``."""
        turns = HandshakeTurns(self._environment.clock.monotonic, self._environment.offload)
        plain = await self._plain.listen(address)
        self._ports.append(turns)
        return _SecureListening(plain, self._security, turns, self._ports)


def mark_as_peer_port(listening: Listening) -> None:
    """Let the TLS handshakes of this port, if it has any, queue for up to `PEER_QUEUE_S`."""
    if isinstance(listening, _SecureListening):
        listening.turns.queue_s = PEER_QUEUE_S


def mark_as_http_port(listening: Listening) -> None:
    """See `NodeSecurity.mark_as_http_port`."""
    if isinstance(listening, _SecureListening):
        listening.turns.open_waiting_room(listening.all_ports)


def observe_failures(listening: Listening, observer: Callable[[str, DynamoError], None]) -> None:
    """See `NodeSecurity.observe_failures`."""
    if isinstance(listening, _SecureListening):
        listening.turns.on_rejected.subscribe(observer)


class _SecureListening:
    def __init__(
        self,
        plain: Listening,
        security: NodeSecurity,
        turns: HandshakeTurns,
        all_ports: list[HandshakeTurns],
    ) -> None:
        self._plain = plain
        self._security = security
        self.turns = turns
        self.all_ports = all_ports
        self.address = plain.address

    def waiting(self) -> int:
        """See `Listening.waiting`."""
        return self._plain.waiting()

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """See `Listening.set_pace`."""
        self._plain.set_pace(backlog, is_eager=is_eager)

    async def accept(self) -> Connection:
        """Accept the next connection. Its first byte will show whether it uses TLS."""
        connection = await self._plain.accept()
        if self._security.mode == "off":
            return connection
        session = partial(self._security.keys.accepting, connection.remote)
        return AcceptedConnection(connection, session, self._security.read_certificate, self.turns)

    async def aclose(self) -> None:
        """Stop listening."""
        await self._plain.aclose()
