"""The handshake: a `Hello`, and the `Welcome` or the error that answers it.

Decides which connections are accepted; `dynamo_py.net.links.handshake` does the sending and
waiting. Both sides must speak the same version of the protocol and mean the same cluster. They use
the lower one of their levels (`dynamo_py.wire.levels`). The cluster's name is compared,
and its id where both sides know one, since two clusters may have the same name. A node that has no
cluster yet sends no id, and is let in so that it can join. A node that was removed from the
cluster is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from dynamo_py.errors import NodeRemoved, ProtocolError, WrongState
from dynamo_py.wire.codec import PROTOCOL_VERSION
from dynamo_py.wire.levels import RELEASES, common_level, encode_terms
from dynamo_py.wire.messages import Hello, Welcome
from dynamo_py.wire.peer.membership import AccessEntry

HANDSHAKE_S = 10.0
"""How long either side waits for the other."""

CLIENT = "client"
PEER = "peer"


class Identity(msgspec.Struct, frozen=True):
    """Who a node is. ``cluster_id`` is None until it has founded or joined a cluster."""

    node: bytes
    name: str
    cluster: str
    cluster_id: bytes | None
    peer_level_min: int = 0
    """The level below which other nodes are refused: they could not read what this node holds."""
    peer_address: str = ""
    """Where other nodes reach this one."""
    process: str = ""
    """Differs for each start of the node."""
    standing: str = ""
    """Stated to nodes that it refuses as removed, see `dynamo_py.cluster.joining.removal`."""


class Login(NamedTuple):
    """The user of a connection, and how the user has logged in."""

    user: str
    proof: AccessEntry | None
    """The password or the token, or the user's own entry after a login by certificate. Once this is
    withdrawn the connection ends. None: it may last as long as the node runs."""


class Caller(msgspec.Struct, frozen=True):
    """Who has connected. ``node`` is the id of a peer, None for a client."""

    role: str
    node: bytes | None
    name: str
    login: Login | None = None
    """The user of a client that has shown who it is."""


def hello_from_peer(
    identity: Identity, address: str = "", member: str = "", standing: str = ""
) -> Hello:
    """What a node sends that connects to the one at ``address``.

    ``member`` is the name of the member that it knows there; empty if it knows none. ``standing``
    is its own, if the other node has refused it as removed and has to end instead.
    """
    return Hello(
        PROTOCOL_VERSION,
        PEER,
        identity.cluster,
        identity.cluster_id,
        identity.node,
        identity.name,
        encode_terms(
            address=address,
            member=member,
            peer_address=identity.peer_address,
            process=identity.process,
            standing=standing,
        ),
    )


def hello_from_client(
    cluster: str | None, name: str, cluster_id: bytes | None = None, credential: str = ""
) -> Hello:
    """What a client sends that connects.

    ``cluster`` is the name that it expects, and ``cluster_id`` the id; None for any. A
    ``credential`` may be sent over TLS alone.
    """
    terms = encode_terms(credential=credential)
    return Hello(PROTOCOL_VERSION, CLIENT, cluster, cluster_id, None, name, terms)


def answer(
    hello: Hello,
    identity: Identity,
    *,
    expected_role: str,
    remote: str = "",
    is_removed: Callable[[bytes], bool] = lambda node: False,
) -> tuple[Caller, Welcome]:
    """Accept ``hello``, or raise the reason why not: `ProtocolError` or `WrongState`.

    ``remote`` is the address from which it came, which nodes are told.
    ``is_removed`` says of a node's id whether that node was removed from the cluster.
    """
    _check(hello, identity, expected_role)
    if hello.node is not None and is_removed(hello.node):
        raise removed_error(identity.cluster, hello.name, identity.standing)
    welcome = Welcome(
        PROTOCOL_VERSION,
        identity.cluster,
        identity.cluster_id,
        identity.node,
        identity.name,
        encode_terms(address=remote, process=identity.process)
        if hello.role == PEER
        else encode_terms(),
    )
    return Caller(hello.role, hello.node, hello.name), welcome


def _check(hello: Hello, identity: Identity, expected_role: str) -> None:
    if hello.protocol != PROTOCOL_VERSION:
        raise ProtocolError(
            f"node {identity.name} speaks protocol {PROTOCOL_VERSION}, not {hello.protocol}"
        )
    if hello.role != expected_role:
        raise ProtocolError(_other_port(identity, expected_role))
    if hello.cluster is not None and hello.cluster != identity.cluster:
        raise WrongState(
            f"node {identity.name} belongs to cluster {identity.cluster!r}, not {hello.cluster!r}:"
            " give that name, or another address"
        )
    ids = (hello.cluster_id, identity.cluster_id)
    if None not in ids and ids[0] != ids[1]:
        if hello.role == CLIENT:
            raise WrongState(
                f"node {identity.name} belongs to another cluster {identity.cluster!r} than the one"
                " that this client has used: connect again to use it"
            )
        raise WrongState(
            f"node {identity.name} belongs to another cluster than {hello.name},"
            f" though both are named {identity.cluster!r}: to join that one, start on an empty"
            " directory"
        )
    if hello.role == PEER and common_level(hello.proof) < identity.peer_level_min:
        raise WrongState(
            f"cluster {identity.cluster!r} uses what release {RELEASES[identity.peer_level_min]}"
            f" introduced: upgrade node {hello.name}"
        )
    if hello.role == PEER and hello.node is None:
        raise ProtocolError("a peer must send its node's id in the handshake")
    if hello.role == PEER and hello.node == identity.node:
        raise WrongState(f"node {identity.name} was given its own address as a peer")


def _other_port(identity: Identity, expected_role: str) -> str:
    """Which port to use in place of that for ``expected_role``."""
    if expected_role == PEER:
        return (
            f"this port of node {identity.name} is for other nodes: clients use that of --listen"
            " (7700 by default)"
        )
    where = identity.peer_address or "that of --peer-listen"
    return f"this port of node {identity.name} is for clients: other nodes use {where}"


def removed_error(cluster: str, name: str, standing: str = "") -> NodeRemoved:
    """The error for a node that was removed: why it is refused, and what to do.

    ``standing`` is that of the node that refuses it.
    """
    return NodeRemoved(
        f"node {name} is removed from cluster {cluster!r}, which is final:"
        " start it on an empty directory to join as a new node",
        standing=standing,
    )


def accept_welcome(welcome: Welcome, hello: Hello, *, expected_node: bytes | None) -> None:
    """Check a node's answer to our ``hello``; raises `ProtocolError` or `WrongState`.

    ``expected_node`` is the id of the node that must answer, if the caller knows it: the address
    may have been given to another node since.
    """
    if welcome.protocol != PROTOCOL_VERSION:
        raise ProtocolError(f"node {welcome.name} speaks protocol {welcome.protocol}")
    if expected_node is not None and welcome.node != expected_node:
        raise WrongState(f"another node, {welcome.name}, answers at this address now")
    ids = (hello.cluster_id, welcome.cluster_id)
    if None not in ids and ids[0] != ids[1]:
        raise WrongState(f"node {welcome.name} belongs to another cluster")
