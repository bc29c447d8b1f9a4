"""A node's certificates and keys, and whom it lets in by them.

`NodeSecurity` reads ``ca.crt``, ``tls.crt``, ``tls.key`` and ``crl.pem`` at the start, and again
when they have changed (`run`). What is broken then is logged, and the former files stay in use.
Connections that are open stay open, but for those whose certificate was revoked or has expired.

`security.mode` says what happens to plain connections:

    off         TLS is not spoken
    optional    both are accepted at one port. This node connects with TLS, and without where the
                other side has none: so a running cluster is converted node by node
    required    plain connections are refused, and those that are open are ended
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from dynamo_py.config import SecurityConfig, has_host_name
from dynamo_py.errors import InvalidRequest, NodeUnavailable, ProtocolError, WrongState
from dynamo_py.net.tcp.sockets import numeric_address
from dynamo_py.net.tls.connection import (
    AcceptedConnection,
    HandshakeTurns,
    TlsConnection,
    connect_tls,
)
from dynamo_py.net.tls.core import NoTls
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import (
    Certificate,
    Connection,
    Environment,
    Listening,
    Offload,
)
from dynamo_py.security.exposure import exposure, remedy
from dynamo_py.wire.handshake import PEER

if TYPE_CHECKING:
    from dynamo_py.security.certificates import Validity
    from dynamo_py.security.node_keys import Keys, Stamps

LOOK_S = 5.0
"""How often the files are looked at. A broken one is reported if it is still broken at the next
look: files are replaced one after the other."""
RENEWED_S = 30.0
"""How long before a link between nodes would end it is made again, with newer certificates."""
WARNED_DAYS = (30, 7)
"""How many days before a certificate expires it is logged. `warnings` has it from the first on."""
EXPIRING_MAX = 20
"""How many clients with certificates that expire soon are remembered."""

log = get_logger(__name__)


class NodeSecurity:
    """The security of one node. Without a directory it does nothing but warn."""

    def __init__(
        self,
        config: SecurityConfig,
        *,
        wall_ms: Callable[[], int],
        hosts: Callable[[], Sequence[str]],
    ) -> None:
        """Read the files. Raises `InvalidRequest` if they cannot be used.

        ``hosts`` returns those of the cluster's nodes, as far as they are known.
        """
        self._config = config
        self._hosts = hosts
        self._wall_ms = wall_ms
        self._directory: Path | None = None
        self._keys: Keys | None = None
        if config.directory:
            # Here, since it takes long to load: other nodes start sooner without it.
            from dynamo_py.security.node_keys import files_in, read_keys

            self._directory = files_in(Path(config.directory))
            self._keys = read_keys(self._directory, config.node_names)
        self._broken: Stamps | None = None
        """The files that could not be used at the last look."""
        self._why_broken = ""
        self._expiring: dict[str, Validity] = {}
        """By user, the certificates of clients that expire soon; the latest seen last."""
        self._warned: dict[Validity, int] = {}
        """For each certificate the number of days of the last warning."""
        self._next_expiry_s = math.inf
        """Before this moment no certificate expires with which a connection was made."""
        self._outdated: list[str] = []
        """The warnings about revocation lists that were logged last."""

    @property
    def mode(self) -> str:
        """``off``, ``optional`` or ``required``."""
        return self._config.mode_in_force

    def configure(self, config: SecurityConfig) -> None:
        """Go on with other settings; raises `InvalidRequest` for names that this node has not."""
        if self._directory is not None and config.node_names != self._config.node_names:
            from dynamo_py.security.node_keys import read_keys

            self._keys = read_keys(self._directory, config.node_names)
        self._config = config

    # --- connections -----------------------------------------------------------------------------

    def around(self, environment: Environment) -> Environment:
        """``environment`` with TLS on its connections, as the mode says at each of them."""
        if self._keys is None:
            return environment
        transport = _SecureTransport(environment, self)
        return replace(environment, transport=transport, look_up=transport.look_up)

    def check(self, connection: Connection, role: str) -> None:
        """Raise the reason to refuse a connection whose handshake came to the port for ``role``.

        For `PEER` also one to another node.
        """
        shown = connection.certificate
        if shown is not None and (reason := self.why_refused(shown)):
            raise WrongState(f"the certificate of {shown.name!r} {reason}")
        if self.mode != "required":
            return
        if not connection.is_encrypted:
            raise WrongState(
                "this node takes encrypted connections alone: a client needs tls=, or DYN_TLS, a"
                " node --security"
            )
        if role == PEER:
            self._check_node(shown)

    def _check_node(self, shown: Certificate | None) -> None:
        """Raise why a certificate makes no node of this cluster."""
        if shown is None or not shown.is_node:
            whose = f"that of {shown.name!r} is a user's" if shown else "there is none"
            raise WrongState(f"this port is for nodes, which need a node's certificate: {whose}")
        names = self.keys.node_names
        if names and names.isdisjoint(shown.names):
            raise WrongState(
                f"the certificate of {shown.name!r} names no node of this cluster: dyn-cli security"
                " renew makes one that does, or security.node_names says which names count"
            )

    def shows_node(self, connection: Connection) -> bool:
        """Whether the other side has shown the certificate of a node of this cluster."""
        if self._keys is None:
            return False
        shown = connection.certificate
        if shown is None or self.why_refused(shown):
            return False
        try:
            self._check_node(shown)
        except WrongState:
            return False
        return True

    def check_link(self, connection: Connection) -> None:
        """As `check`, for one to another node; raises also where a new one would last longer."""
        self.check(connection, PEER)
        shown = connection.certificate
        if shown is not None and shown.expires_s < min(self._soon_s(), self.keys.expires_s):
            raise WrongState("the certificates with which this connection was made expire soon")

    def _soon_s(self) -> float:
        return self._wall_ms() / 1000 + RENEWED_S

    def why_refused(self, certificate: Certificate) -> str:
        """Why a certificate with which a connection was made counts no more; empty if it does.

        It ``was revoked``, or ``has expired``; or an authority that has signed it.
        """
        if not self.keys.revoked.isdisjoint(certificate.numbers):
            return "was revoked"
        if certificate.expires_s * 1000 <= self._wall_ms():
            return "has expired"
        self._next_expiry_s = min(self._next_expiry_s, certificate.expires_s)
        return ""

    def is_certified(self, host: str) -> bool:
        """Whether others accept this node's certificate when they connect to ``host``."""
        if self._keys is None:
            return True
        from dynamo_py.security.certificates import is_named

        return is_named(host.strip("[]"), self._keys.hosts)

    def read_certificate(self, certificates: list[bytes]) -> Certificate:
        """Whom a certificate names that was shown here; remembers a client's that expires soon.

        It is the first one; the others lead to a trusted authority.
        """
        from dynamo_py.security.certificates import read_shown

        shown, validity = read_shown(certificates)
        self._expiring.pop(shown.name, None)
        if not shown.is_node and validity.days_left(self._wall_ms() / 1000) < WARNED_DAYS[0]:
            self._expiring[shown.name] = validity
            if len(self._expiring) > EXPIRING_MAX:
                del self._expiring[next(iter(self._expiring))]
        return shown

    @property
    def keys(self) -> Keys:
        """The key and the certificates in use."""
        assert self._keys is not None
        return self._keys

    # --- changes of the files --------------------------------------------------------------------

    async def run(
        self,
        offload: Offload,
        addresses: Mapping[str, str],
        on_refused: Callable[[], None],
    ) -> None:
        """Log what is wrong, and read the files again whenever they have changed.

        ``addresses`` are those that are bound. ``on_refused`` is called when connections may have
        to end, since files have changed or certificates expire: see `check` and `check_link`.
        """
        if warning := self.exposure(addresses.values()):
            log.warning("anybody may connect", reason=warning)
        for warning in self._node_name_warnings():
            log.warning("certificates of others make nodes", reason=warning)
        while self._directory is not None:
            self._warn_of_expiry()
            await trio.sleep(LOOK_S)
            before = self.keys
            await offload(partial(self._look, self._directory))
            if self.keys is not before or self._next_expiry_s < self._soon_s():
                self._next_expiry_s = math.inf  # Until the certificates of others are looked at.
                on_refused()

    def _look(self, directory: Path) -> None:
        """Read the files if they are not those in use. In a thread."""
        from dynamo_py.security.node_keys import read_keys, stamps_of

        stamps = stamps_of(directory)
        if stamps == self.keys.stamps:
            self._broken, self._why_broken = None, ""
            return
        is_removed = any(
            any(before) and not any(now)
            for before, now in zip(self.keys.stamps, stamps, strict=True)
        )
        if is_removed and stamps != self._broken:
            # Tools such as install(1) remove a file before they write its replacement.
            self._broken = stamps
            return
        try:
            self._keys = read_keys(directory, self._config.node_names)
        except InvalidRequest as error:
            if stamps == self._broken and error.message != self._why_broken:
                self._why_broken = error.message
                log.error("new certificates cannot be used", reason=error.message)
            self._broken = stamps
        else:
            self._broken, self._why_broken = None, ""
            revoked = len(self._keys.revoked)
            log.info("certificates read again", directory=str(directory), revoked=revoked)

    # --- what the operator should know -----------------------------------------------------------

    def warnings(self, addresses: Mapping[str, str]) -> list[str]:
        """What is wrong with this node's security, a line for each; ``addresses`` are bound."""
        found = [*filter(None, [self.exposure(addresses.values())])]
        found += self._node_name_warnings()
        if self._keys is not None:
            now_s = self._wall_ms() / 1000
            known = [*self._keys.validities, *self._expiring.values()]
            expiring = (each for each in known if each.days_left(now_s) < WARNED_DAYS[0])
            found += [validity.warning(now_s) for validity in expiring]
            found += self._keys.lists.warnings(now_s)
            found += [
                f"the node's certificate names {name}, which fits no host: a * needs two names"
                " after it"
                for name in self._keys.useless_names
            ]
        if self._why_broken:
            found.append(f"new certificates cannot be used: {self._why_broken}")
        return found

    def exposure(self, addresses: Iterable[str]) -> str:
        """That anybody may use this node at ``addresses``, and what to do about it; or empty."""
        if not (found := exposure(self._config, addresses)):
            return ""
        return f"{found}: {remedy(self._config, self._hosts())}"

    def _node_name_warnings(self) -> list[str]:
        if self.mode != "required" or self.keys.node_names:
            return []
        return [
            "each certificate for a server and a client makes a node, if an authority in ca.crt has"
            " signed it: run dyn-cli security renew DIR, and copy DIR/nodes to each node. With"
            " another authority's, dyn-cli config set NODE security.node_names=NAME names the nodes"
        ]

    def metrics(self) -> dict[str, float]:
        """The metrics by name: when the first certificate of each file expires, for instance."""
        if self._keys is None:
            return {}
        outdated = self._keys.lists.warnings(self._wall_ms() / 1000)
        first: dict[str, float] = {"revocation_lists_outdated": len(outdated)}
        for validity in self._keys.validities:
            name = "authority" if validity.is_authority else "certificate"
            metric = f"{name}_expires_timestamp_seconds"
            first[metric] = min(validity.expires_s, first.get(metric, validity.expires_s))
        return first

    def _warn_of_expiry(self) -> None:
        """Log each certificate once at 30 days, at 7, and when it has expired.

        Each revocation list once the next one is due.
        """
        now_s = self._wall_ms() / 1000
        before, self._outdated = self._outdated, self.keys.lists.warnings(now_s)
        for reason in self._outdated:
            if reason not in before:
                log.warning("revocation list out of date", reason=reason)
        for validity in self.keys.validities:
            passed = [days for days in (*WARNED_DAYS, 0) if validity.days_left(now_s) < days]
            if passed and self._warned.get(validity) != passed[-1]:
                self._warned[validity] = passed[-1]
                write = log.warning if passed[-1] else log.error
                write("certificate expires", reason=validity.warning(now_s))


