"""Records the failed and the slow connections of clients, for the diagnosis."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.clients.client_loads import Client, client_at
from dynamo_py.server.clients.recent_problems import ProblemSource, RecentProblems
from dynamo_py.wire.client.vitals import CONNECT, LOGIN, SHED, TLS
from dynamo_py.wire.handshake import Login
from dynamo_py.wire.levels import decode_terms
from dynamo_py.wire.messages import Hello

_COUNTERS = {
    "client_connections_refused_total": (
        CONNECT,
        "a limit on the client port's connections, handshakes or buffers was reached",
    ),
    "http_connections_closed_total": (
        CONNECT,
        "a limit on the HTTP port's connections, handshakes or buffers was reached",
    ),
    "client_requests_held_up_total": ("request", "it had waited for half of its timeout"),
}
"""The ports' metrics that count rejections, each with the operation and an explanation."""
_WHY_SHED = "TLS handshakes arrived too quickly, or from a host whose handshakes had just failed"


class ConnectionProblems:
    """Wraps the checks of new client connections, and follows the ports' counters."""

    def __init__(self, recent: RecentProblems) -> None:
        self._recent = recent
        self._recorded = dict.fromkeys(_COUNTERS, 0)
        self._shed = 0

    def check(
        self, check: Callable[[Connection, str], None], connection: Connection, role: str
    ) -> None:
        """Call ``check``, and record its error."""
        try:
            check(connection, role)
        except DynamoError as error:
            self.tls_failed(connection.remote, error)
            raise

    def tls_failed(self, remote: str, error: DynamoError) -> None:
        """Record that a client lacks TLS, or that one side has rejected the other's certificate."""
        source = ProblemSource(type(error).__name__, TLS, *client_at(None, remote))
        self._recent.record(source, example=error.message)

    async def log_in(
        self, control: AccessControl, connection: Connection, hello: Hello
    ) -> Login | None:
        """Call `AccessControl.log_in`, and record its error."""
        try:
            return await control.log_in(connection, hello)
        except DynamoError as error:
            shown = connection.certificate
            name = decode_terms(hello.proof).credential.partition(":")[0]
            name = name or (shown.name if shown else "")
            # An unknown name may be a password in the wrong field.
            user = name if control.users.now.is_user(name) else None
            source = ProblemSource(type(error).__name__, LOGIN, *client_at(user, connection.remote))
            self._recent.record(source, example=error.message)
            # The port counts this error too, but here the client is at fault.
            self._recorded["client_connections_refused_total"] += isinstance(error, Overloaded)
            raise

    def transfer_was_slow(self, source: ProblemSource, took_s: float) -> None:
        """Record a slow upload or download."""
        self._recent.record(source, took_s=took_s)

    def refused(self, count_by_reason: Mapping[str, int]) -> None:
        """Record the connections that were refused for lack of file descriptors."""
        for reason, count in count_by_reason.items():
            source = ProblemSource(Overloaded.__name__, CONNECT)
            self._recent.record(source, example=reason, times=count)

    def sample_shed_handshakes(self, total: int, latest: Sequence[str]) -> None:
        """Record the client port's new shed handshakes. Call this before `sample`.

        ``latest`` are the addresses of the latest ones, from which each host's share is estimated.
        """
        if new := total - self._shed:
            self._shed = total
            self._recorded["client_connections_refused_total"] += new  # That includes them.
            known = list(latest)[-new:]
            # Spread the new handshakes evenly over the known addresses.
            times: Counter[Client] = Counter()
            for place, remote in enumerate(known):
                times[client_at(None, remote)] += (new + place) // len(known)
            for client, count in times.items():
                source = ProblemSource(SHED, CONNECT, *client)
                self._recent.record(source, example=_WHY_SHED, times=count)

    def sample(self, metrics: Mapping[str, float]) -> None:
        """Record the rejections that the ports' ``metrics`` have gained since the last call."""
        for name, (operation, example) in _COUNTERS.items():
            if (new := int(metrics.get(name, 0)) - self._recorded[name]) > 0:
                self._recorded[name] += new
                source = ProblemSource(Overloaded.__name__, operation)
                self._recent.record(source, example=example, times=new)
