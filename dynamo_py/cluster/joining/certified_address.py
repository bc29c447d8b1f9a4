"""Finds the name in a node's certificate under which other machines can reach the node.

A handshake tells a node only its IP address, unless another node has dialled it by name. That
happens to a seed, but not to the additional nodes of a machine, or to a machine that is added
later. Certificates usually list host names, so peers and clients would reject the IP address.

Each node therefore resolves the names that its certificate covers, and `Ports` advertises the name
that leads to the node. If there is none, the node does not join, because it would count towards
majorities as a member that is always down.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress

import trio

from dynamo_py.cluster.joining.ports import LOOPBACK, Ports
from dynamo_py.cluster.joining.seeds import WAIT_S, Seeds, nodes_at
from dynamo_py.config import WILDCARDS, NodeConfig, has_host_name
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.security.machine_names import machine_names
from dynamo_py.net.security.node_security import NodeSecurity
from dynamo_py.net.tcp.sockets import numeric_address

LOOK_UP_S = 5.0
"""Minimum interval between DNS lookups of the certificate's names."""


class CertifiedAddress:
    """Gives `Ports` the certified names of this machine, and checks the advertised address."""

    def __init__(
        self, config: NodeConfig, ports: Ports, seeds: Seeds, security: NodeSecurity
    ) -> None:
        self._config = config
        self._ports = ports
        self._seeds = seeds
        self._security = security
        self._looked_up_s = -math.inf
        self._unresolved = ""
        """A certified name that has failed to resolve, if DNS seems to be at fault."""

    @property
    def why_rejected(self) -> str:
        """Why other nodes would reject this node's peer address, or "" if they would not."""
        address = self._ports.advertised.get("peer", "")
        host = _host(address)
        is_certified = self._security.is_certified
        if not address or self._security.mode == "off" or is_certified(host):
            return ""
        # Nodes also accept a certificate for the name of a seed that resolves to the address.
        if any(is_certified(_host(seed)) for seed in self._seeds.resolving_to(address)):
            return ""
        if self._unresolved and not self._config.peer_advertise:
            return (
                f"other nodes cannot connect to {address}, because this node must advertise a name"
                f" in its certificate, and {self._unresolved} does not resolve: repair DNS"
            )
        return (
            f"other nodes cannot connect to {address}, because this node's certificate does not"
            f" name {host}: add this machine with `dyn-cli security renew DIR --host NAME` and"
            " install DIR/nodes here, or set advertise and peer_advertise to a certified name"
        )

    async def refresh(self) -> None:
        """Resolve the certified names, if a port needs one and the last lookup is not recent."""
        if not self._needs_name or trio.current_time() < self._looked_up_s + LOOK_UP_S:
            return
        own = self._usable(self._own_names())
        seeds = list(map(_host, self._seeds.given))
        others = self._usable([*seeds, *self._security.keys.hosts])
        found = await self._resolve(dict.fromkeys([*own, *others]))
        self._looked_up_s = trio.current_time()
        # Debian and Ubuntu resolve a machine's own name to 127.0.1.1.
        local = [name for name, at in found.items() if at[0].startswith(LOOPBACK)]
        # If DNS works for other names, only a name of this machine can be the missing one.
        suspects = own if len(found) > len(local) else [*own, *others]
        self._unresolved = next((name for name in suspects if name not in found), "")
        # A local name comes before any other name for this machine, which may be a moving alias.
        has_local_name = any(name in own and not name.startswith(LOOPBACK) for name in local)
        names: dict[str, str] = {}
        for name, addresses in found.items():
            is_candidate = name in seeds or not has_local_name
            if name in own or (is_candidate and len(nodes_at(addresses)) == 1):
                for address in addresses:
                    names.setdefault(_host(address), name)
        own += local
        reachable = (name for name in own if name in found and not name.startswith(LOOPBACK))
        self._ports.set_certified_names(names, own=next(reachable, ""))

    @property
    def _needs_name(self) -> bool:
        """Whether TLS is used, and an advertised host is still unknown or is not certified."""
        hosts = map(_host, self._ports.advertised.values())
        return self._security.mode != "off" and not all(map(self._security.is_certified, hosts))

    def _own_names(self) -> list[str]:
        """Return the names that stand for this machine if they are host names, best first."""
        config = self._config
        addresses = (config.peer_advertise, config.advertise, config.peer_listen, config.listen)
        # The additional nodes of a machine know the first node's name as their `machine`.
        first_node = config.machine if config.processes > 1 else ""
        configured = [*map(_host, filter(None, addresses)), first_node, config.name]
        return [*configured, *sorted(machine_names())]

    def _usable(self, hosts: Iterable[str]) -> list[str]:
        """Return the certified DNS names among ``hosts``, except for seeds of several nodes."""
        shared = map(_host, filter(self._seeds.is_shared, self._seeds.given))
        excluded = {*WILDCARDS, *shared}
        # A certificate may also list patterns, and IPv6 addresses without brackets.
        names = [host for host in hosts if has_host_name(f"{host}:") and not {"*", ":"} & set(host)]
        return [name for name in filter(self._security.is_certified, names) if name not in excluded]

    async def _resolve(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Return the numeric addresses of the names that resolve in time, in the given order."""
        found: dict[str, list[str]] = {name: [] for name in names}

        async def resolve(name: str) -> None:
            with suppress(NodeUnavailable):
                found[name] += map(numeric_address, await self._seeds.look_up(f"{name}:0"))

        # The first lookup delays the start. Later ones wait for even a slow DNS server.
        with trio.move_on_after(WAIT_S if self._looked_up_s == -math.inf else math.inf):
            async with trio.open_nursery() as nursery:
                for name in found:
                    nursery.start_soon(resolve, name)
        return {name: addresses for name, addresses in found.items() if addresses}


def _host(address: str) -> str:
    return address.rpartition(":")[0]
