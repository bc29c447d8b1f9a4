"""A token's owner transfers it only when every new primary has confirmed its copy."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

import ring
from dynamo_py.background.ownership_transfer import widths
from dynamo_py.background.ownership_transfer.sender import (
    BATCH_WAIT_S,
    CONFIRM_S,
    CONFIRMED_S,
    COPYING_TOKENS_MAX,
    EMPTY_WAIT_S,
    KEEP_ALIVE_S,
    RETRY_S,
    Obstacle,
)
from dynamo_py.background.ownership_transfer.turns import SILENT_ARBITER_S
from dynamo_py.errors import NodeUnavailable, StorageError
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.replicas import OtherPlacement, ReplicaPuts
from dynamo_py.wire.peer.transfers import (
    AskTransferTurn,
    ConfirmCopy,
    CopyPartition,
    CopyProgress,
    TokensMoved,
    TransferTurn,
)

GONE = NodeUnavailable("no connection", outcome="not_applied")
TOKEN, RECEIVER = 1, 3
"""What the fixture ``owner`` should transfer, and to whom."""
KEY = b"b\0k"
Q = 16


def counts(owner: Any) -> list[int]:
    """The number of tokens of each owner, ascending."""
    owners = owner.state.table.owners
    return sorted(owners.count(each) for each in set(owners))


def changes_by(owner, receiver, token=TOKEN) -> tuple[ring.Change, ...]:
    """How the primaries change when ``receiver`` gets the token."""
    placed = owner.membership.view.ring
    return ring.changes(placed, placed.flip(token, receiver))


def copies_needed(changes) -> set[tuple[int, bytes]]:
    """Each partition with each node that becomes a primary of it."""
    return {(change.partition, node) for change in changes for node in change.gainers}


def copies_asked(owner, kind) -> set[tuple[int, bytes]]:
    return {(message.partition, node) for node, message in owner.receivers.of(kind)}


# --- while nothing is stored --------------------------------------------------------------------


@pytest.fixture
async def founder(owner_class, make_home, make_membership, member, nursery) -> Any:
    """A founder that stores nothing, and another node that has just joined."""
    home = make_home([0, 0, 0, 0])
    made = owner_class(home, make_membership([0] * Q, home=home), nursery)
    made.state.merge([], [member(1)])
    made.is_empty = True
    made.use_real_target()
    return made


async def test_while_nothing_is_stored_a_new_member_gets_its_tokens_at_once(founder):
    await founder.run_round()
    assert counts(founder) == [8, 8]
    assert founder.receivers.asked == []
    assert founder.sender.tokens_left == 0


async def test_nothing_is_transferred_without_its_data_once_something_is_stored(founder):
    founder.is_empty = False
    founder.receivers.failing[CopyPartition] = GONE
    await founder.run_round()
    assert counts(founder) == [Q]
    assert founder.receivers.of(CopyPartition)


async def test_a_key_that_is_stored_while_the_target_is_computed_is_not_left_behind(founder):
    def write() -> None:
        founder.is_empty = False

    founder.during_claim = write
    founder.receivers.failing[CopyPartition] = GONE
    await founder.run_round()
    assert counts(founder) == [Q]


async def test_an_incomplete_copy_is_not_taken_for_an_empty_one(founder, node_id):
    founder.in_sync_replicas.hold(3, [node_id(1)])
    founder.receivers.failing[CopyPartition] = GONE
    await founder.run_round()
    assert counts(founder) == [Q]


async def test_an_empty_node_of_a_machine_waits_while_its_replicas_get_in_sync(
    founder, member, node_id, autojump_clock
):
    founder.state.merge([], [member(2)._replace(machine="b")])
    for partition in range(3):
        founder.in_sync_replicas.hold(partition, [node_id(1)])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(founder.sender.run)
        for partition in range(3):
            await trio.sleep(EMPTY_WAIT_S * 0.7)
            founder.in_sync_replicas.hold(partition, [])
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert counts(founder) == [5, 5, 6]
    assert founder.receivers.asked == []


async def test_nothing_is_transferred_to_a_target_that_is_outdated_once_computed(founder, member):
    founder.during_claim = lambda: founder.state.merge([], [member(2)])
    await founder.run_round()
    assert counts(founder) == [Q]
    founder.during_claim = lambda: None
    await founder.run_round()
    assert counts(founder) == [5, 5, 6]


async def test_a_node_without_weight_gets_no_tokens(founder, member):
    founder.state.merge([], [member(1, weight=0, version=2)])
    await founder.run_round()
    assert counts(founder) == [Q]


# --- copying ------------------------------------------------------------------------------------


async def test_only_its_owner_transfers_a_token(make_owner):
    other = make_owner(me=3)
    other.set_target({TOKEN: RECEIVER})
    before = other.state.table
    for other.is_empty in (True, False):
        await other.run_round()
    assert other.state.table is before
    assert other.receivers.asked == []


async def test_a_transferred_token_has_the_next_version(owner, node_id):
    await owner.run_round()
    assert owner.state.table.entries[TOKEN] == TableEntry(TOKEN, 0, 2, node_id(RECEIVER))
    assert owner.sender.tokens_left == 0
    assert owner.sender.blocked() == {}


async def test_each_new_primary_is_asked_to_copy_its_partition_and_told_the_size(owner, node_id):
    owner.home.replica._on_changes = owner.trees.note_changes
    await owner.write(1)
    digests = [owner.state.placement.digest(partition) for partition in range(4)]
    await owner.run_round()
    size = len(KEY) + len(owner.home.record(0))
    requests = [message for _, message in owner.receivers.of(CopyPartition)]
    assert sorted(requests, key=lambda request: request.partition) == [
        CopyPartition(0, digests[0], node_id(0), 0, 0),
        CopyPartition(1, digests[1], node_id(0), 1, size),
    ]
    assert {node for node, _ in owner.receivers.of(CopyPartition)} == {node_id(RECEIVER)}


async def test_no_copy_is_confirmed_before_all_copies_are_made(owner, autojump_clock):
    owner.receivers.requests_left = {0: 5, 1: 1}
    seen = []
    owner.receivers.on_asked = lambda node, message: seen.append(type(message))
    await owner.run_round()
    assert seen[-2:] == [ConfirmCopy, ConfirmCopy]
    assert set(seen[:-2]) == {CopyPartition}


async def test_requests_for_a_finished_copy_go_on_while_other_copies_are_made(
    owner, autojump_clock
):
    owner.receivers.requests_left = {0: 1000}
    owner._nursery.start_soon(owner.run_round)
    await trio.sleep(10 * KEEP_ALIVE_S)
    asked = [message.partition for _, message in owner.receivers.of(CopyPartition)]
    assert 8 <= asked.count(1) <= 12
    owner.receivers.requests_left = {}
    await trio.sleep(KEEP_ALIVE_S)
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_a_receivers_problem_is_why_the_token_is_blocked(owner):
    owner.receivers.failing[CopyPartition] = CopyProgress(False, "no room")
    await owner.run_round()
    assert owner.owner_of(TOKEN) == 0
    assert owner.sender.blocked() == {TOKEN: Obstacle("n3: no room")}
    assert owner.sender.tokens_left == 1
    del owner.receivers.failing[CopyPartition]
    await owner.run_round()
    assert owner.sender.blocked() == {}


async def test_a_receiver_that_is_down_is_not_asked(owner, node_id):
    owner.membership.see(node_id(RECEIVER))
    await owner.run_round()
    assert owner.receivers.asked == []
    assert owner.sender.blocked() == {TOKEN: Obstacle("n3 is down", down=("n3",))}


async def test_an_owner_stops_waiting_for_a_receiver_that_goes_down(owner, autojump_clock):
    def fail_at_confirmation(node, message):
        if isinstance(message, ConfirmCopy):
            owner.membership.see(node)

    owner.receivers.held.add(ConfirmCopy)
    owner.receivers.on_asked = fail_at_confirmation
    with trio.fail_after(CONFIRM_S / 2):
        await owner.run_round()
    assert owner.receivers.of(ConfirmCopy)
    assert owner.owner_of(TOKEN) == 0


async def test_an_owner_confirms_nothing_without_its_turn_while_a_member_is_down(
    owner, node_id, autojump_clock
):
    owner.membership.see(node_id(2))
    owner.receivers.failing[AskTransferTurn] = TransferTurn(is_granted=False, entries=[])
    await owner.run_round()
    assert owner.receivers.of(ConfirmCopy) == []
    in_turns = Obstacle("a member is down, so tokens move in turns")
    assert owner.sender.blocked() == {TOKEN: in_turns}
    del owner.receivers.failing[AskTransferTurn]
    await owner.run_round()
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_an_owner_that_cannot_reach_the_arbiter_moves_without_a_turn_in_the_end(
    owner, node_id, autojump_clock
):
    owner.membership.see(node_id(2))
    owner.receivers.failing[AskTransferTurn] = GONE
    await owner.run_round()
    assert owner.owner_of(TOKEN) == 0
    assert [moved.ends_turn for _, moved in owner.receivers.of(TokensMoved)] == [True]
    await trio.sleep(SILENT_ARBITER_S)
    await owner.run_round()
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_a_batch_is_split_if_a_receiver_would_drop_its_early_confirmations(
    make_owner, member, node_id, autojump_clock
):
    owner = make_owner((0, 1, 2, 0, 1, 2, 5, 6), replicas=1)
    owner.state.merge([], [member(k) for k in range(7)])
    owner.membership.see(node_id(6))
    owner.membership.placements.clear()
    owner.set_target({0: 3, 3: 4})
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    owner.receivers.held = set()
    owner.receivers.answer_held()
    await trio.sleep(CONFIRMED_S + 1)
    owner.receivers.answer_held()
    await trio.sleep(1)
    assert (owner.owner_of(0), owner.owner_of(3), len(owner.membership.placements)) == (3, 4, 2)


async def test_a_batch_does_not_replace_both_its_owner_and_a_primary_that_is_down(
    make_owner, member, node_id
):
    owner = make_owner((0, 1, 0, 2, 5, 6, 7, 8), replicas=3)
    owner.state.merge([], [member(k) for k in range(9)])
    owner.membership.see(node_id(2))
    owner.membership.placements.clear()
    owner.set_target({0: 3, 2: 4})
    await owner.run_round()
    # In a single change, both new primaries of partition 0 would wait for the dead node.
    assert (owner.owner_of(0), owner.owner_of(2), len(owner.membership.placements)) == (3, 4, 2)


async def test_an_owner_whose_copy_is_incomplete_does_not_transfer_it(owner, node_id):
    owner.in_sync_replicas.hold(1, [node_id(1)])
    await owner.run_round()
    assert owner.receivers.of(ConfirmCopy) == []
    assert owner.owner_of(TOKEN) == 0


async def test_a_third_node_that_becomes_a_primary_is_asked_too(make_owner, node_id):
    """Node 1, which gets token 0, is a primary of partition 0 already: node 2 becomes one."""
    owner = make_owner([0, 1, 2, 0])
    owner.set_target({0: 1})
    needed = copies_needed(changes_by(owner, node_id(1), token=0))
    assert (0, node_id(2)) in needed
    await owner.run_round()
    assert copies_asked(owner, CopyPartition) == needed
    assert copies_asked(owner, ConfirmCopy) == needed
    assert owner.owner_of(0) == 1


async def test_nothing_is_copied_for_a_token_that_was_taken_over(owner, node_id):
    owner.state.merge_entries([TableEntry(TOKEN, 1, 0, node_id(2))])
    await owner.sender._copy_token(TOKEN, node_id(RECEIVER))
    assert owner.receivers.of(CopyPartition) == []
    assert "taken the token over" in owner.sender.blocked()[TOKEN].text


# --- batches ------------------------------------------------------------------------------------


@pytest.fixture
async def large_owner(make_owner, autojump_clock) -> Any:
    """Node 0, which owns every other of 16 tokens and should transfer all of them to node 3."""
    made = make_owner([0, 1] * 8)
    made.set_target(dict.fromkeys(range(0, 16, 2), 3))
    made.changes = []
    made.state.on_decided.subscribe(lambda news: made.changes.append(len(news.entries)))
    return made


async def test_a_few_tokens_are_copied_at_once_and_all_transferred_together(
    large_owner, autojump_clock
):
    large_owner.receivers.held = {CopyPartition}
    await large_owner.start_round()
    partitions = {message.partition for _, message in large_owner.receivers.of(CopyPartition)}
    assert len(partitions) <= 2 * COPYING_TOKENS_MAX
    large_owner.receivers.held = set()
    large_owner.receivers.answer_held(len(large_owner.receivers.waiting))
    await trio.sleep(1)
    assert large_owner.changes == [8]
    assert large_owner.sender.tokens_left == 0


async def test_an_unavailable_receiver_is_not_asked_for_every_token(large_owner, autojump_clock):
    large_owner.receivers.failing[CopyPartition] = GONE
    await large_owner.run_round()
    assert len(large_owner.receivers.of(CopyPartition)) <= 2 * COPYING_TOKENS_MAX
    assert large_owner.sender.blocked() == dict.fromkeys(range(0, 16, 2), Obstacle(GONE.message))
    large_owner.receivers.failing.clear()
    await large_owner.run_round()
    assert large_owner.changes == [8]


async def test_more_small_partitions_are_copied_at_once_in_a_large_ring(
    large_owner, autojump_clock, monkeypatch
):
    monkeypatch.setattr(widths, "USUAL_PARTITIONS", 8)
    for partition in range(16):
        await large_owner.sender._tree_builder.wait_built(partition)
    large_owner.receivers.held = {CopyPartition}
    await large_owner.start_round()
    assert len(large_owner.receivers.of(CopyPartition)) == 4 * COPYING_TOKENS_MAX


async def test_a_batch_that_fails_is_retried_in_halves(large_owner, autojump_clock):
    large_owner.set_target({0: 3, 4: 3, 8: 3})

    def refuse_partition_4(node, message) -> None:
        large_owner.receivers.failing.pop(ConfirmCopy, None)
        if isinstance(message, ConfirmCopy) and message.partition == 4:
            large_owner.receivers.failing[ConfirmCopy] = GONE

    large_owner.receivers.on_asked = refuse_partition_4
    await large_owner.run_round()
    assert [large_owner.owner_of(token) for token in (0, 4, 8)] == [3, 0, 3]
    assert sum(large_owner.changes) == 2
    assert set(large_owner.sender.blocked()) == {4}


async def test_a_copied_token_does_not_wait_long_for_others(large_owner, autojump_clock):
    large_owner.receivers.requests_left = dict.fromkeys(range(4, 8), 10000)
    large_owner._nursery.start_soon(large_owner.run_round)
    await trio.sleep(2 * BATCH_WAIT_S)
    assert 0 < sum(large_owner.changes) < 8


async def test_a_change_of_the_members_ends_the_round(large_owner, member, autojump_clock):
    def change(node, message) -> None:
        large_owner.receivers.on_asked = lambda node, message: None
        large_owner.state.merge([], [member(1, version=2, weight=2)])

    large_owner.receivers.on_asked = change
    await large_owner.run_round()
    assert 0 < sum(large_owner.changes) <= COPYING_TOKENS_MAX


# --- changing the owner -------------------------------------------------------------------------


async def test_a_token_is_not_transferred_before_every_copy_is_confirmed(owner):
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    assert sorted(m.partition for _, m, _ in owner.receivers.waiting) == [0, 1]
    for _ in range(2):
        assert owner.owner_of(TOKEN) == 0
        owner.receivers.answer_held()
        await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == RECEIVER


@pytest.mark.parametrize("answer", [GONE, StorageError("no room"), OtherPlacement([])])
async def test_a_copy_that_is_not_confirmed_stops_the_transfer_until_the_next_round(owner, answer):
    owner.receivers.failing[ConfirmCopy] = answer
    await owner.run_round()
    assert owner.owner_of(TOKEN) == 0
    assert TOKEN in owner.sender.blocked()
    assert owner.replaced == []
    owner.receivers.failing.clear()
    await owner.run_round()
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_a_copy_may_vote_at_once_only_where_the_owner_alone_leaves(owner, node_id):
    changes = changes_by(owner, node_id(RECEIVER))
    assert {c.partition: c.losers for c in changes} == {0: (node_id(1),), 1: (node_id(0),)}
    before = [owner.state.placement.digest(partition) for partition in range(2)]
    await owner.run_round()
    after = owner.state.placement.digest(1)
    assert after not in (0, before[1])
    requests = {message.partition: message for _, message in owner.receivers.of(ConfirmCopy)}
    assert requests == {
        0: ConfirmCopy(0, before[0], node_id(0), 0),
        1: ConfirmCopy(1, before[1], node_id(0), after),
    }
    assert owner.replaced == [1]


async def test_writes_are_mirrored_while_copies_are_confirmed_and_not_before_or_after(
    owner, node_id
):
    assert await owner.write(1) == [None]
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    owner.receivers.held = {ConfirmCopy, ReplicaPuts}
    outcomes = await owner.write(1, 1)
    assert outcomes == []
    ((node, mirrored),) = owner.receivers.of(ReplicaPuts)
    assert (node, mirrored.puts[0].partition) == (node_id(RECEIVER), 1)
    assert await owner.write(2) == [None], "its primaries stay the same"
    owner.receivers.held = set()
    owner.receivers.answer_held(3)
    await trio.testing.wait_all_tasks_blocked()
    assert outcomes == [None]
    assert owner.owner_of(TOKEN) == RECEIVER
    assert await owner.write(1, 2) == [None]
    assert len(owner.receivers.of(ReplicaPuts)) == 1


async def test_a_write_that_a_receiver_does_not_store_is_acknowledged_and_stops_the_transfer(owner):
    owner.receivers.held = {ConfirmCopy}
    owner.receivers.failing[ReplicaPuts] = GONE
    await owner.start_round()
    assert await owner.write(1) == [None]
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 0
    assert owner.sender.blocked() == {TOKEN: Obstacle("a receiver has not stored a mirrored write")}
    owner.receivers.held = set()
    await owner.run_round()
    assert owner.owner_of(TOKEN) == RECEIVER, "the copies were confirmed again"


async def test_a_write_that_a_receiver_does_not_store_fails_while_the_owner_changes(owner):
    owner.receivers.held = {ConfirmCopy, ReplicaPuts}
    await owner.start_round()
    outcomes = await owner.write(1)
    put = owner.receivers.waiting.pop()
    offload, is_released = owner.home.committer._offload, trio.Event()

    async def held(work):
        await is_released.wait()
        return await offload(work)

    owner.home.committer._offload = held
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    owner_meanwhile = owner.owner_of(TOKEN)
    put[2](GONE)
    is_released.set()
    assert owner_meanwhile == 0, "the new entry is not on disk yet"
    assert [type(error) for error in outcomes] == [StorageError]
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == RECEIVER


@pytest.mark.parametrize("partition", [0, 1])
async def test_a_placement_that_changes_while_copies_are_confirmed_stops_the_transfer(
    owner, node_id, partition
):
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    before = owner.state.placement.digest(partition)
    # Token 2 has a say in the primaries of partition 1, and token 0 in those of partition 0 alone.
    changed = [TableEntry(0, 0, 2, node_id(0)), TableEntry(2, 0, 3, node_id(1))][partition]
    owner.state.merge_entries([changed])
    assert owner.state.placement.digest(partition) != before
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 0
    assert owner.sender.blocked() == {TOKEN: Obstacle("the ring is changing")}


async def test_an_owner_that_loses_a_record_while_copies_are_confirmed_stops_the_transfer(
    owner, node_id
):
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    owner.in_sync_replicas.hold(1, [node_id(1)])
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 0
    assert owner.sender.blocked() == {TOKEN: Obstacle("its own copy is not complete yet")}


async def test_a_node_that_needs_a_copy_by_a_change_meanwhile_gets_one_first(owner, node_id):
    """Node 3 gets token 2 while it copies, so that node 1 becomes a primary by `TOKEN`."""
    owner.receivers.held = {CopyPartition}
    await owner.start_round()
    owner.state.merge_entries([TableEntry(2, 0, 3, node_id(RECEIVER))])
    needed = copies_needed(changes_by(owner, node_id(RECEIVER)))
    assert needed - copies_asked(owner, CopyPartition), "or the test shows nothing"
    owner.receivers.held = set()
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 0
    assert owner.receivers.of(ConfirmCopy) == []
    assert "a new primary has no copy yet" in owner.sender.blocked()[TOKEN].text
    await owner.run_round()
    assert owner.owner_of(TOKEN) == RECEIVER
    assert copies_asked(owner, ConfirmCopy) == needed


async def test_a_token_that_is_taken_over_while_it_is_copied_is_not_transferred(owner, node_id):
    owner.receivers.held = {CopyPartition}
    await owner.start_round()
    owner.state.merge_entries([TableEntry(TOKEN, 1, 1, node_id(2))])
    owner.receivers.held = set()
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 2
    assert owner.receivers.of(ConfirmCopy) == []


async def test_a_token_stays_where_its_new_entry_cannot_be_stored(owner):
    owner.receivers.held = {ConfirmCopy}
    await owner.start_round()
    owner.home.committer.disk.refuse(StorageError("no room"))
    owner.receivers.answer_held(2)
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == 0
    assert owner.sender.blocked() == {TOKEN: Obstacle("no room")}
    assert owner.sender.tokens_left == 1


# --- the loop -----------------------------------------------------------------------------------


async def test_a_blocked_token_is_retried_soon(owner, autojump_clock):
    owner.receivers.failing[ConfirmCopy] = GONE
    owner._nursery.start_soon(owner.sender.run)
    await trio.sleep(RETRY_S * 4.5)
    assert 8 <= len(owner.receivers.of(ConfirmCopy)) <= 12
    owner.receivers.failing.clear()
    await trio.sleep(RETRY_S * 1.5)
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_a_change_of_the_cluster_starts_a_round_at_once(owner, node_id, autojump_clock):
    owner.membership.see(node_id(RECEIVER))
    owner.set_target({})
    owner._nursery.start_soon(owner.sender.run)
    await trio.testing.wait_all_tasks_blocked()
    owner.set_target({TOKEN: RECEIVER})
    owner.membership.see()
    await trio.testing.wait_all_tasks_blocked()
    assert owner.owner_of(TOKEN) == RECEIVER


async def test_a_node_is_settled_if_it_has_nothing_to_give_in_the_present_state(owner, member):
    sender = owner.sender
    assert not sender.is_settled, "it has not checked yet"
    owner.receivers.failing[CopyPartition] = GONE
    await owner.run_round()
    assert not sender.is_settled
    owner.receivers.failing.clear()
    await owner.run_round()
    await owner.run_round()
    assert sender.is_settled
    owner.state.merge([], [member(1, version=2)])
    assert not sender.is_settled
    await owner.run_round()
    assert sender.is_settled


async def test_a_giver_that_stays_a_primary_by_a_concurrent_change_loses_its_vote(
    make_owner, node_id
):
    owner = make_owner((0, 1, 2, 2))
    owner.in_sync_replicas.hold(0, ())
    owner.set_target({0: 3})
    decide = owner.state.decide

    async def decide_after_another_change(entries) -> None:
        owner.state.merge_entries([TableEntry(1, 0, 9, node_id(0))])
        await decide(entries)

    owner.state.decide = decide_after_another_change
    await owner.run_round()
    assert owner.membership.view.route(0).primaries == (node_id(3), node_id(0))
    assert owner.in_sync_replicas.sources(0) == (node_id(1), node_id(3))
    assert 0 not in owner.replaced
