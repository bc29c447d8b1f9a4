"""A node learns its address only from connections that were meant for it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dynamo_py.cluster.joining.handshakes import Handshakes
from dynamo_py.config import NodeConfig
from dynamo_py.wire.levels import encode_terms


@pytest.mark.parametrize(
    ("member", "address", "is_learned"),
    [
        ("e", "e:1", True),
        ("", "e:1", True),
        ("dead", "10.0.0.3:1", True),
        ("dead", "dead:1", False),
    ],
)
def test_a_node_does_not_adopt_the_name_of_another_member(member, address, is_learned):
    learned = []
    ports = SimpleNamespace(reached_at=learned.append)
    handshakes = Handshakes(NodeConfig(name="e", data_dir="data"), None, None, ports, "own")
    terms = encode_terms(member=member, address=address)
    handshakes.on_hello(SimpleNamespace(role="peer", proof=terms, cluster_id=None))
    assert learned == [address] * is_learned
