"""The loop that settles a removal clears the listing only after the last answer that counts."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import trio

from dynamo_py.background.purging.neighbourhoods.removals import PAUSE_S, RemovalSettlement
from dynamo_py.cluster.maps.members import MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.view import ClusterView, NodeView
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.peer.membership import MemberEntry
from planted_bugs import with_planted_bugs

ME, OTHER, GONE = (bytes([number]) * 16 for number in range(3))


class LowestMember:
    """Stands in for the membership, the stored roster and the exchanges of a node."""

    def __init__(self):
        states = {ME: MEMBER, OTHER: MEMBER, GONE: REMOVED}
        members = MemberMap(MemberEntry(node, 1, states[node], "n", 1, "") for node in states)
        nodes = {node: NodeView(node, "n", "", 1, MEMBER) for node in (ME, OTHER)}
        placement = SimpleNamespace(ring=SimpleNamespace(machines_left=0))
        self.view = ClusterView(ME, "c", b"c" * 16, placement, members, nodes, frozenset(nodes))
        self.reply = SimpleNamespace(is_starting=False, members=members.digest)
        self.on_change = Subscribers()
        self.cleared = []
        self.settlement = RemovalSettlement(self, self, self)

    def is_cleared(self, node):
        return node in self.cleared

    async def clear(self, nodes):
        self.cleared += nodes

    async def exchange(self, node, *, removed):
        assert (node, removed) == (OTHER, [GONE])
        return self.reply

    @asynccontextmanager
    async def blocked_until_after_the_block(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.settlement.run)
            await trio.sleep(3.5 * PAUSE_S)
            assert self.cleared == []
            yield
            await trio.sleep(PAUSE_S)
            assert self.cleared == [GONE]
            nursery.cancel_scope.cancel()


@with_planted_bugs
async def test_a_removal_waits_for_a_member_that_is_down(autojump_clock):
    node = LowestMember()
    all_up, node.view = node.view, replace(node.view, up=frozenset([ME]))
    async with node.blocked_until_after_the_block():
        assert node.settlement.awaited() == {GONE: {OTHER}}
        node.view = all_up


@with_planted_bugs
async def test_a_removal_waits_for_a_starting_member(autojump_clock):
    node = LowestMember()
    node.reply.is_starting = True
    async with node.blocked_until_after_the_block():
        node.reply.is_starting = False


@with_planted_bugs
async def test_a_removal_waits_for_a_member_that_knows_other_members(autojump_clock):
    node = LowestMember()
    node.reply.members += 1
    async with node.blocked_until_after_the_block():
        node.reply.members -= 1
