"""The ports that a node listens on: bound before anything else starts, and closed last.

Also the addresses at which others reach them. A node that listens on all addresses of its machine
(0.0.0.0) does not know these: it takes the host by which another node has reached it, and rather
one that its certificate names. If that is a name which turns out to lead to several nodes, it takes
the address of the host instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dynamo_py.cluster.membership import Addresses
from dynamo_py.config import WILDCARDS, NodeConfig, has_host_name
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.runtime.environment import Listening, Transport
from dynamo_py.wire.levels import LEVEL

_LOOPBACK = ("localhost", "127.", "[::1]")


class Ports:
    """The bound ports of one node."""

    def __init__(self, is_certified: Callable[[str], bool]) -> None:
        """``is_certified`` tells whether others accept this node's certificate at a host."""
        self._is_certified = is_certified
        self.listening: dict[str, Listening] = {}
        """By role: ``client``, ``peer`` and ``http``, as far as they are configured."""
        self.level = LEVEL
        """The level of this node's messages and formats."""
        self.is_drained = False
        """Whether clients should use other nodes until this one is restarted."""
        self._name = ""
        self._advertised: dict[str, str | None] = {}
        self._host = ""
        """The host by which another node has reached this one; empty until one has."""
        self._number = ""
        """If that is a name: the address of the host by which another node has reached this one."""
        self._shared_name = ""
        """The last name that turned out to lead to several nodes."""
        self._own: set[str] = set()
        """Addresses at which this node has reached itself."""

    async def bind(self, config: NodeConfig, transport: Transport) -> None:
        """Bind the addresses in ``config``; raises `WrongState` if one is in use.

        Ports that are bound by then stay bound until `aclose`.
        """
        self._name = config.name
        self._advertised = {
            "client": config.advertise,
            "peer": config.peer_advertise,
            "http": config.http_advertise,
        }
        for role, setting in (
            ("client", "listen"),
            ("peer", "peer_listen"),
            ("http", "http_listen"),
        ):
            address = getattr(config, setting)
            if address is not None:
                with _naming(config, setting):
                    self.listening[role] = await transport.listen(address)

    @property
    def addresses(self) -> dict[str, str]:
        """The bound addresses by role: ``client``, ``peer``, ``http``, as far as configured."""
        return {role: listening.address for role, listening in self.listening.items()}

    def reached_at(self, address: str) -> bool:
        """Learn that another node sees this one at ``address``; its port does not matter.

        The first host is kept, unless it is of no use to other machines: a loopback address, or one
        that the certificate does not name. Returns whether `advertised` has changed.
        """
        host, before = address.rpartition(":")[0], self.advertised
        if host not in WILDCARDS and self._is_better(host):
            if self._host and not has_host_name(f"{self._host}:"):
                self._number = "" if self._host.startswith(_LOOPBACK) else self._host
            self._host = host
        elif not (host in WILDCARDS or host.startswith(_LOOPBACK) or has_host_name(address)):
            self._number = host
        return self.advertised != before

    def _is_better(self, host: str) -> bool:
        if not self._host or self._host.startswith(_LOOPBACK):
            return True
        if host.startswith(_LOOPBACK) or host == self._shared_name:
            return False
        return self._is_certified(host) and not self._is_certified(self._host)

    @property
    def doubted_name(self) -> str:
        """The name by which others reach this node, if one has used a number; or empty."""
        peer = self.advertised.get("peer", "")
        is_learned = bool(self._number) and peer.startswith(f"{self._host}:")
        return peer if is_learned and has_host_name(peer) else ""

    def judge_name(self, *, is_shared: bool) -> None:
        """End the doubt: a name that stands for several nodes makes way for the number."""
        if is_shared:
            self._shared_name, self._host = self._host, self._number
        self._number = ""

    def reached_itself_at(self, address: str) -> None:
        """Learn that ``address``, a seed for instance, is this node's own."""
        self._own.add(address)

    def is_own_peer_address(self, address: str) -> bool:
        """Whether ``address`` is known to lead to this node's port for peers."""
        known = (self.addresses.get("peer"), self.advertised.get("peer"))
        return address in self._own or address in known

    @property
    def advertised(self) -> dict[str, str]:
        """The addresses at which others reach this node, by role; empty where that is not known."""
        return {
            role: self._advertised.get(role) or self._reachable(address)
            for role, address in self.addresses.items()
        }

    @property
    def published(self) -> Addresses:
        """What this node publishes of them to the other members."""
        found = self.advertised
        peer = found.get("peer") or self.addresses.get("peer", f"{self._name}:0")
        client, http = found.get("client", ""), found.get("http", "")
        return Addresses(peer, client, http, self.level, self.is_drained)

    def _reachable(self, bound: str) -> str:
        host, _, port = bound.rpartition(":")
        if host not in WILDCARDS:
            return bound
        return f"{self._host}:{port}" if self._host else ""

    async def aclose(self) -> None:
        """Close them all."""
        for listening in self.listening.values():
            await listening.aclose()


@contextmanager
def _naming(config: NodeConfig, setting: str) -> Iterator[None]:
    """Name the setting of an address in the error about it."""
    option = f"--{setting.replace('_', '-')}"  # Only `dyn-cli node run` listens by default.
    chosen_by = config.label(setting) if setting in config.given else option
    try:
        yield
    except WrongState as error:
        raise WrongState(f"{error.message}: choose another one with {chosen_by}") from error
    except InvalidRequest as error:
        raise InvalidRequest(f"{chosen_by}: {error.message}") from error