def refuse_plain(connection: Connection) -> None:
    """Raise `WrongState` for a plain connection. The next one may be encrypted."""
    if not connection.is_encrypted:
        raise WrongState("this node speaks TLS by now")


class _SecureTransport:
    """Connections with TLS, and plain ones as far as the mode allows them."""

    def __init__(self, environment: Environment, security: NodeSecurity) -> None:
        self._environment = environment
        self._plain = environment.transport
        self._security = security
        self._names: dict[str, str] = {}
        """By address the one with a name that has led to it: the certificate may have either."""

    async def connect(self, address: str) -> Connection:
        """A connection to ``host:port``."""
        mode = self._security.mode
        if mode == "off":
            return await self._plain.connect(address)
        try:
            return await self._checked(await self._connect_tls(address))
        except ProtocolError as error:
            if mode == "required" or not isinstance(error, NoTls):
                log.warning("no secure connection", address=address, reason=error.message)
                raise NodeUnavailable(error.message) from error
        return await self._plain.connect(address)

    async def look_up(self, address: str) -> Sequence[str]:
        """As `dynamo_py.runtime.environment.LookUp`."""
        found = await self._environment.look_up(address)
        if not has_host_name(address):  # Links look up what they dial, numbers too.
            return found
        others = {other: name for other, name in self._names.items() if name != address}
        self._names = others | dict.fromkeys(map(numeric_address, found), address)
        return found

    async def _connect_tls(self, address: str) -> TlsConnection:
        connecting = self._security.keys.connecting
        try:
            return await connect_tls(self._plain, address, connecting)
        except ProtocolError as error:
            name = self._names.get(address, address)
            if name == address or isinstance(error, NoTls):
                raise
            return await connect_tls(self._plain, address, lambda _: connecting(name))

    async def _checked(self, connection: TlsConnection) -> Connection:
        """The connection to a node whose certificate is valid; raises `ProtocolError`."""
        shown = self._security.read_certificate(connection.certificates)
        # The other side ends the connection when this node's certificate expires.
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
        return _SecureListening(await self._plain.listen(address), self._security, turns)


class _SecureListening:
    def __init__(self, plain: Listening, security: NodeSecurity, turns: HandshakeTurns) -> None:
        self._plain = plain
        self._security = security
        self._turns = turns
        self.address = plain.address

    async def accept(self) -> Connection:
        """The next connection, whose first byte says whether it is plain."""
        connection = await self._plain.accept()
        if self._security.mode == "off":
            return connection
        session = partial(self._security.keys.accepting, connection.remote)
        return AcceptedConnection(connection, session, self._security.read_certificate, self._turns)

    async def aclose(self) -> None:
        """Stop listening."""
        await self._plain.aclose()
