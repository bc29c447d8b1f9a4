"""Copies that a transfer makes, and removes afterwards, by real exchanges of encoded messages."""

from __future__ import annotations

import dataclasses

import trio

from builders import NO_ERASER
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.ownership_transfer.cleanup import Cleanup
from dynamo_py.background.ownership_transfer.receiver import KEEP_S, TransferReceiver
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import Placement
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyConfirmed, CopyPartition, CopyProgress
from feeds import NO_LOGS
from proposals import NO_DISPLACED, NO_HISTORY, NO_LOSSES, NO_PROPOSALS
from replica_pair import NODES, PARTITION, key_of, play
from ring import Ring

NEXT_PLACEMENT = 4711


def test_a_copy_has_every_record_of_its_giver_and_confirming_it_costs_little():
    async def test(pair):
        copying, giver = pair.sides
        _owned_by_second(pair)
        pair.write_on_both(5)
        for number in range(300):
            giver.write(key_of(number), b"new", b"n%015d" % number)
        receiver = _receiver_on(copying)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receiver.run)
            progress = AwaitedReply()
            receiver.copy_partition(CopyPartition(PARTITION, 1, giver.node, 300, 1), progress)
            assert await progress.wait() == CopyProgress(True, "")
            giver.write(key_of(1), b"late", b"l" * 16)
            asked = len(pair.asked)
            reply = AwaitedReply()
            receiver.confirm_copy(ConfirmCopy(PARTITION, 1, giver.node, NEXT_PLACEMENT), reply)
            assert await reply.wait() == CopyConfirmed()
            assert len(pair.asked) - asked < 10
            assert copying.rows() == giver.rows()
            nursery.cancel_scope.cancel()

    play(test)


def _receiver_on(side) -> TransferReceiver:
    copier = PartitionCopier(
        side.context,
        side.anti_entropy,
        side.committer,
        NO_PROPOSALS,
        NO_LOGS,
        NO_DISPLACED,
        NO_LOSSES,
    )
    return TransferReceiver(side.context, copier, side.trees)


def _owned_by_second(pair) -> None:
    """The second side owns every token."""
    table = OwnershipTable([TableEntry(t, 0, 2, NODES[1]) for t in range(2)])
    placement = Placement(table, Ring(table.owners, 2))
    for side in pair.sides:
        side.view = dataclasses.replace(side.view, placement=placement)


def test_a_copy_is_removed_after_its_primary_has_every_record_in_it():
    async def test(pair):
        holder, primary = pair.sides
        _owned_by_second(pair)
        pair.write_on_both(20)
        for number in range(10, 250):
            holder.write(key_of(number), b"here alone", b"h%015d" % number)
        for number in range(300, 310):
            primary.write(key_of(number), b"there alone", b"t%015d" % number)
        mine, theirs = holder.rows(), primary.rows()
        receiver = _receiver_on(holder)
        cleanup = Cleanup(
            holder.context,
            holder.anti_entropy,
            holder.tree_builder,
            receiver,
            NO_PROPOSALS,
            NO_ERASER,
            logged=(),
            history=NO_HISTORY,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cleanup.run)
            await trio.sleep(KEEP_S + 5)
            nursery.cancel_scope.cancel()
        assert holder.rows() == {}
        assert set(primary.rows()) == set(mine) | set(theirs)
        for number in range(10, 250):
            values = {s.value for s in primary.copy(key_of(number)).siblings}
            assert b"here alone" in values
        assert holder.anti_entropy.fetched == 0
        assert not holder.trees.is_building(PARTITION)

    play(test)
