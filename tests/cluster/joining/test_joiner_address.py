"""A member compares and checks the addresses of joining nodes by what they resolve to."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from dynamo_py.cluster.joining.joiner_address import with_resolved_address
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.peer.membership import Join

DNS = {"b.example": "10.0.0.2", "c.example": "10.0.0.3"}


async def look_up(address):
    host, _, port = address.rpartition(":")
    if host == "slow.example":
        await trio.sleep_forever()
    if host not in DNS and not host[0].isdigit():
        raise NodeUnavailable("unknown host")
    return [f"{DNS.get(host, host)}:{port}"]


async def address_used(name, address, *, recorded="10.0.0.2:1"):
    nodes = {b"b": SimpleNamespace(name="b", peer_address=recorded)}
    view = SimpleNamespace(me=b"a", nodes=nodes, name_of=lambda node: "a")
    join = Join(b"n" * 16, name, "", 1, address)
    return (await with_resolved_address(join, view, look_up)).peer_address


@pytest.mark.parametrize(
    ("address", "recorded"), [("b.example:1", "10.0.0.2:1"), ("10.0.0.2:1", "b.example:1")]
)
async def test_a_member_may_return_under_another_form_of_its_address(address, recorded):
    assert await address_used("b", address, recorded=recorded) == recorded


@pytest.mark.parametrize("address", ["b.example:2", "c.example:1", "unknown.example:1"])
async def test_a_namesake_at_another_address_keeps_that_address(address):
    assert await address_used("b", address) == address


async def test_a_new_node_waits_until_its_name_resolves():
    with pytest.raises(NodeUnavailable, match=r"a cannot resolve d\.example:1, the address of"):
        await address_used("d", "d.example:1")


@pytest.mark.parametrize("address", ["c.example:1", "slow.example:1", "without-a-port:0"])
async def test_other_new_nodes_are_not_held_up(address, autojump_clock):
    assert await address_used("c", address) == address
