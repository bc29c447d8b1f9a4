"""Nodes that have claimed from different rings do not wait for each other for long."""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

import pytest
import trio

from dynamo_py.background.ownership_transfer.target_ring import ASK_GIVER_S, GATHER_S, STALLED_S
from dynamo_py.cluster.maps.members import LEAVING
from dynamo_py.wire.levels import LEVEL_WITH_IDLE_GIVERS
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import AskGiverIdle, ConfirmCopy, CopyPartition, GiverIdle
from home_node import Owner, member, node


class Change(NamedTuple):
    """A change of the ring that has just made its first move."""

    machines: str
    """The machine of each node."""
    owners: list[int]
    leaving: list[int]
    first_move: TableEntry


LEAVE = Change("abbbcc", [1, 1, 4, 2, 0, 0, 3, 5], [4, 5], TableEntry(2, 0, 3, node(0)))
"""Node 5 moves next according to a claim before the first move, and node 1 according to a later."""
JOIN = Change("aaabbbcccd", [3, 0, 1, 6, 2, 0, 7, 5], [], TableEntry(5, 0, 3, node(4)))
"""Node 9 gets a token according to a claim before the first move, and none according to a later."""


@pytest.fixture
async def cluster(make_home, make_membership, nursery):
    """Starts the senders of all nodes. The nodes in ``late`` claim only after the first move."""

    async def start(change: Change, *, late: Container[int]) -> list[Owner]:
        machines = enumerate(change.machines)
        entries = [member(k, version=2)._replace(machine=name) for k, name in machines]
        leaves = [entries[k]._replace(state=LEAVING, version=3) for k in change.leaving]
        owners = []
        for k in range(len(entries)):
            home = make_home([0, 0, 0, 0])
            membership = make_membership(change.owners, replicas=3, me=k, home=home)
            owner = Owner(home, membership, nursery)
            owner.state.merge([], entries + leaves)
            owner.use_real_target()
            if k not in late:
                await owner.sender._target_ring.owners()
            owner.state.merge_entries([change.first_move])
            await owner.sender._target_ring.owners()
            owners.append(owner)
        await trio.sleep(GATHER_S)
        for owner in owners:
            connect(owner, owners)
            nursery.start_soon(owner.sender.run)
        return owners

    return start


def connect(owner: Owner, owners: list[Owner]) -> None:
    """Let all ``owners`` learn of the moves of ``owner``, and answer its questions."""

    def on_asked(asked: bytes, message) -> None:
        if isinstance(message, AskGiverIdle):
            sender = next(each.sender for each in owners if each.membership.me == asked)
            owner.receivers.failing[AskGiverIdle] = sender.report_idle(message)

    def announce(before) -> None:
        for other in owners:
            if other.state.table.digest != owner.state.table.digest:
                other.state.merge_entries(owner.state.table.entries)

    owner.receivers.on_asked = on_asked
    owner.state.on_change.subscribe(announce)


def has_left(owners: list[Owner]) -> bool:
    return all(
        owner.sender.is_ring_settled and node(5) not in owner.state.table.owners for owner in owners
    )


@pytest.mark.parametrize("late", [{5}, {4, 5}, {0, 2, 3, 4, 5}])
async def test_two_owners_that_each_expect_the_other_to_move_claim_again(
    cluster, late, autojump_clock
):
    owners = await cluster(LEAVE, late=late)
    await trio.sleep(1)
    assert not any(owner.receivers.of(CopyPartition) for owner in owners)
    await trio.sleep(ASK_GIVER_S)
    assert has_left(owners)


async def test_a_node_that_expects_a_token_in_vain_finds_that_it_is_spare(cluster, autojump_clock):
    joiner = (await cluster(JOIN, late=range(9)))[9]
    await trio.sleep(1)
    assert not joiner.sender._target_ring.is_spare
    await trio.sleep(ASK_GIVER_S)
    assert joiner.sender._target_ring.is_spare


async def test_the_target_is_kept_while_the_next_giver_is_copying(cluster, autojump_clock):
    owners = await cluster(LEAVE, late=())
    owners[5].receivers.requests_left = dict.fromkeys(range(8), 10**6)
    target = owners[0].sender._target_ring.latest()
    await trio.sleep(3 * STALLED_S)
    assert 0 < len(owners[0].receivers.of(AskGiverIdle)) <= 3 * STALLED_S / ASK_GIVER_S + 1
    assert all(owner.sender._target_ring.latest() == target for owner in owners)
    assert [k for k, owner in enumerate(owners) if owner.receivers.of(CopyPartition)] == [5]


async def test_an_earlier_release_is_not_asked_and_the_stall_still_ends(
    cluster, monkeypatch, autojump_clock
):
    monkeypatch.setattr("home_node.LEVEL", LEVEL_WITH_IDLE_GIVERS - 1)
    owners = await cluster(LEAVE, late={5})
    await trio.sleep(3 * STALLED_S)
    assert not any(owner.receivers.of(AskGiverIdle) for owner in owners)
    assert has_left(owners)


@pytest.mark.parametrize("held", [CopyPartition, ConfirmCopy])
@pytest.mark.parametrize("is_off_course", [False, True])
async def test_an_owner_moves_no_token_after_a_move_that_its_target_lacks(
    make_owner, held, is_off_course, autojump_clock
):
    owner = make_owner([0, 1] * 8, replicas=1)
    owner.state.merge([], [member(k) for k in range(4)])
    owner.use_real_target()
    owner.receivers.held = {held}
    await owner.start_round()
    present, target = owner.state.table.owners, owner.sender._target_ring.latest()
    token = next(at for at in range(1, 16, 2) if (present[at] == target[at]) == is_off_course)
    receiver = node(3) if is_off_course else target[token]
    owner.state.merge_entries([owner.state.table.transferred(token, node(1), receiver)])
    owner.receivers.held = set()
    owner.receivers.answer_held(len(owner.receivers.waiting))
    await trio.sleep(1)
    assert owner.state.table.owners.count(node(0)) == (8 if is_off_course else 4)


@pytest.mark.parametrize("busy", [None, 1, 2])
async def test_a_node_keeps_its_target_unless_all_givers_are_idle(make_owner, busy):
    def on_asked(asked: bytes, message) -> None:
        owner.receivers.failing[AskGiverIdle] = GiverIdle(busy is None or asked != node(busy))

    owner = make_owner([1, 2] * 8, replicas=1)
    owner.state.merge([], [member(k) for k in range(3)])
    owner.receivers.on_asked = on_asked
    owner.target_ring.awaited_givers = lambda: [node(1), node(2)]
    assert await owner.sender._waits_in_vain() == (busy is None)
