"""The rules of the handshake, in which a `Hello` is answered with a `Welcome` or an error.

This module decides which connections to accept. `dynamo_py.net.links.handshake` does the I/O.

Both sides must speak the same protocol version and belong to the same cluster. They compare the
cluster's name, and also its id if both know it, because two clusters can have the same name. A node
that has no cluster yet sends no id, and is accepted so that it can join. A node that has been
removed from the cluster is rejected. After the handshake, both sides use the lower of their
protocol levels (see `dynamo_py.wire.levels`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from dynamo_py.errors import NodeRemoved, ProtocolError, WrongState, with_cause
from dynamo_py.wire.codec import PROTOCOL_VERSION
from dynamo_py.wire.levels import RELEASES, common_level, encode_terms
from dynamo_py.wire.messages import Hello, Welcome
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.reasons.kinds import Cause

CONNECT_AGAIN = "connect again to use it"
"""Ends the rejection of a client that has used another cluster. Clients rely on this wording."""
HANDSHAKE_S = 10.0
"""How long each side waits for the handshake to complete."""

CLIENT = "client"
PEER = "peer"
NODE_TOKEN_PREFIX = "node."
"""The start of a node's ``admin.token``, which no other node accepts. Other tokens have no dot."""


class Identity(msgspec.Struct, frozen=True):
    """The information that a node presents about itself in a handshake.

    ``cluster_id`` is None until the node has founded or joined a cluster.
    """

    node: bytes
    name: str
    cluster: str
    cluster_id: bytes | None
    peer_level_min: int = 0
    """The lowest protocol level that other nodes must have. Older nodes are rejected, because they
    could not read this node's data."""
    peer_address: str = ""
    """The address at which other nodes can reach this node."""
    process: str = ""
    """An identifier that changes each time the node starts."""
    standing: str = ""
    """The node's rank, which decides who shuts down if two nodes have removed each other. It is
    sent when this node rejects a removed node. See `dynamo_py.cluster.joining.removal`."""
    region: str = "main"
    """The name of the node's region. Clients use it to reject nodes of other regions."""


class Login(NamedTuple):
    """The authenticated user of a connection, and the credential with which the user logged in."""

    user: str
    proof: AccessEntry | None
    """The entry of the password or access token, or the user's own entry after a login by
    certificate. The connection is closed when this entry is revoked. If it is None, the login stays
    valid for as long as the node runs."""


class Caller(msgspec.Struct, frozen=True):
    """The identity of the client or node that opened a connection.

    ``node`` is the id of the connecting node, or None for a client.
    """

    role: str
    node: bytes | None
    name: str
    login: Login | None = None
    """The client's login, or None if it has not authenticated."""


def process_name(number: int) -> str:
    """Return the `Identity.process` of a process that has drawn this 64-bit number."""
    return f"{number:016x}"


