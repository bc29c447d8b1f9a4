"""Manages a node's certificates and keys, and uses them to accept or reject connections.

`NodeSecurity` reads ``ca.crt``, ``tls.crt``, ``tls.key`` and ``crl.pem`` at startup, and `run`
reloads them when they change. If the new files are unusable, the problem is logged and the previous
files stay in use. Open connections stay open, unless their certificate has been revoked or has
expired.

The setting `security.mode` controls unencrypted connections:

    off         TLS is not used.
    optional    Each port accepts both kinds of connection. This node connects with TLS, and falls
                back to an unencrypted connection if the other side has no TLS. This lets you
                enable TLS in a running cluster, one node at a time.
    required    Unencrypted connections are rejected, and any that are open are closed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from dynamo_py.config import SecurityConfig
from dynamo_py.errors import DynamoError, InvalidRequest, WrongState
from dynamo_py.net.security.exposure import exposure, remedy
from dynamo_py.runtime.environment import Certificate, Connection, Environment, Listening, Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.vitals import Concern
from dynamo_py.wire.handshake import PEER
from dynamo_py.wire.reasons.advice import advised
from dynamo_py.wire.reasons.sentences import concern_line

if TYPE_CHECKING:
    from dynamo_py.net.security.certificates import Validity
    from dynamo_py.net.security.node_keys import Keys, Stamps

LOOK_S = 5.0
"""Interval between checks of the certificate files. An unusable file is reported only if it is
still unusable at the next check, because the files are replaced one at a time."""
RECONNECT_BEFORE_EXPIRY_S = 30.0
"""A link between nodes is reopened with newer certificates this long before its current
certificates expire."""
WARNED_DAYS = (30, 7)
"""A warning is logged at each of these numbers of days before a certificate expires. `warnings`
includes the certificate from the first of these days on."""
EXPIRING_MAX = 20
"""Maximum number of soon-to-expire client certificates that are remembered for warnings."""

log = get_logger("dynamo_py.security.node_security")


class NodeSecurity:
    """Applies TLS to one node's connections. Without a certificate directory, it only warns."""

    def __init__(
        self,
        config: SecurityConfig,
        *,
        wall_ms: Callable[[], int],
        hosts: Callable[[], Sequence[str]],
        user_id: int | None = None,
    ) -> None:
        """Read the certificate files. Raises `InvalidRequest` if they are unusable.

        ``hosts`` returns the known hosts of the cluster's nodes. Pass ``user_id`` to check the
        files for a node that another user runs.
        """
        self._config = config
        self._hosts = hosts
        self._wall_ms = wall_ms
        self._directory: Path | None = None
        self._keys: Keys | None = None
        if config.directory:
            # This import is slow, so only nodes that use certificates pay for it.
            from dynamo_py.net.security.node_keys import files_in, read_keys

            self._directory = files_in(Path(config.directory))
            self._keys = read_keys(self._directory, config.node_names, user_id)
        self._broken: Stamps | None = None
        """The stamps of the files, if they were unusable at the last check."""
        self._why_broken = ""
        self._expiring: dict[str, Validity] = {}
        """Client certificates that expire soon, by user name, with the most recently seen last."""
        self._warned: dict[Validity, int] = {}
        """For each certificate, the threshold in days for which a warning was last logged."""
        self._next_expiry_s = math.inf
        """A lower bound on the expiry times of the certificates of all open connections."""
        self._outdated: list[str] = []
        """The most recently logged warnings about outdated revocation lists."""

    @property
    def mode(self) -> str:
        """The security mode in force: ``off``, ``optional`` or ``required``."""
        return self._config.mode_in_force

    def configure(self, config: SecurityConfig) -> None:
        """Apply new security settings.

        Raises `InvalidRequest` if this node's certificate has none of the new ``node_names``.
        """
        if self._directory is not None and config.node_names != self._config.node_names:
            from dynamo_py.net.security.node_keys import read_keys

            self._keys = read_keys(self._directory, config.node_names)
        self._config = config

    # --- connections -----------------------------------------------------------------------------

    def around(self, environment: Environment) -> Environment:
        """Return ``environment`` with TLS added. Each new connection uses the mode then in
        force."""
        if self._keys is None:
            return environment
        from dynamo_py.net.security.secure_transport import SecureTransport

        transport = SecureTransport(environment, self)
        return replace(environment, transport=transport, look_up=transport.look_up)

    def mark_as_peer_port(self, listening: Listening) -> None:
        """Give the TLS handshakes of this port, if it has any, the queueing time for nodes."""
        if self._keys is not None:
            from dynamo_py.net.security.secure_transport import mark_as_peer_port

            mark_as_peer_port(listening)

    def mark_as_http_port(self, listening: Listening) -> None:
        """Let the TLS handshakes of this port wait, because browsers and proxies do not retry."""
        if self._keys is not None:
            from dynamo_py.net.security.secure_transport import mark_as_http_port

            mark_as_http_port(listening)

    def observe_failures(
        self, listening: Listening, observer: Callable[[str, DynamoError], None]
    ) -> None:
        """Call ``observer`` with the address and the error of each rejected TLS handshake."""
        if self._keys is not None:
            from dynamo_py.net.security.secure_transport import observe_failures

            observe_failures(listening, observer)

    def check(self, connection: Connection, role: str) -> None:
        """Raise `WrongState` if a connection to the port for ``role`` must be rejected.

        With the role `PEER`, this also checks outgoing connections to other nodes.
        """
        shown = connection.certificate
        if shown is not None and (reason := self.why_refused(shown)):
            raise WrongState(f"the certificate of {shown.name!r} {reason}")
        # The other modes accept plain text, so demanding a certificate would protect nothing.
        if self.mode != "required":
            return
        if not connection.is_encrypted:
            raise advised(
                WrongState("this node takes encrypted connections alone: a client needs "),
                python="tls=, or DYN_TLS, a node --security",
                shell="DYN_TLS, a node --security",
            )
        if role == PEER:
            self._check_node(shown)

    def _check_node(self, shown: Certificate | None) -> None:
        """Raise `WrongState` unless the certificate identifies a node of this cluster."""
        if shown is None or not shown.is_node:
            whose = f"that of {shown.name!r} is a user's" if shown else "there is none"
            raise WrongState(f"this port is for nodes, which need a node's certificate: {whose}")
        # The CA may sign for other servers too. These names mark the cluster's own nodes. If there
        # are none, any node certificate is accepted.
        names = self.keys.node_names
        if names and names.isdisjoint(shown.names):
            raise WrongState(
                f"the certificate of {shown.name!r} names no node of this cluster: dyn-cli security"
                " renew makes one that does, or security.node_names says which names count"
            )

    def has_node_certificate(self, connection: Connection) -> bool:
        """Return whether the other side presented a valid certificate of a node of this cluster."""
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
        """Check an outgoing connection to another node. See `check`.

        Also raises `WrongState` if the connection's certificates are about to expire and a new
        connection would last longer.
        """
        self.check(connection, PEER)
        shown = connection.certificate
        if shown is None:
            return
        expires_soon = shown.expires_s < self._reconnect_horizon_s()
        # Reconnecting can help only if this node's current certificate outlasts the connection.
        if expires_soon and shown.expires_s < self.keys.expires_s:
            raise WrongState("the certificates with which this connection was made expire soon")

    def _reconnect_horizon_s(self) -> float:
        return self._wall_ms() / 1000 + RECONNECT_BEFORE_EXPIRY_S

    def why_refused(self, certificate: Certificate) -> str:
        """Return why a connection's certificate is no longer valid, or "" if it still is.

        The reason is ``was revoked`` or ``has expired``. It may apply to the certificate itself or
        to a CA that signed it.
        """
        if reason := self._why_invalid(certificate):
            return reason
        # Remember the earliest expiry, so that `run` checks the connections again before it.
        self._next_expiry_s = min(self._next_expiry_s, certificate.expires_s)
        return ""

    def _why_invalid(self, certificate: Certificate) -> str:
        if not self.keys.revoked.isdisjoint(certificate.numbers):
            return "was revoked"
        return "has expired" if certificate.expires_s * 1000 <= self._wall_ms() else ""

    def why_unusable(self) -> str:
        """Return why others would reject this node's own certificate, or "" if they would not."""
        if self.mode == "off" or not (reason := self._why_invalid(self.keys.shown)):
            return ""
        return f"this node's certificate, or a CA that signed it, {reason}: renew it"

    def is_certified(self, host: str) -> bool:
        """Return whether others would accept this node's certificate when connecting to
        ``host``."""
        if self._keys is None:
            return True
        from dynamo_py.net.security.certificates import is_named

        return is_named(host.strip("[]"), self._keys.hosts)

    def read_certificate(self, certificates: list[bytes]) -> Certificate:
        """Return the identity in the certificate chain that the other side presented.

        The first certificate is the other side's own, and the rest lead to a trusted CA. A client
        certificate that expires soon is remembered for `warnings`.
        """
        from dynamo_py.net.security.certificates import read_presented

        shown, validity = read_presented(certificates)
        # Drop the user's old entry, because the certificate may have been renewed. A new entry goes
        # to the end of the dict, so the user who was seen longest ago is evicted first.
        self._expiring.pop(shown.name, None)
        if not shown.is_node and validity.days_left(self._wall_ms() / 1000) < WARNED_DAYS[0]:
            self._expiring[shown.name] = validity
            if len(self._expiring) > EXPIRING_MAX:
                del self._expiring[next(iter(self._expiring))]
        return shown

    @property
    def keys(self) -> Keys:
        """The private key and certificates that are currently in use."""
        assert self._keys is not None
        return self._keys

    # --- reloading the files ----------------------------------------------------------------------

    async def run(
        self,
        offload: Offload,
        addresses: Mapping[str, str],
        on_refused: Callable[[], None],
    ) -> None:
        """Log security problems, and reload the certificate files whenever they change.

        ``addresses`` are the node's bound addresses. ``on_refused`` is called when the files have
        changed or certificates are about to expire, because open connections may then have to be
        closed (see `check` and `check_link`).
        """
        if exposed := self.exposure(addresses.values()):
            log.warning("anybody may connect", reason=concern_line(exposed))
        for warning in self._node_name_warnings():
            log.warning("certificates of others make nodes", reason=warning)
        while self._directory is not None:
            self._warn_of_expiry()
            await trio.sleep(LOOK_S)
            before = self.keys
            await offload(partial(self._reload_if_changed, self._directory))
            if self.keys is not before or self._next_expiry_s < self._reconnect_horizon_s():
                # Checking the open connections again will lower this bound.
                self._next_expiry_s = math.inf
                on_refused()

    def _reload_if_changed(self, directory: Path) -> None:
        """Reload the certificate files if they have changed. Runs in a worker thread."""
        from dynamo_py.net.security.node_keys import read_keys, stamps_of

        stamps = stamps_of(directory)
        if stamps == self.keys.stamps:
            self._broken, self._why_broken = None, ""
            return
        # A file's stamp is its inode, time and size, or all zeros if the file is missing.
        is_removed = any(
            any(before) and not any(now)
            for before, now in zip(self.keys.stamps, stamps, strict=True)
        )
        # `_broken` holds the stamps of the previous check, if the files were unusable then.
        if is_removed and stamps != self._broken:
            # Tools such as install(1) remove a file before they write its replacement, so wait for
            # the next check.
            self._broken = stamps
            return
        try:
            self._keys = read_keys(directory, self._config.node_names)
        except InvalidRequest as error:
            # Report the error once, and only if the files have not changed since the previous
            # check.
            if stamps == self._broken and error.message != self._why_broken:
                self._why_broken = error.message
                log.error("new certificates cannot be used", reason=error.message)
            self._broken = stamps
        else:
            self._broken, self._why_broken = None, ""
            revoked = len(self._keys.revoked)
            log.info("certificates read again", directory=str(directory), revoked=revoked)

    # --- warnings and metrics ---------------------------------------------------------------------

    def warnings(self, addresses: Mapping[str, str]) -> list[str]:
        """Return a warning for each security problem. ``addresses`` are the bound addresses."""
        now_s = self._wall_ms() / 1000
        concerns = [validity.concern(now_s) for validity in self.expiring()]
        if exposed := self.exposure(addresses.values()):
            concerns.insert(0, exposed)
        return [*map(concern_line, concerns), *self.problems()]

    def expiring(self) -> list[Validity]:
        """Return the certificates of this node and of its recent clients that expire soon."""
        known = [*self._keys.validities, *self._expiring.values()] if self._keys else []
        return [each for each in known if each.days_left(self._wall_ms() / 1000) < WARNED_DAYS[0]]

    def problems(self) -> list[str]:
        """Return the warnings about the security files, except for expiring certificates."""
        found = self._node_name_warnings()
        if self._keys is not None:
            found += self._keys.lists.warnings(self._wall_ms() / 1000)
            found += [
                f"the node's certificate names {name}, which fits no host: a * needs two names"
                " after it"
                for name in self._keys.invalid_wildcards
            ]
        if self._why_broken:
            found.append(f"new certificates cannot be used: {self._why_broken}")
        return found

    def exposure(self, addresses: Iterable[str]) -> Concern | None:
        """Return a warning with advice if anyone can use this node at ``addresses``."""
        if not (found := exposure(self._config, addresses)):
            return None
        return Concern(found, remedy(self._config, self._hosts()))

    def _node_name_warnings(self) -> list[str]:
        """Warn if TLS is required, but no name distinguishes nodes from the CA's other servers."""
        if self.mode != "required" or self.keys.node_names:
            return []
        return [
            "each certificate for a server and a client makes a node, if an authority in ca.crt has"
            " signed it: run dyn-cli security renew DIR, and copy DIR/nodes to each node. With"
            " another authority's, dyn-cli config set NODE security.node_names=NAME names the nodes"
        ]

    def metrics(self) -> dict[str, float]:
        """Return the security metrics by name, such as the earliest expiry time in each file."""
        if self._keys is None:
            return {}
        outdated = self._keys.lists.warnings(self._wall_ms() / 1000)
        metrics: dict[str, float] = {"revocation_lists_outdated": len(outdated)}
        for validity in self._keys.validities:
            name = "authority" if validity.is_authority else "certificate"
            metric = f"{name}_expires_timestamp_seconds"
            # ``ca.crt`` may hold several certificates. Report the one that expires first.
            metrics[metric] = min(validity.expires_s, metrics.get(metric, validity.expires_s))
        return metrics

    def _warn_of_expiry(self) -> None:
        """Log warnings about expiring certificates and outdated revocation lists.

        Each certificate is logged once at 30 days before it expires, once at 7 days, and once when
        it has expired. Each revocation list is logged once, when its successor is due.
        """
        now_s = self._wall_ms() / 1000
        before, self._outdated = self._outdated, self.keys.lists.warnings(now_s)
        for reason in self._outdated:
            if reason not in before:
                log.warning("revocation list out of date", reason=reason)
        in_use = self.keys.validities
        self._warned = {each: days for each, days in self._warned.items() if each in in_use}
        for validity in in_use:
            # The thresholds are in descending order, so the last one that was passed is the most
            # urgent.
            passed = [days for days in (*WARNED_DAYS, 0) if validity.days_left(now_s) < days]
            if not passed:
                continue
            threshold_days = passed[-1]
            if self._warned.get(validity) != threshold_days:
                self._warned[validity] = threshold_days
                write = log.warning if threshold_days > 0 else log.error
                write("certificate expires", reason=concern_line(validity.concern(now_s)))


def refuse_plain(connection: Connection) -> None:
    """Raise `WrongState` for an unencrypted connection, so that it can be reopened with TLS."""
    if not connection.is_encrypted:
        raise WrongState("this node speaks TLS by now")
