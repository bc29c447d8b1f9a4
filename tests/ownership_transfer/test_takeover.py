"""The tokens of removed members are taken over by the members that should own them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from dynamo_py.background.ownership_transfer.takeover import UNKNOWN_OWNER_S, Takeover
from dynamo_py.background.ownership_transfer.target_ring import ORPHANED_S, TargetRing
from dynamo_py.cluster.maps.members import LEAVING, REMOVED
from dynamo_py.wire.peer.membership import TableEntry

OWNERS = [0, 1, 2, 0, 1, 2, 0, 1]


@pytest.fixture
def start(make_membership):
    """Makes the `Takeover` of node 0 (or ``me``); ``claims`` counts computations of the target."""

    def begin(owners=OWNERS, **options) -> Any:
        membership = make_membership(list(owners), **options)
        found = SimpleNamespace(membership=membership, state=membership.state, claims=0)

        async def offload(work):
            found.claims += 1
            await trio.lowlevel.checkpoint()
            return work()

        found.target_ring = TargetRing(cast(Any, membership), offload, monotonic=trio.current_time)
        found.takeover = Takeover(cast(Any, membership), found.target_ring, lambda address: None)
        return found

    return begin


def remove(found, member, k) -> None:
    found.state.merge([], [member(k, state=REMOVED, version=2)])


def taken_over(found) -> set[int]:
    return {entry.token for entry in found.state.table.entries if entry.term}


async def test_tokens_of_a_removed_member_are_taken_over_with_a_greater_term(
    start, member, node_id
):
    found = start()
    before = found.state.table.entries
    remove(found, member, 1)
    target = await found.target_ring.owners()
    await found.takeover.take_over()
    mine = [t for t, k in enumerate(OWNERS) if k == 1 and target[t] == node_id(0)]
    assert mine, "or the test shows nothing"
    for token, entry in enumerate(found.state.table.entries):
        if token in mine:
            assert entry == TableEntry(token, 1, 1, node_id(0))
        else:
            assert entry == before[token]


async def test_each_member_takes_over_only_what_it_should_own(start, member, node_id):
    tokens = {}
    for me in (0, 2):
        found = start(me=me)
        remove(found, member, 1)
        await found.takeover.take_over()
        tokens[me] = taken_over(found)
        assert {e.owner for e in found.state.table.entries if e.term} == {node_id(me)}
    assert tokens[0].isdisjoint(tokens[2])
    assert tokens[0] | tokens[2] == {t for t, k in enumerate(OWNERS) if k == 1}


@pytest.mark.parametrize("is_down", [False, True])
async def test_with_machines_one_change_gives_all_live_members_their_tokens(
    start, member, node_id, is_down
):
    found = start([0, 1, 2, 1, 0, 1, 2, 1])
    found.state.merge([], [member(k, version=2)._replace(machine="a") for k in (0, 2)])
    remove(found, member, 1)
    if is_down:
        found.membership.see(node_id(2))
    await found.takeover.take_over()
    takers = {entry.owner for entry in found.state.table.entries if entry.term}
    assert takers == {node_id(k) for k in ([0] if is_down else [0, 2])}
    assert (node_id(1) in found.state.table.owners) == is_down


async def test_a_successor_gets_its_tokens_before_it_is_seen_up(start, member, node_id):
    found = start([0, 1, 2, 1, 0, 1, 2, 1])
    found.state.merge([], [member(k, version=2)._replace(machine="a") for k in (0, 2)])
    found.state.merge([], [member(1, state=REMOVED, version=2)._replace(successor=node_id(0))])
    found.membership.see(node_id(2))
    target = tuple(map(node_id, [0, 0, 2, 2, 0, 0, 2, 2]))
    await found.target_ring.owners()
    found.target_ring._target = found.target_ring._target._replace(owners=target)
    await found.takeover.take_over()
    assert found.state.table.owners == target


@pytest.mark.parametrize("state", [None, LEAVING])
async def test_nothing_is_taken_over_or_computed_while_all_owners_are_members(start, member, state):
    found = start()
    if state:
        found.state.merge([], [member(1, state=state, version=2)])
    before = found.state.table
    await found.takeover.take_over()
    assert found.state.table is before
    assert found.claims == 0


async def test_the_loop_takes_tokens_over_at_each_removal(start, member, nursery):
    found = start()
    nursery.start_soon(found.takeover.run)
    await trio.testing.wait_all_tasks_blocked()
    assert not taken_over(found)
    remove(found, member, 1)
    await trio.testing.wait_all_tasks_blocked()
    first = taken_over(found)
    assert first
    remove(found, member, 2)
    await trio.testing.wait_all_tasks_blocked()
    assert taken_over(found) > first


async def test_a_token_that_each_member_leaves_to_another_is_taken_over_after_a_while(
    start, member, node_id, nursery, autojump_clock
):
    """A restarted member computes its target from another ring than the others did."""
    found = start()
    remove(found, member, 1)
    target = await found.target_ring.owners()
    mine = {t for t, k in enumerate(OWNERS) if k == 1 and target[t] == node_id(0)}
    assert mine, "or the test shows nothing"
    elsewhere = tuple(node_id(2) if token in mine else one for token, one in enumerate(target))
    found.target_ring._target = found.target_ring._target._replace(owners=elsewhere)
    nursery.start_soon(found.takeover.run)
    await trio.sleep(ORPHANED_S * 0.9)
    assert taken_over(found) == set()
    await trio.sleep(ORPHANED_S * 1.2)
    assert taken_over(found) == mine


@pytest.mark.parametrize("is_join_forgotten", [False, True])
async def test_an_unknown_owner_keeps_its_tokens_for_a_while_if_a_member_is_down(
    start, member, node_id, nursery, autojump_clock, is_join_forgotten
):
    found = start()
    found.membership.see(node_id(2))
    found.state.merge([TableEntry(token, 0, 3, node_id(3)) for token in (0, 3, 6)], [])
    nursery.start_soon(found.takeover.run)
    await trio.sleep(UNKNOWN_OWNER_S * 0.9)
    assert not taken_over(found)
    if not is_join_forgotten:
        found.state.merge([], [member(3)])
    await trio.sleep(UNKNOWN_OWNER_S * 0.3)
    assert bool(taken_over(found)) == is_join_forgotten
