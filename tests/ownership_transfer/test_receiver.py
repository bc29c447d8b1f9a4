"""A receiver copies a partition, resumes where it was, and confirms only a complete copy."""

from __future__ import annotations

from typing import Any, cast

import pytest
import trio
import trio.testing

from builders import build_context
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.ownership_transfer import widths
from dynamo_py.background.ownership_transfer.receiver import (
    ANSWER_WITHIN_S,
    CONFIRMATIONS_MAX,
    COPIES_MAX,
    KEEP_S,
    TransferReceiver,
)
from dynamo_py.background.repair.anti_entropy.exchange import ExchangeOutcome
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.background.throttle import Throttle
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded, StorageError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.cluster import TransferFigures
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyConfirmed, CopyPartition, CopyProgress
from feeds import NO_LOGS
from proposals import NO_DISPLACED, NO_LOSSES, NO_PROPOSALS
from replica_pair import TrioClock
from single_steps import merge_one

GONE = NodeUnavailable("no connection", outcome="not_applied")
COPYING, COPIED = CopyProgress(False, ""), CopyProgress(True, "")
P = 1
"""A partition of nodes 1 and 2, with the owners below."""
NEXT_PLACEMENT = 4711


class HeldExchanges:
    """Exchanges that end at once, or when the test releases them."""

    def __init__(self) -> None:
        self.is_held = False
        self.released = trio.Event()
        self.started: list[tuple[int, bytes]] = []
        self.urgent: list[bool] = []
        self.in_flight = 0
        self.in_flight_max = 0
        self.failed = 0
        self.error: DynamoError | None = None

    async def exchange(self, partition, peer, *, is_urgent=False, weight=1):
        self.started.append((partition, peer))
        self.urgent.append(is_urgent)
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        try:
            await trio.lowlevel.checkpoint()
            if self.is_held:
                await self.released.wait()
            if self.error is not None:
                raise self.error
        finally:
            self.in_flight -= 1
        return ExchangeOutcome(failed=self.failed)


class HeldStore:
    """A store that commits at once, or when the test says so."""

    def __init__(self) -> None:
        self.is_held = False
        self.durables: list[bool] = []
        self._waiting: list[Any] = []

    def submit(self, changes, on_commit, *, durable=False):
        self.durables.append(durable)
        self._waiting.append(on_commit)
        if not self.is_held:
            self.commit()

    def commit(self, error=None):
        waiting, self._waiting = self._waiting, []
        for on_commit in waiting:
            on_commit(error)


class Receiver:
    """Node 0, which holds nothing yet, and its `TransferReceiver`."""

    def __init__(self, home, nursery) -> None:
        self.home = home
        self.anti_entropy = HeldExchanges()
        self.store = HeldStore()
        self.trees = Trees(home.committer, on_damage=home.damaged.append, wall_ms=int)
        tree_builder = TreeBuilder(self.trees, Throttle())
        self.abandoned = 0
        context = build_context(view=lambda: home.view, clock=TrioClock())
        copier = PartitionCopier(
            context,
            cast(Any, self.anti_entropy),
            cast(Any, self.store),
            NO_PROPOSALS,
            NO_LOGS,
            NO_DISPLACED,
            NO_LOSSES,
        )
        self.receiver = TransferReceiver(context, copier, self.trees)
        self.receiver.on_abandoned.subscribe(self._on_abandoned)
        self.answers: list[Any] = []
        """The answers to `CopyPartition`."""
        self._nursery = nursery
        nursery.start_soon(tree_builder.run)
        self.run()

    def _on_abandoned(self) -> None:
        self.abandoned += 1

    def run(self) -> None:
        self._nursery.start_soon(self.receiver.run)

    def request(self, partition=P, *, giver=1) -> CopyProgress | None:
        """Ask for a copy; the answer, if there is one at once."""
        node = bytes([giver + 1]) * 16
        answered = len(self.answers)
        self.receiver.copy_partition(
            CopyPartition(partition, 1, node, 10, 1000), self.answers.append
        )
        return self.answers[-1] if len(self.answers) > answered else None

    async def copy(self, partition=P) -> None:
        self.request(partition)
        await trio.testing.wait_all_tasks_blocked()
        assert self.request(partition) == COPIED

    def ask_to_confirm(self, partition=P, *, next_placement=NEXT_PLACEMENT, giver=1):
        reply = AwaitedReply()
        node = bytes([giver + 1]) * 16
        self.receiver.confirm_copy(ConfirmCopy(partition, 1, node, next_placement), reply)
        return reply

    async def confirm(self, **asked) -> None:
        assert await self.ask_to_confirm(**asked).wait() == CopyConfirmed()

    def is_confirmed(self) -> bool:
        return self.receiver.is_confirmed(P, NEXT_PLACEMENT)


