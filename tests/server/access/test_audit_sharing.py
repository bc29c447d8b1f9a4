"""Each member gets the lines of the others, once it is up and knows how to take them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dynamo_py.cluster.maps.members import MEMBER
from dynamo_py.cluster.view import NodeView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.server.access import audit_sharing
from dynamo_py.server.access.audit_sharing import AuditSharing
from dynamo_py.wire.levels import LEVEL_WITH_AUDITED
from dynamo_py.wire.messages import Done


class Members:
    """The other members, and what they have got."""

    def __init__(self) -> None:
        self.levels = dict.fromkeys((b"1", b"2", b"3"), LEVEL_WITH_AUDITED)
        self.up = {b"2", b"3"}
        self.got: dict[bytes, list[bytes]] = {b"2": [], b"3": []}

    def view(self) -> Any:
        nodes = {
            node: NodeView(node, "", "", 1, MEMBER, peer_address="host:1", level=level)
            for node, level in self.levels.items()
        }
        return SimpleNamespace(me=b"1", nodes=nodes, up=self.up)

    def request(self, address, message, *, wait_s, on_reply, node) -> None:
        answer: Any = NodeUnavailable("no link")
        if node in self.up:
            self.got[node] += message.lines
            answer = Done()
        on_reply(answer)


@pytest.fixture
async def members(autojump_clock) -> Members:
    return Members()


@pytest.mark.slow
async def test_members_that_are_down_or_older_get_the_lines_later(members, nursery):
    sharing = AuditSharing(members, members.view)
    nursery.start_soon(sharing.run)
    members.up = {b"2"}
    members.levels[b"2"] = 0
    sharing.add(b"first")
    await trio.sleep(10)
    assert members.got == {b"2": [], b"3": []}
    members.levels[b"2"] = LEVEL_WITH_AUDITED
    await trio.sleep(2)
    sharing.add(b"second")
    await trio.sleep(2)
    assert members.got == {b"2": [b"first", b"second"], b"3": []}
    members.up = {b"2", b"3"}
    await trio.sleep(2)
    assert members.got == {node: [b"first", b"second"] for node in (b"2", b"3")}


@pytest.mark.slow
async def test_a_member_that_is_down_for_long_gets_the_last_lines(members, nursery, monkeypatch):
    monkeypatch.setattr(audit_sharing, "LINES_MAX", 3)
    sharing = AuditSharing(members, members.view)
    nursery.start_soon(sharing.run)
    members.up = set()
    for number in range(10):
        sharing.add(b"%d" % number)
    await trio.sleep(10)
    members.up = {b"3"}
    await trio.sleep(2)
    assert members.got[b"3"] == [b"7", b"8", b"9"]


@pytest.mark.slow
async def test_a_member_that_joins_later_gets_the_earlier_lines(members, nursery):
    sharing = AuditSharing(members, members.view)
    nursery.start_soon(sharing.run)
    del members.levels[b"3"]
    sharing.add(b"first")
    await trio.sleep(60)
    members.levels[b"3"] = LEVEL_WITH_AUDITED
    sharing.on_view(members.view())
    await trio.sleep(2)
    assert members.got == {b"2": [b"first"], b"3": [b"first"]}
