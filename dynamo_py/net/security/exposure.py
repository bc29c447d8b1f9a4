"""Detects that a node is open to anyone on the network, and suggests commands to secure it.

The commands include the cluster's actual hosts. `dyn-cli node run`, the log, `cluster status` and
the console all take their wording from this module.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from fcntl import ioctl

from dynamo_py.config import WILDCARDS, NodeConfig, SecurityConfig
from dynamo_py.runtime.observability.shell import command_line

LOOPBACK = ("127.", "localhost:", "[::1]:")
"""Prefixes of the addresses that can only be reached from this machine."""
HOSTS_MAX = 16
"""Maximum number of hosts in a warning. The cluster's status has one such warning for each node."""
_GET_ADDRESS = 0x8915
"""Linux's ``SIOCGIFADDR`` ioctl, which returns the IPv4 address of a network interface."""


def exposure(security: SecurityConfig, addresses: Iterable[str]) -> str:
    """Return a warning if anyone on the network can use a node bound to ``addresses``.

    Return an empty string if the node is not exposed, or if the operator has explicitly chosen the
    security mode ``off``.
    """
    reachable = [each for each in addresses if not each.startswith(LOOPBACK)]
    if not reachable or security.mode == "off" or security.mode_in_force == "required":
        return ""
    # Show only the ports, because a listener's host may be 0.0.0.0, which others cannot connect to.
    ports = ", ".join(each.rpartition(":")[2] for each in reachable)
    return f"whoever reaches this node at port {ports} can read and write everything"


def remedy(security: SecurityConfig, hosts: Sequence[str]) -> str:
    """Return advice on securing an exposed node. ``hosts`` are the hosts of the cluster's nodes."""
    if security.mode == "optional":
        return (
            "once all clients and nodes use TLS, run dyn-cli config set NODE security.mode=required"
        )
    # Too many hosts would make the warning unreadable, so a placeholder stands for them.
    command = init_command(hosts) if len(hosts) <= HOSTS_MAX else f"{init_command([])} ..."
    return (
        f"make certificates ({command}), and start each node with a copy of them"
        " (--security certs/nodes, and DYN_NODE_SECURITY_MODE=optional while others still run"
        " without); or set security.mode=off, if everybody may"
    )


def init_command(hosts: Sequence[str]) -> str:
    """Return the command that creates certificates for nodes at ``hosts``."""
    return command_line("security init", "certs", host=list(hosts or ["HOST"]))


def hosts_of_cluster(config: NodeConfig, learned: Iterable[str] = ()) -> list[str]:
    """Return the hosts of the cluster's nodes, from the settings and the ``learned`` addresses."""
    advertised = (config.advertise, config.peer_advertise, config.http_advertise)
    bound = (config.listen, config.peer_listen, config.http_listen)
    own = _hosts(advertised + bound)
    if not own and not config.expect:  # With `expect`, the seeds already include this node.
        own = _hosts_of_machine()
    return list(dict.fromkeys([*own, *_hosts([*config.seeds, *learned])]))


def _hosts(addresses: Iterable[str | None]) -> list[str]:
    """Return the hosts of ``addresses``, except loopback hosts and wildcards such as 0.0.0.0."""
    found = []
    for address in addresses:
        if address and not address.startswith(LOOPBACK):
            host = address.rpartition(":")[0]
            if host not in WILDCARDS:
                found.append(host.removeprefix("[").removesuffix("]"))
    return found


def _hosts_of_machine() -> list[str]:
    """Return this machine's host name and IPv4 addresses, excluding loopback addresses."""
    found = [socket.gethostname()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no IPv4 address.
                answer = ioctl(any_socket, _GET_ADDRESS, struct.pack("256s", name.encode()))
                # The answer has 16 bytes of name, 4 of family and port, and then the address.
                found.append(socket.inet_ntoa(answer[20:24]))
    return [host for host in found if not f"{host}:".startswith(LOOPBACK)]