@pytest.fixture
async def receiver(make_home, nursery, autojump_clock) -> Receiver:
    """Node 0 in a ring in which it owns nothing."""
    return Receiver(make_home([1, 2, 1, 2]), nursery)


# --- copying ------------------------------------------------------------------------------------


async def test_a_partition_is_copied_once_and_every_request_for_it_is_answered(
    receiver, node_id, autojump_clock
):
    receiver.anti_entropy.is_held = True
    assert receiver.request() is None
    await trio.sleep(1)
    assert receiver.request(giver=2) is None, "node 2 needs the copy for another token"
    receiver.anti_entropy.released.set()
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.answers == [COPIED, COPIED]
    assert receiver.request() == COPIED
    assert receiver.anti_entropy.started == [(P, node_id(1))]
    assert not receiver.is_confirmed()


@pytest.mark.parametrize(("usual", "at_once"), [(256, COPIES_MAX), (1, 4)])
async def test_a_few_partitions_are_copied_at_once(
    receiver, autojump_clock, monkeypatch, usual, at_once
):
    monkeypatch.setattr(widths, "USUAL_PARTITIONS", usual)
    for partition in range(4):
        receiver.request(partition)
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.answers == [COPIED] * 4
    assert receiver.anti_entropy.in_flight_max == at_once


async def test_an_error_is_reported_once_and_the_next_request_tries_again(receiver, autojump_clock):
    receiver.anti_entropy.error = GONE
    receiver.request()
    await trio.sleep(1)
    assert len(receiver.anti_entropy.started) == 1, "no other attempt without a request"
    assert receiver.answers == [CopyProgress(False, GONE.message)]
    receiver.anti_entropy.error = None
    assert receiver.request() is None
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.answers[1:] == [COPIED]


async def test_an_error_while_no_request_waits_is_reported_to_the_next_one(
    receiver, autojump_clock
):
    receiver.anti_entropy.is_held, receiver.anti_entropy.error = True, GONE
    receiver.request()
    await trio.sleep(ANSWER_WITHIN_S * 2)
    assert receiver.answers == [COPYING], "a request is answered in time"
    receiver.anti_entropy.released.set()
    await trio.testing.wait_all_tasks_blocked()
    receiver.anti_entropy.error = None
    assert receiver.request() == CopyProgress(False, GONE.message)
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.request() == COPIED, "the same request started another attempt"


async def test_another_giver_is_the_source_once_the_first_one_has_failed(
    receiver, node_id, autojump_clock
):
    receiver.request(giver=1)
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.request(giver=2) == COPIED, "one source is enough"
    receiver.anti_entropy.error = GONE
    receiver.request(3, giver=1)
    await trio.testing.wait_all_tasks_blocked()
    receiver.anti_entropy.error = None
    assert receiver.request(3, giver=2) is None
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.anti_entropy.started[1:] == [(3, node_id(1)), (3, node_id(2))]


async def test_a_partition_of_which_this_node_is_a_primary_is_not_copied(receiver, autojump_clock):
    receiver.home.give([0, 1, 0, 1], version=2)
    assert receiver.request() == COPIED
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.anti_entropy.started == []
    assert not receiver.receiver.is_receiving(P)


async def test_a_copy_is_given_up_when_requests_for_it_stop(receiver, autojump_clock):
    await receiver.confirm()
    for _ in range(3):
        await trio.sleep(KEEP_S * 0.9)
        receiver.request()
    assert receiver.receiver.is_receiving(P)
    assert receiver.is_confirmed()
    await trio.sleep(KEEP_S * 2.1)
    assert not receiver.receiver.is_receiving(P)
    assert not receiver.is_confirmed(), "its records may be removed now"
    assert receiver.abandoned == 1


async def test_a_copy_is_not_given_up_while_it_is_made(receiver, autojump_clock):
    receiver.anti_entropy.is_held = True
    receiver.request()
    await trio.sleep(KEEP_S * 5)
    assert receiver.receiver.is_receiving(P)


async def test_a_copy_that_is_a_primarys_now_is_not_abandoned(receiver, autojump_clock):
    await receiver.copy()
    receiver.home.give([0, 1, 0, 1], version=2)
    receiver.receiver.on_placement()
    assert not receiver.receiver.is_receiving(P)
    assert receiver.abandoned == 0


