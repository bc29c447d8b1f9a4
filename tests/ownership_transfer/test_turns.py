"""While a member is down, one owner at a time gets the turn to transfer tokens."""

from __future__ import annotations

import pytest

from dynamo_py.background.ownership_transfer.turns import NEW_ARBITER_S, TURN_S, TurnArbiter
from dynamo_py.wire.peer.transfers import AskTransferTurn, TokensMoved


def node(k: int) -> bytes:
    return bytes([k + 1]) * 16


class Cluster:
    """Four members as the arbiter on one of them sees them, and its clock."""

    def __init__(self, membership) -> None:
        self.membership, self.now_s = membership, 0.0
        self.arbiter = TurnArbiter(membership, lambda: self.now_s)
        membership.observe(self.arbiter.on_view)
        self.now_s += NEW_ARBITER_S

    def grants(self, k: int) -> bool:
        return self.arbiter.grant(AskTransferTurn(node(k))).is_granted


@pytest.fixture
def make_cluster(make_home, make_membership):
    return lambda me: Cluster(make_membership([0, 1, 2, 3], me=me, home=make_home([0, 0, 0, 0])))


async def test_the_next_owner_gets_the_turn_with_the_moves_of_the_previous_owner(make_cluster):
    cluster = make_cluster(0)
    assert [cluster.grants(1), cluster.grants(2), cluster.grants(1)] == [True, False, True]
    entry = cluster.membership.state.table.transferred(1, node(1), node(0))
    cluster.arbiter.record(TokensMoved(node(1), [entry], ends_turn=False))
    assert cluster.membership.state.table.owners[1] == node(0)
    assert not cluster.grants(2)
    cluster.arbiter.record(TokensMoved(node(1), [entry], ends_turn=True))
    reply = cluster.arbiter.grant(AskTransferTurn(node(2)))
    assert (reply.is_granted, reply.entries) == (True, [entry])


async def test_a_turn_expires_and_its_late_end_does_not_end_the_next_turn(make_cluster):
    cluster = make_cluster(0)
    assert cluster.grants(1)
    cluster.now_s += TURN_S / 2
    assert cluster.grants(1)
    cluster.now_s += TURN_S / 2
    assert cluster.grants(2)
    cluster.arbiter.record(TokensMoved(node(1), [], ends_turn=True))
    assert not cluster.grants(3)


async def test_a_turn_ends_when_its_holder_goes_down(make_cluster):
    cluster = make_cluster(0)
    assert cluster.grants(1)
    cluster.membership.see(node(1))
    assert cluster.grants(2)


async def test_a_new_arbiter_waits_for_the_turn_of_the_previous_arbiter(make_cluster):
    cluster = make_cluster(1)
    assert not cluster.grants(2)
    cluster.membership.see(node(0))
    assert not cluster.grants(2)
    cluster.now_s += NEW_ARBITER_S
    assert cluster.grants(2)
    cluster.membership.see()
    assert not cluster.grants(2)
