"""Resolves the address of a node that asks to join, before a member admits that node."""

from __future__ import annotations

from contextlib import suppress

import trio
from msgspec.structs import replace

from dynamo_py.cluster.joining.seeds import WAIT_S
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import has_host_name
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.sockets import numeric_address
from dynamo_py.runtime.environment import LookUp
from dynamo_py.wire.peer.membership import Join


async def with_resolved_address(join: Join, view: ClusterView, look_up: LookUp) -> Join:
    """Return ``join``, with the recorded address of its namesake if both lead to the same port.

    A member that has lost its disk may advertise its host name instead of its IP address, or the
    reverse. Raises `NodeUnavailable` if a new node's host name does not resolve, because that node
    would count towards majorities as a member that is always down. A slow lookup decides nothing.
    """
    recorded = [seen.peer_address for seen in view.nodes.values() if seen.name == join.name]
    has_port = not join.peer_address.endswith(":0")
    if not has_port or join.node in view.nodes or join.peer_address in recorded:
        return join
    with trio.move_on_after(WAIT_S):
        own = await _endpoints(join.peer_address, look_up)
        if not own and not recorded and has_host_name(join.peer_address):
            raise NodeUnavailable(
                f"node {view.name_of(view.me)} cannot resolve {join.peer_address}, the address of"
                f" node {join.name}: add that name to DNS, or set advertise and peer_advertise",
                outcome="not_applied",
            )
        for address in filter(None, recorded):
            if own & await _endpoints(address, look_up):
                return replace(join, peer_address=address)
    return join


async def _endpoints(address: str, look_up: LookUp) -> set[str]:
    with suppress(NodeUnavailable):
        return set(map(numeric_address, await look_up(address)))
    return set()