def hello_from_peer(
    identity: Identity,
    address: str = "",
    member: str = "",
    standing: str = "",
    watermark: int = 0,
    *,
    progress: int = 0,
) -> Hello:
    """Return the `Hello` that this node sends when it connects to the node at ``address``.

    ``member`` is the name of the member that this node expects at that address, or empty if it
    knows none. ``standing`` is this node's rank. Pass it only if the two nodes have removed each
    other, and the other node must shut down because its rank is lower. ``watermark`` is this node's
    watermark for ``member``: the member's count of commits at its last tombstone collection or
    withdrawal. A data directory with fewer commits may hold values that have since been deleted.
    `Terms` describes ``progress``.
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
            watermark=watermark,
            progress=progress,
        ),
    )


def hello_from_client(
    cluster: str | None, name: str, cluster_id: bytes | None = None, credential: str = ""
) -> Hello:
    """Return the `Hello` that a client sends when it connects.

    ``cluster`` and ``cluster_id`` identify the cluster that the client expects, and None accepts
    any cluster. Pass a ``credential`` only if the connection uses TLS.
    """
    terms = encode_terms(credential=credential)
    return Hello(PROTOCOL_VERSION, CLIENT, cluster, cluster_id, None, name, terms)


def answer(
    hello: Hello,
    identity: Identity,
    *,
    expected_role: str,
    remote: str = "",
    is_removed: Callable[[bytes], bool],
) -> tuple[Caller, Welcome]:
    """Check ``hello``, and return the caller's identity and the `Welcome` to send back.

    ``remote`` is the address that the connection came from, which is reported back to a connecting
    node. ``is_removed`` returns whether a node id has been removed from the cluster.

    Raises `ProtocolError` or `WrongState` if the connection must be rejected.
    """
    _check(hello, identity, expected_role)
    if hello.node is not None and is_removed(hello.node):
        raise removed_error(identity.cluster, hello.name, identity.standing)
    # The *terms* are the parameters that this side announces, including its protocol level.
    if hello.role == PEER:
        terms = encode_terms(
            address=remote, process=identity.process, peer_address=identity.peer_address
        )
    else:
        terms = encode_terms(region=identity.region)
    welcome = Welcome(
        PROTOCOL_VERSION,
        identity.cluster,
        identity.cluster_id,
        identity.node,
        identity.name,
        terms,
    )
    return Caller(hello.role, hello.node, hello.name), welcome


def _check(hello: Hello, identity: Identity, expected_role: str) -> None:
    """Raise `ProtocolError` or `WrongState` unless the node ``identity`` can accept ``hello``."""
    if hello.protocol != PROTOCOL_VERSION:
        raise ProtocolError(
            f"node {identity.name} speaks protocol {PROTOCOL_VERSION}, not {hello.protocol}"
        )
    if hello.role != expected_role:
        raise ProtocolError(_wrong_port_text(identity, expected_role))
    if hello.cluster is not None and hello.cluster != identity.cluster:
        raise WrongState(
            f"node {identity.name} belongs to cluster {identity.cluster!r}, not {hello.cluster!r}:"
            " give that name, or another address"
        )
    # Two clusters can have the same name, so the ids are compared too.
    if _are_different_clusters(hello.cluster_id, identity.cluster_id):
        if hello.role == CLIENT:
            raise WrongState(
                f"node {identity.name} belongs to another cluster {identity.cluster!r} than the one"
                f" that this client has used: {CONNECT_AGAIN}"
            )
        raise WrongState(
            f"node {identity.name} belongs to another cluster than {hello.name},"
            f" though both are named {identity.cluster!r}: to join that one, start on an empty"
            " directory"
        )
    # The field ``proof`` carries the handshake terms, which include the sender's protocol level.
    if hello.role == PEER and common_level(hello.proof) < identity.peer_level_min:
        raise WrongState(
            f"cluster {identity.cluster!r} uses what release {RELEASES[identity.peer_level_min]}"
            f" introduced: upgrade node {hello.name}"
        )
    if hello.role == PEER and hello.node is None:
        raise ProtocolError("a peer must send its node's id in the handshake")
    if hello.role == PEER and hello.node == identity.node:
        raise WrongState(f"node {identity.name} was given its own address as a peer")


def _are_different_clusters(one_id: bytes | None, other_id: bytes | None) -> bool:
    """Return whether both sides know their cluster's id, and the ids differ."""
    return one_id is not None and other_id is not None and one_id != other_id


def _wrong_port_text(identity: Identity, expected_role: str) -> str:
    """Return the error text for a caller that used the port for ``expected_role`` by mistake."""
    if expected_role == PEER:
        return (
            f"this port of node {identity.name} is for other nodes: clients use that of --listen"
            " (7700 by default)"
        )
    where = identity.peer_address or "that of --peer-listen"
    return f"this port of node {identity.name} is for clients: other nodes use {where}"


def removed_error(cluster: str, name: str, standing: str = "") -> NodeRemoved:
    """Return the error that tells a removed node why it is rejected, and how to join again.

    ``standing`` is the rank of the rejecting node (see `Identity.standing`).
    """
    return NodeRemoved(
        f"node {name} is removed from cluster {cluster!r}, which is final:"
        " start it on an empty directory to join as a new node",
        standing=standing,
    )


def wrong_node(name: str) -> WrongState:
    """Return the error for an address at which the node ``name`` answers in place of another."""
    error = WrongState(f"another node, {name}, answers at this address now")
    return with_cause(error, Cause.WRONG_NODE, name)


def accept_welcome(welcome: Welcome, hello: Hello, *, expected_node: bytes | None) -> None:
    """Check a node's reply to ``hello``. Raise `ProtocolError` or `WrongState` if it is wrong.

    ``expected_node`` is the id of the node that should be at this address, if the caller knows it.
    The check is needed because the address may have been reassigned to another node.
    """
    if welcome.protocol != PROTOCOL_VERSION:
        raise ProtocolError(f"node {welcome.name} speaks protocol {welcome.protocol}")
    if expected_node is not None and welcome.node != expected_node:
        raise wrong_node(welcome.name)
    if _are_different_clusters(hello.cluster_id, welcome.cluster_id):
        raise WrongState(f"node {welcome.name} belongs to another cluster")