async def test_a_loop_that_was_restarted_makes_the_copies_that_were_in_flight(
    make_home, nursery, autojump_clock
):
    async with trio.open_nursery() as first:
        receiver = Receiver(make_home([1, 2, 1, 2]), first)
        receiver.anti_entropy.is_held = True
        receiver.request()
        await trio.testing.wait_all_tasks_blocked()
        first.cancel_scope.cancel()
    receiver.anti_entropy.is_held = False
    receiver._nursery = nursery
    receiver.run()
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.request() == COPIED


async def test_transfers_show_the_progress_of_each_copy(receiver, autojump_clock):
    receiver.anti_entropy.is_held = True
    receiver.request(1)
    receiver.request(3)
    await trio.sleep(2)
    home, record = receiver.home, receiver.home.record(0)
    home.replica._on_changes = receiver.trees.note_changes
    merge_one(home.replica, 1, b"b\0k", record)
    size = len(b"b\0k") + len(record)
    assert receiver.receiver.transfers() == [
        TransferFigures(1, "n1", "n0", 1, 10, size, 1000, 2000, "copying"),
        TransferFigures(3, "n1", "n0", 0, 10, 0, 1000, 2000, "copying"),
    ]
    receiver.anti_entropy.released.set()
    await trio.testing.wait_all_tasks_blocked()
    assert {each.state for each in receiver.receiver.transfers()} == {"copied"}


# --- confirming ---------------------------------------------------------------------------------


async def test_of_two_givers_that_ask_for_a_confirmation_the_lower_id_goes_first(receiver):
    receiver.anti_entropy.is_held = True
    overtaken = receiver.ask_to_confirm(giver=2)
    await trio.testing.wait_all_tasks_blocked()
    preferred = receiver.ask_to_confirm(giver=1)
    with pytest.raises(NodeUnavailable, match="is transferring it first"):
        receiver.ask_to_confirm(giver=2)
    receiver.anti_entropy.released.set()
    assert await preferred.wait() == CopyConfirmed()
    with pytest.raises(NodeUnavailable, match="a newer request"):
        await overtaken.wait()
    await receiver.confirm(giver=2)


async def test_a_copy_is_confirmed_after_another_comparison_and_an_fsync(
    receiver, node_id, autojump_clock
):
    await receiver.copy()
    receiver.anti_entropy.is_held = receiver.store.is_held = True
    reply = receiver.ask_to_confirm()
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.anti_entropy.started[1:] == [(P, node_id(1))]
    assert receiver.anti_entropy.urgent == [False, True], "writes wait for the second one"
    assert receiver.store.durables == []
    receiver.anti_entropy.released.set()
    await trio.testing.wait_all_tasks_blocked()
    assert receiver.store.durables == [True], "whatever the node's durability"
    assert reply._reply is None
    assert not receiver.is_confirmed()
    receiver.store.commit()
    assert await reply.wait() == CopyConfirmed()
    assert receiver.is_confirmed()


async def test_a_confirmation_holds_for_one_placement_of_one_partition(receiver, autojump_clock):
    await receiver.confirm()
    assert receiver.receiver.is_confirmed(P, NEXT_PLACEMENT)
    assert not receiver.receiver.is_confirmed(P, NEXT_PLACEMENT + 1)
    assert not receiver.receiver.is_confirmed(3, NEXT_PLACEMENT)


async def test_a_copy_that_is_to_get_its_vote_later_is_confirmed_for_no_placement(
    receiver, autojump_clock
):
    await receiver.confirm(next_placement=0)
    assert not receiver.receiver.is_confirmed(P, 0)


async def test_a_copy_without_all_records_is_not_confirmed(receiver, autojump_clock):
    receiver.anti_entropy.failed = 1
    with pytest.raises(NodeUnavailable, match="could not be copied"):
        await receiver.ask_to_confirm().wait()
    assert not receiver.is_confirmed()


async def test_an_error_of_the_comparison_is_the_answer(receiver, autojump_clock):
    receiver.anti_entropy.error = GONE
    with pytest.raises(NodeUnavailable, match="no connection"):
        await receiver.ask_to_confirm().wait()
    assert not receiver.is_confirmed()


async def test_an_error_of_the_fsync_is_the_answer(receiver, autojump_clock):
    receiver.store.is_held = True
    reply = receiver.ask_to_confirm()
    await trio.testing.wait_all_tasks_blocked()
    receiver.store.commit(StorageError("the disk is gone"))
    with pytest.raises(StorageError):
        await reply.wait()
    assert not receiver.is_confirmed()


