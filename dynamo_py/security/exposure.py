"""Whether anybody may use a node, and the commands that change it, with the hosts of its cluster.

`dyn-cli node run`, the log, `cluster status` and the console have their words from here.
"""

from __future__ import annotations

import shlex
import socket
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from fcntl import ioctl

from dynamo_py.config import WILDCARDS, NodeConfig, SecurityConfig

LOOPBACK = ("127.", "localhost:", "[::1]:")
"""How addresses begin that only this machine reaches."""
_GET_ADDRESS = 0x8915
"""``SIOCGIFADDR`` of Linux: asks for the IPv4 address of a network interface."""


def exposure(security: SecurityConfig, addresses: Iterable[str]) -> str:
    """That anybody may use a node with these bound ``addresses``; empty if that is not so.

    Also empty once somebody has chosen it, by the mode ``off``.
    """
    reachable = [each for each in addresses if not each.startswith(LOOPBACK)]
    if not reachable or security.mode == "off" or security.mode_in_force == "required":
        return ""
    # No host: that of a listener may be 0.0.0.0, which is of no use to others.
    ports = ", ".join(each.rpartition(":")[2] for each in reachable)
    return f"whoever reaches this node at port {ports} can read and write everything"


def remedy(security: SecurityConfig, hosts: Sequence[str]) -> str:
    """What to do about an `exposure`; ``hosts`` are those of the cluster's nodes."""
    if security.mode == "optional":
        return (
            "once all clients and nodes use TLS, run dyn-cli config set NODE security.mode=required"
        )
    return (
        f"make certificates ({init_command(hosts)}), and start each node with a copy of them"
        " (--security certs/nodes, and DYN_NODE_SECURITY_MODE=optional while others still run"
        " without); or set security.mode=off, if everybody may"
    )


def init_command(hosts: Sequence[str]) -> str:
    """The command that makes certificates for nodes at ``hosts``."""
    named = (f"--host {shlex.quote(host)}" for host in hosts or ["HOST"])
    return f"dyn-cli security init certs {' '.join(named)}"


def hosts_of_cluster(config: NodeConfig, learned: Iterable[str] = ()) -> list[str]:
    """The hosts by which others reach the nodes: of the settings, and of ``learned`` addresses."""
    own = _hosts(
        [
            *(config.advertise, config.peer_advertise, config.http_advertise),
            *(config.listen, config.peer_listen, config.http_listen),
        ]
    )
    if not own and not config.expect:  # With it this node is one of the seeds.
        own = _hosts_of_machine()
    return list(dict.fromkeys([*own, *_hosts([*config.seeds, *learned])]))


def _hosts(addresses: Iterable[str | None]) -> list[str]:
    found = []
    for address in addresses:
        if address and not address.startswith(LOOPBACK):
            host = address.rpartition(":")[0]
            if host not in WILDCARDS:
                found.append(host.removeprefix("[").removesuffix("]"))
    return found


def _hosts_of_machine() -> list[str]:
    """The name and the IPv4 addresses of this machine."""
    found = [socket.gethostname()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # It has no address.
                answer = ioctl(any_socket, _GET_ADDRESS, struct.pack("256s", name.encode()))
                found.append(socket.inet_ntoa(answer[20:24]))
    return [host for host in found if not f"{host}:".startswith(LOOPBACK)]
