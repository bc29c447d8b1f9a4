"""The handshake: which connections are accepted, and each reason for a refusal."""

from __future__ import annotations

import msgspec
import pytest

from dynamo_py.errors import NodeRemoved, ProtocolError, WrongState
from dynamo_py.wire.codec import PROTOCOL_VERSION
from dynamo_py.wire.handshake import (
    CLIENT,
    PEER,
    Caller,
    Identity,
    accept_welcome,
    answer,
    hello_from_client,
    hello_from_peer,
)
from dynamo_py.wire.levels import encode_terms
from dynamo_py.wire.messages import Hello, Welcome

ONE, OTHER = b"1" * 16, b"2" * 16
CLUSTER, OTHER_CLUSTER = b"c" * 16, b"d" * 16
NODE = Identity(ONE, "n1", "dynamo", CLUSTER)
PEER_NODE = Identity(OTHER, "n2", "dynamo", CLUSTER)
JOINING_NODE = Identity(OTHER, "n2", "dynamo", None)


def none_removed(node: bytes) -> bool:
    return False


def but(message: Hello | Welcome, **changed: object):
    """The message with some fields changed."""
    return msgspec.structs.replace(message, **changed)


@pytest.mark.parametrize("cluster", [None, "dynamo"])
def test_a_client_is_accepted(cluster):
    hello = hello_from_client(cluster, "shop")
    caller, welcome = answer(hello, NODE, expected_role=CLIENT, is_removed=none_removed)
    assert caller == Caller(CLIENT, None, "shop")
    assert welcome == Welcome(PROTOCOL_VERSION, "dynamo", CLUSTER, ONE, "n1", encode_terms())
    accept_welcome(welcome, hello, expected_node=None)


@pytest.mark.parametrize("identity", [PEER_NODE, JOINING_NODE])
def test_a_member_and_a_node_that_wants_to_join_are_accepted(identity):
    hello = hello_from_peer(identity)
    caller, welcome = answer(hello, NODE, expected_role=PEER, is_removed=none_removed)
    assert caller == Caller(PEER, OTHER, "n2")
    accept_welcome(welcome, hello, expected_node=ONE)


def test_a_node_without_a_cluster_accepts_peers():
    hello = hello_from_peer(PEER_NODE)
    _, welcome = answer(
        hello, Identity(ONE, "n1", "dynamo", None), expected_role=PEER, is_removed=none_removed
    )
    assert welcome.cluster_id is None
    accept_welcome(welcome, hello, expected_node=None)


@pytest.mark.parametrize("protocol", [0, 2, PROTOCOL_VERSION + 1])
def test_another_protocol_version_is_refused(protocol):
    hello = but(hello_from_client(None, "shop"), protocol=protocol)
    with pytest.raises(ProtocolError, match="speaks protocol 1"):
        answer(hello, NODE, expected_role=CLIENT, is_removed=none_removed)


def test_each_port_is_for_one_role_and_a_refusal_says_which_one_is_meant():
    with pytest.raises(ProtocolError, match="is for other nodes: clients use that of --listen"):
        answer(hello_from_client(None, "shop"), NODE, expected_role=PEER, is_removed=none_removed)
    with pytest.raises(ProtocolError, match="is for clients: other nodes use"):
        answer(hello_from_peer(PEER_NODE), NODE, expected_role=CLIENT, is_removed=none_removed)
    with pytest.raises(ProtocolError, match="is for clients"):
        answer(
            but(hello_from_client(None, "x"), role="king"),
            NODE,
            expected_role=CLIENT,
            is_removed=none_removed,
        )


def test_another_cluster_name_is_refused():
    with pytest.raises(WrongState, match="'dynamo', not 'other'"):
        answer(
            hello_from_client("other", "shop"), NODE, expected_role=CLIENT, is_removed=none_removed
        )


def test_another_cluster_of_the_same_name_is_refused():
    hello = hello_from_peer(Identity(OTHER, "n2", "dynamo", OTHER_CLUSTER))
    with pytest.raises(WrongState, match="another cluster"):
        answer(hello, NODE, expected_role=PEER, is_removed=none_removed)


def test_a_removed_node_is_refused_with_what_to_do():
    hello = hello_from_peer(PEER_NODE)
    with pytest.raises(NodeRemoved, match="node n2 is removed from cluster 'dynamo'") as caught:
        answer(hello, NODE, expected_role=PEER, is_removed={OTHER}.__contains__)
    assert "on an empty directory" in caught.value.message
    answer(hello, NODE, expected_role=PEER, is_removed={ONE}.__contains__)


def test_a_removed_node_of_another_cluster_is_refused_for_its_cluster():
    """Else a node that dials a wrong address would end itself as removed."""
    hello = hello_from_peer(Identity(OTHER, "n2", "dynamo", OTHER_CLUSTER))
    with pytest.raises(WrongState, match="another cluster"):
        answer(hello, NODE, expected_role=PEER, is_removed=lambda node: True)


def test_a_node_that_dials_itself_is_refused():
    with pytest.raises(WrongState, match="its own address"):
        answer(hello_from_peer(NODE), NODE, expected_role=PEER, is_removed=none_removed)


def test_a_peer_without_a_node_id_is_refused():
    hello = but(hello_from_peer(PEER_NODE), node=None)
    with pytest.raises(ProtocolError, match="id"):
        answer(hello, NODE, expected_role=PEER, is_removed=none_removed)


def test_a_welcome_with_another_protocol_version_is_refused():
    hello = hello_from_peer(PEER_NODE)
    _, welcome = answer(hello, NODE, expected_role=PEER, is_removed=none_removed)
    with pytest.raises(ProtocolError, match="speaks protocol 9"):
        accept_welcome(but(welcome, protocol=9), hello, expected_node=None)


def test_a_welcome_of_another_node_is_refused():
    hello = hello_from_peer(PEER_NODE)
    _, welcome = answer(hello, NODE, expected_role=PEER, is_removed=none_removed)
    with pytest.raises(WrongState, match="another node, n1"):
        accept_welcome(welcome, hello, expected_node=OTHER)


def test_a_welcome_of_another_cluster_is_refused():
    hello = hello_from_peer(PEER_NODE)
    _, welcome = answer(hello, NODE, expected_role=PEER, is_removed=none_removed)
    with pytest.raises(WrongState, match="another cluster"):
        accept_welcome(but(welcome, cluster_id=OTHER_CLUSTER), hello, expected_node=None)


def test_a_client_is_refused_by_another_cluster_than_the_one_it_knows():
    answer(
        hello_from_client("dynamo", "shop", CLUSTER),
        NODE,
        expected_role=CLIENT,
        is_removed=none_removed,
    )
    with pytest.raises(WrongState, match="connect again"):
        answer(
            hello_from_client("dynamo", "shop", OTHER_CLUSTER),
            NODE,
            expected_role=CLIENT,
            is_removed=none_removed,
        )
