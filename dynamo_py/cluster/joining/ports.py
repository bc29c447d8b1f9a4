"""The ports that a node listens on, and the addresses at which others can reach them.

The ports are bound before anything else starts, and are closed last.

A node that listens on all network interfaces (0.0.0.0) does not know its own address. It adopts the
host that another node used to reach it, preferring a host that is named in its certificate. If that
host is a DNS name that turns out to resolve to several nodes, it uses its IP address instead.

An IP address that the certificate lacks is advertised under a certified name, if there is one (see
`dynamo_py.cluster.joining.certified_address`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager

from dynamo_py.cluster.membership import Addresses
from dynamo_py.config import WILDCARDS, NodeConfig, has_host_name
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.runtime.environment import Listening, Transport
from dynamo_py.wire.levels import LEVEL

LOOPBACK = ("localhost", "127.", "[::1]")


class Ports:
    """The listening ports of one node, and the addresses that it advertises for them."""

    def __init__(self, is_certified: Callable[[str], bool]) -> None:
        """``is_certified`` returns whether this node's certificate is valid for a host."""
        self._is_certified = is_certified
        self.listening: dict[str, Listening] = {}
        """The listener for each configured role: ``client``, ``peer`` and ``http``."""
        self.level = LEVEL
        """This node's protocol level, which says which messages and formats it supports."""
        self.is_drained = False
        """Whether clients should use other nodes until this node is restarted."""
        self._name = ""
        self._processes = 1
        self._advertised: dict[str, str | None] = {}
        self._host = ""
        """The host that another node used to reach this node. Empty until that happens."""
        self._ip_address = ""
        """If `_host` is a DNS name, an IP address that another node used to reach this node."""
        self._shared_name = ""
        """The most recent DNS name that turned out to resolve to several nodes."""
        self._own: set[str] = set()
        """The addresses at which this node has connected to itself."""
        self._certified_names: dict[str, str] = {}
        self._own_name = ""
        self.other_machines: Collection[str] = ()
        """The names of the cluster's other machines, including removed ones. Such a name leads here
        if this machine has taken over a dead machine's IP address, but only until DNS changes."""

    async def bind(self, config: NodeConfig, transport: Transport) -> None:
        """Bind the addresses in ``config``. Raises `WrongState` if an address is in use.

        After an error, the ports that were already bound stay bound until `aclose` is called.
        """
        self._name = config.name
        self._processes = config.processes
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
                with _naming_setting_in_errors(config, setting):
                    self.listening[role] = await transport.listen(address)

    @property
    def addresses(self) -> dict[str, str]:
        """The bound address for each configured role: ``client``, ``peer`` and ``http``."""
        return {role: listening.address for role, listening in self.listening.items()}

    def reached_at(self, address: str) -> bool:
        """Record that another node reached this node at ``address``. The port is ignored.

        The first host is kept, unless other machines cannot use it because it is a loopback address
        or is not named in this node's certificate. Returns whether `advertised` has changed.
        """
        host = address.rpartition(":")[0]
        if host in WILDCARDS:
            return False
        before = self.advertised
        # An IP address that is not advertised is kept, in case the DNS name turns out to be shared.
        if self._is_better(host):
            # `has_host_name` expects an address, so a colon is appended to the host.
            is_replacing_ip_address = self._host and not has_host_name(f"{self._host}:")
            if is_replacing_ip_address:
                self._ip_address = "" if self._host.startswith(LOOPBACK) else self._host
            self._host = host
        elif not host.startswith(LOOPBACK) and not has_host_name(address):
            self._ip_address = host
        return self.advertised != before

    def _is_better(self, host: str) -> bool:
        """Return whether ``host`` should replace the host that this node advertises.

        Any host replaces a missing or loopback host. Otherwise, only a host that is named in this
        node's certificate replaces one that is not.
        """
        if not self._host or self._host.startswith(LOOPBACK):
            return True
        if host.startswith(LOOPBACK) or host == self._shared_name:
            return False
        return self._is_certified(host) and not self._is_certified(self._host)

    @property
    def unverified_name(self) -> str:
        """This node's learned peer address if its DNS name needs checking, otherwise empty.

        The name needs checking if another node has reached this node by IP address instead, because
        the name may then stand for several nodes.
        """
        peer = self.advertised.get("peer", "")
        is_learned = bool(self._ip_address) and peer.startswith(f"{self._host}:")
        return peer if is_learned and has_host_name(peer) else ""

    def verify_name(self, *, is_shared: bool) -> None:
        """Record the result of checking `unverified_name`.

        If the name resolves to several nodes, advertise this node's IP address instead.
        """
        if is_shared:
            self._shared_name, self._host = self._host, self._ip_address
        self._ip_address = ""

    def set_certified_names(self, names: Mapping[str, str], *, own: str) -> None:
        """Record the certified name of each IP address, and this machine's ``own``, if any.

        Earlier names stay unless they are replaced, because a DNS lookup may have failed.
        """
        self._certified_names |= names
        self._own_name = own or self._own_name

    def reached_itself_at(self, address: str) -> None:
        """Record that ``address``, which may be a seed, belongs to this node itself."""
        self._own.add(address)

    def is_own_peer_address(self, address: str) -> bool:
        """Return whether ``address`` is known to lead to this node's peer port."""
        return address in self.own_peer_addresses

    @property
    def own_peer_addresses(self) -> set[str | None]:
        """The addresses that are known to lead to this node's peer port."""
        return {*self._own, self.addresses.get("peer"), self.advertised.get("peer")}

    @property
    def advertised(self) -> dict[str, str]:
        """The address at which others can reach this node for each role; empty if not yet known."""
        return {
            role: self._advertised.get(role) or self._reachable(address)
            for role, address in self.addresses.items()
        }

    @property
    def published(self) -> Addresses:
        """The addresses that this node publishes to the other members by gossip."""
        found = self.advertised
        # Gossip requires a non-empty address, so a node without a peer port publishes "NAME:0".
        peer = found.get("peer") or self.addresses.get("peer", f"{self._name}:0")
        client, http = found.get("client", ""), found.get("http", "")
        return Addresses(peer, client, http, self.level, self.is_drained, self._processes)

    def _reachable(self, bound: str) -> str:
        host, _, port = bound.rpartition(":")
        if host not in WILDCARDS:
            host = self._certified(host)
        elif self._own_name and (not self._host or self._host.startswith(LOOPBACK)):
            host = self._own_name  # No node of another machine has connected so far.
        elif not (host := self._host and self._certified(self._host)):
            return ""
        # A machine is named after its host, with or without the domain.
        names = {host, host.partition(".")[0]} if has_host_name(f"{host}:") else {host}
        if self._own_name and not names.isdisjoint(self.other_machines):
            host = self._own_name
        return f"{host}:{port}"

    def _certified(self, host: str) -> str:
        """Return ``host``, or its certified name if the certificate lacks ``host`` itself."""
        own_name = "" if host.startswith(LOOPBACK) else self._own_name
        name = self._certified_names.get(host, own_name)
        return name if name and not self._is_certified(host) else host

    async def aclose(self) -> None:
        """Close all ports."""
        for listening in self.listening.values():
            await listening.aclose()


@contextmanager
def _naming_setting_in_errors(config: NodeConfig, setting: str) -> Iterator[None]:
    """Extend any error about an address with the name of the setting that specifies it."""
    # A default address can only come from `dyn-cli node run`, so name its option.
    option = f"--{setting.replace('_', '-')}"
    chosen_by = config.label(setting) if setting in config.given else option
    try:
        yield
    except WrongState as error:
        raise WrongState(f"{error.message}: choose another one with {chosen_by}") from error
    except InvalidRequest as error:
        raise InvalidRequest(f"{chosen_by}: {error.message}") from error