async def test_a_lost_record_makes_the_confirmation_of_its_partition_void(receiver, autojump_clock):
    await receiver.confirm()
    receiver.receiver.discard_confirmation(3)
    assert receiver.is_confirmed()
    receiver.receiver.discard_confirmation(P)
    assert not receiver.is_confirmed()


async def test_a_failed_commit_makes_all_confirmations_void(receiver, autojump_clock):
    await receiver.confirm()
    receiver.receiver.discard_confirmations()
    assert not receiver.is_confirmed()


@pytest.mark.parametrize("loss", ["record", "commit"])
async def test_a_copy_that_loses_a_record_while_it_is_compared_is_not_confirmed(
    receiver, loss, autojump_clock
):
    receiver.store.is_held = True
    reply = receiver.ask_to_confirm()
    await trio.testing.wait_all_tasks_blocked()
    if loss == "record":
        receiver.receiver.discard_confirmation(P)
    else:
        receiver.receiver.discard_confirmations()
    receiver.store.commit()
    with pytest.raises(NodeUnavailable, match="lost meanwhile"):
        await reply.wait()
    assert not receiver.is_confirmed()


async def test_a_new_request_makes_an_earlier_confirmation_void(receiver, autojump_clock):
    await receiver.confirm()
    receiver.anti_entropy.error = GONE
    reply = receiver.ask_to_confirm()
    assert not receiver.is_confirmed()
    with pytest.raises(NodeUnavailable):
        await reply.wait()
    assert not receiver.is_confirmed()


async def test_the_later_of_two_requests_at_once_is_confirmed(receiver, autojump_clock):
    receiver.anti_entropy.is_held = True
    first = receiver.ask_to_confirm(next_placement=1)
    second = receiver.ask_to_confirm(next_placement=2)
    await trio.testing.wait_all_tasks_blocked()
    receiver.anti_entropy.released.set()
    with pytest.raises(NodeUnavailable):
        await first.wait()
    assert await second.wait() == CopyConfirmed()
    assert not receiver.receiver.is_confirmed(P, 1)
    assert receiver.receiver.is_confirmed(P, 2)


async def test_a_confirmation_ends_when_this_node_becomes_a_primary(receiver, autojump_clock):
    """The same placement may return, when zones cease to count, say: the copy may be old then."""
    await receiver.confirm()
    receiver.home.give([1, 2, 2, 2], version=2)
    receiver.receiver.on_placement()
    assert receiver.is_confirmed(), "that was another token"
    receiver.home.give([0, 1, 0, 1], version=3)
    receiver.receiver.on_placement()
    assert not receiver.is_confirmed()


async def test_a_confirmation_ends_then_even_while_another_copy_is_being_made(
    receiver, autojump_clock
):
    receiver.anti_entropy.is_held = True
    receiver.request()
    await trio.testing.wait_all_tasks_blocked()
    receiver.anti_entropy.is_held = False
    await receiver.confirm()
    assert receiver.anti_entropy.in_flight == 1
    receiver.home.give([0, 1, 0, 1], version=2)
    receiver.receiver.on_placement()
    assert not receiver.is_confirmed()


async def test_a_copy_is_kept_while_it_is_confirmed_and_for_a_while_after(receiver, autojump_clock):
    receiver.anti_entropy.is_held = True
    reply = receiver.ask_to_confirm()
    assert receiver.receiver.is_receiving(P), "although this process was not asked to copy it"
    await trio.sleep(KEEP_S * 3)
    assert receiver.receiver.is_receiving(P)
    receiver.anti_entropy.released.set()
    await reply.wait()
    await trio.sleep(KEEP_S * 0.9)
    assert receiver.receiver.is_receiving(P)
    assert receiver.is_confirmed()


async def test_more_confirmations_than_the_limit_are_refused(receiver, autojump_clock):

    def ask_too_often() -> None:
        for _ in range(CONFIRMATIONS_MAX + 1):
            receiver.ask_to_confirm()

    with pytest.raises(Overloaded):
        ask_too_often()


@pytest.mark.parametrize("giver", [1, 2])
async def test_a_copy_is_kept_while_its_sender_confirms_others(receiver, autojump_clock, giver):
    await receiver.confirm()
    for _ in range(4):
        await trio.sleep(KEEP_S / 2)
        await receiver.confirm(partition=P + 1, giver=giver)
    assert receiver.receiver.is_receiving(P) == receiver.is_confirmed() == (giver == 1)
    await trio.sleep(2 * KEEP_S)
    assert not receiver.receiver.is_receiving(P)
