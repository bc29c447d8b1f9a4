"""The names, ports and settings of the nodes on the two sides of the network.

Each node listens for other nodes on one port, but advertises the port of its relay instead (see
`shopping_cart.web.network`).
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from dynamo_py.config import NodeConfig

NODES = 4
PORT_STEP = 10
PORTS_PER_NODE = 4
PARTITIONS = 16
"""A small number, so that the cluster starts quickly."""


class DemoNode(NamedTuple):
    """A demo node's name, its side of the network, and its addresses."""

    name: str
    side: str
    client: str
    """The address for clients."""
    peer: str
    """The node's real peer address, to which its relay forwards connections."""
    http: str
    """The address of the node's console."""
    relay: str
    """The relay's address, to which the other nodes connect."""


def demo_nodes(base_port: int) -> tuple[DemoNode, ...]:
    """Return all four nodes, with ports starting at ``base_port``.

    Each side has two nodes, which is enough to accept a put while the network is cut.
    """
    found = []
    for k, name in enumerate(("west-1", "west-2", "east-1", "east-2")):
        ports = range(base_port + PORT_STEP * k, base_port + PORT_STEP * k + PORTS_PER_NODE)
        addresses = (f"127.0.0.1:{port}" for port in ports)
        found.append(DemoNode(name, name.partition("-")[0], *addresses))
    return tuple(found)


def config_of(node: DemoNode, first: DemoNode, directory: Path) -> NodeConfig:
    """Return a node's settings. ``first`` creates the cluster, and the other nodes join it."""
    return NodeConfig(
        name=node.name,
        data_dir=str(directory / node.name),
        listen=node.client,
        peer_listen=node.peer,
        http_listen=node.http,
        peer_advertise=node.relay,
        seeds=() if node == first else (first.relay,),
        cluster="shop",
        partitions=PARTITIONS,
    )
