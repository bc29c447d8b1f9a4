"""The target owners are computed once for each change of the cluster, and then kept."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dynamo_py.background.ownership_transfer.target_ring import GATHER_S, STALLED_S, TargetRing
from dynamo_py.cluster.changes.planning import ClaimRules
from dynamo_py.cluster.maps.members import LEAVING, REMOVED
from dynamo_py.wire.peer.membership import TableEntry

Q = 16


@pytest.fixture
def start(make_membership):
    """Makes the `TargetRing` of node 0; ``claims`` counts how often it computes the target."""

    def begin(owners=(0,) * Q, **options) -> Any:
        membership = make_membership(list(owners), **options)
        found = SimpleNamespace(state=membership.state, claims=0, during_claim=lambda: None)

        async def offload(work):
            found.claims += 1
            await trio.lowlevel.checkpoint()
            found.during_claim()
            return work()

        found.now_s = 0.0
        found.target_ring = TargetRing(membership, offload, monotonic=lambda: found.now_s)
        return found

    return begin


def counts(target) -> list[int]:
    return sorted(target.count(owner) for owner in set(target))


async def test_a_new_member_should_own_its_share(start, member):
    found = start()
    found.state.merge([], [member(1)])
    assert counts(await found.target_ring.owners()) == [8, 8]


async def test_the_target_is_computed_again_when_the_members_change(start, member):
    found = start()
    found.state.merge([], [member(1)])
    first = await found.target_ring.owners()
    assert await found.target_ring.owners() is first
    assert found.claims == 1
    found.state.merge([], [member(2)])
    assert counts(await found.target_ring.owners()) == [5, 5, 6]
    assert found.claims == 2


async def test_the_target_is_kept_while_tokens_move_to_it(start, member, node_id):
    found = start()
    found.state.merge([], [member(1)])
    target = await found.target_ring.owners()
    moving = [token for token, owner in enumerate(target) if owner == node_id(1)]
    for token in moving[:-1]:
        found.state.merge_entries([TableEntry(token, 0, 2, node_id(1))])
        assert await found.target_ring.owners() is target
    assert found.claims == 1
    found.state.merge_entries([TableEntry(moving[-1], 0, 2, node_id(1))])
    assert await found.target_ring.owners() == target
    assert found.claims == 1


async def test_a_token_that_moves_elsewhere_has_the_target_computed_again(start, member, node_id):
    found = start()
    found.state.merge([], [member(1)])
    target = await found.target_ring.owners()
    staying = target.index(node_id(0))
    found.state.merge_entries([TableEntry(staying, 0, 2, node_id(1))])
    assert (await found.target_ring.owners())[staying] == node_id(1), "its owner keeps it"
    assert found.claims == 2


async def test_a_token_that_is_given_back_has_the_target_computed_again(start, member, node_id):
    found = start()
    found.state.merge([], [member(1)])
    token = (await found.target_ring.owners()).index(node_id(1))
    for version, owner, claims in [(2, 1, 1), (3, 0, 2)]:
        found.state.merge_entries([TableEntry(token, 0, version, node_id(owner))])
        await found.target_ring.owners()
        assert found.claims == claims


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("is_second_stable", [False, True])
async def test_two_nodes_stop_passing_a_token_back_and_forth(
    start, member, node_id, monkeypatch, first, second, is_second_stable
):
    def claim(rules, ring, members, replicas):
        keeps = is_second_stable and ring[0] == node_id(second)
        owner = second if keeps or ring[0] == node_id(first) else first
        return (node_id(owner), ring[1] if keeps else node_id(owner), node_id(2), *ring[3:])

    monkeypatch.setattr(ClaimRules, "target", claim)
    nodes = {node_id(each): start([each] + [2] * 2 + [3] * (Q - 3)) for each in (first, second)}
    for node in nodes.values():
        node.state.merge([], [member(1), member(2), member(3)])
        await node.target_ring.owners()
    owner = node_id(first)
    for version in range(2, 8):
        for node in nodes.values():
            node.state.merge_entries([TableEntry(0, 0, version, owner)])
        targets = {name: await node.target_ring.owners() for name, node in nodes.items()}
        if targets[owner][0] == owner:
            break
        owner = targets[owner][0]
    assert len({target[0] for target in targets.values()}) == 1


async def test_a_target_that_other_nodes_do_not_work_towards_is_computed_again_after_a_while(
    start, member, node_id
):
    found = start([1] * Q)
    found.state.merge([], [member(1), member(2)])
    target = await found.target_ring.owners()
    found.state.merge_entries([TableEntry(target.index(node_id(2)), 1, 9, node_id(2))])
    await found.target_ring.owners()
    found.now_s = STALLED_S - 1
    assert await found.target_ring.owners() is target
    found.now_s = STALLED_S
    await found.target_ring.owners()
    assert found.claims == 2
    found.now_s = 3 * STALLED_S
    await found.target_ring.owners()
    assert found.claims == 2, "the same ring would give the same target"


async def test_a_target_towards_which_this_node_has_tokens_to_give_is_kept(start, member):
    found = start()
    found.state.merge([], [member(1)])
    await found.target_ring.owners()
    found.now_s = 100 * STALLED_S
    await found.target_ring.owners()
    assert found.claims == 1


async def test_a_target_is_not_used_if_the_members_changed_while_it_was_computed(start, member):
    found = start()
    found.state.merge([], [member(1)])

    def join() -> None:
        found.during_claim = lambda: None
        found.state.merge([], [member(2)])

    found.during_claim = join
    assert await found.target_ring.owners() is None
    assert counts(await found.target_ring.owners()) == [5, 5, 6]
    assert found.claims == 2


@pytest.mark.parametrize("is_towards_target", [True, False])
async def test_a_target_is_used_only_if_tokens_moved_towards_it_while_it_was_computed(
    start, member, node_id, is_towards_target
):
    found = start()
    found.state.merge([], [member(1)])
    other = start().target_ring  # Computes the same from the same state.
    other._state = found.state
    target = await other.owners()
    token = target.index(node_id(1 if is_towards_target else 0))
    found.during_claim = lambda: found.state.merge_entries([TableEntry(token, 0, 2, node_id(1))])
    assert await found.target_ring.owners() == (target if is_towards_target else None)


async def test_the_target_is_the_present_ring_if_no_member_may_own_a_token(start, member):
    found = start()
    found.state.merge([], [member(0, weight=0, version=2)])
    assert await found.target_ring.owners() == found.state.table.owners
    assert found.claims == 0


@pytest.mark.parametrize("state", [LEAVING, REMOVED])
async def test_a_leaving_or_removed_member_should_own_nothing(start, member, node_id, state):
    found = start([0, 1] * (Q // 2))
    found.state.merge([], [member(1, state=state, version=2)])
    assert set(await found.target_ring.owners()) == {node_id(0)}


async def test_a_successor_should_own_exactly_the_tokens_of_the_removed_member(
    start, member, node_id
):
    owners = [0, 1] * (Q // 2)
    found = start(owners)
    gone = member(1, state=REMOVED, version=2)._replace(successor=node_id(2))
    found.state.merge([], [gone, member(2)])
    target = await found.target_ring.owners()
    assert target == tuple(node_id(2 if k else 0) for k in owners)


@pytest.mark.parametrize("machine", ["", "large"])
async def test_each_join_on_a_named_machine_makes_the_transfers_wait(
    start, member, machine, autojump_clock
):
    found = start()
    for number in (1, 2):
        found.state.merge([], [member(number)._replace(machine=machine)])
        await found.target_ring.owners()
        assert found.target_ring.is_provisional == bool(machine)
        found.now_s += GATHER_S
        assert not found.target_ring.is_provisional


async def test_an_owner_stops_waiting_for_a_schedule_that_has_stalled(start, member):
    found = start([0, 1] * (Q // 2), replicas=3)
    found.state.merge([], [member(1), *(member(k)._replace(machine="c") for k in (2, 3))])
    await found.target_ring.owners()
    assert found.target_ring.scheduled_moves() is not None
    found.now_s += STALLED_S
    assert found.target_ring.scheduled_moves() is None


async def test_the_joins_of_one_machine_share_one_claim(start, member, autojump_clock):
    found = start()
    await found.target_ring.owners()
    async with trio.open_nursery() as nursery:
        for number in range(1, 5):
            found.state.merge([], [member(number)._replace(machine="b")])
            nursery.start_soon(found.target_ring.owners)
            await trio.sleep(GATHER_S / 2)
    assert found.claims == 2
    assert len(set(found.target_ring.latest())) == 5


async def test_the_end_of_one_leave_keeps_the_target_of_a_retiring_machine(start, member, node_id):
    found = start([0, 1, 2, 3] * (Q // 4))
    leavers = [member(k, state=LEAVING, version=2)._replace(machine="c") for k in (2, 3)]
    found.state.merge([], leavers)
    target = await found.target_ring.owners()
    found.state.merge_entries([TableEntry(at, 0, 3, target[at]) for at in range(2, Q, 4)])
    found.state.merge([], [leavers[0]._replace(state=REMOVED, version=3)])
    assert await found.target_ring.owners() is target
    found.state.merge([], [leavers[1]._replace(state=REMOVED, version=3, successor=node_id(0))])
    await found.target_ring.owners()
    assert found.claims == 2, "a successor changes the claim"
