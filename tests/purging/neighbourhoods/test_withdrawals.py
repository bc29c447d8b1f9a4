"""A node withdraws only from empty partitions (N4), and only after the switch is complete (N8)."""

from __future__ import annotations

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from builders import build_committer
from dynamo_py.background.purging.neighbourhoods.admissions import WITHDRAW_S, PartitionAdmissions
from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.roster.masks import encode_mask, partitions_in
from dynamo_py.storage.replica.roster.stored import StoredRoster
from dynamo_py.wire.peer.membership import MemberEntry
from dynamo_py.wire.peer.roster import RosterDelta, RosterListing
from planted_bugs import with_planted_bugs

ME, OTHER = b"a" * 16, b"b" * 16
PARTITIONS = 8
EVERYTHING = 2**PARTITIONS - 1


async def at_once(work):
    await trio.lowlevel.checkpoint()
    return work()


class Leaver:
    """A node that is admitted to all partitions, but is a neighbour only of partition 0."""

    def __init__(self, *, is_other_old=False):
        self.store = build_committer(MemoryEngine(), at_once)
        self.replica = SimpleNamespace(boot=1)
        self.proposed = []
        self.proposals = Mock(
            undecided=lambda: [(partition, b"key") for partition in self.proposed],
            holds_any=self.proposed.__contains__,
            flush=lambda on_commit: on_commit(None),
        )
        copies = Mock(store=self.store, replica=self.replica, inspections=Mock(is_regrouping=False))
        data = LocalData(copies, self.proposals, OwnProgress(self.store), tuple, lambda: True)
        members = MemberMap(
            MemberEntry(node, 1, MEMBER, "n", 1, "", joined_with_roster=not is_old)
            for node, is_old in ((ME, False), (OTHER, is_other_old))
        )
        view = SimpleNamespace(members=members, nodes={ME, OTHER})
        self.stored = StoredRoster(
            self.store, PartitionGate(), ME, PARTITIONS, lambda: 0, lambda: members.old_members
        )
        self.stored.gate.activate(PARTITIONS, EVERYTHING, 1)
        self.admissions = PartitionAdmissions(
            self.stored, None, None, data, lambda: view, lambda: 1
        )

    @property
    def listed(self):
        return partitions_in(self.stored.listed)

    @asynccontextmanager
    async def running(self):
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.store.run)
                nursery.start_soon(self.admissions.run)
                yield
                nursery.cancel_scope.cancel()
        except ExceptionGroup:
            assert self.stored.listed == EVERYTHING, "the listing has shrunk before the failure"
            raise


async def one_attempt():
    await trio.sleep(WITHDRAW_S + 0.5)


@with_planted_bugs
async def test_a_node_stays_listed_for_the_partitions_with_data(autojump_clock):
    node, rows = Leaver(), [(Space.RECORDS, 2, b"key"), (Space.HINTS, 4, b"key")]
    async with node.running():
        await commit(node.store, [RowChange(*row, b"value") for row in rows])
        node.proposed.append(6)
        await one_attempt()
        assert node.listed == partitions_in(node.stored.gate.admitted) == [0, 2, 4, 6]
        await commit(node.store, [RowChange(*row, None) for row in rows])
        deleted_at = node.store.sequence
        node.proposed.clear()
        await one_attempt()
        assert node.listed == [0]
        assert node.stored.roster.listings[ME].withdrawn_at >= deleted_at


@with_planted_bugs
async def test_a_failed_commit_makes_the_withdrawal_start_again(autojump_clock):
    node = Leaver()
    node.proposals.tidy = lambda: setattr(node.replica, "boot", 2)
    async with node.running():
        await one_attempt()
        assert node.stored.listed == EVERYTHING
        await one_attempt()
        assert node.listed == [0]


@with_planted_bugs
async def test_a_withdrawal_waits_until_each_old_member_has_written_a_listing(autojump_clock):
    node = Leaver(is_other_old=True)
    async with node.running():
        await one_attempt()
        assert node.stored.listed == node.stored.gate.admitted == EVERYTHING
        listing = RosterListing(OTHER, 1, encode_mask(EVERYTHING), 0)
        await node.stored.merge(RosterDelta(7, 0, [listing]))
        await one_attempt()
        assert node.listed == [0]


@pytest.mark.parametrize("unwanted", [0b010000, 0b110000])
async def test_a_row_that_a_damaged_store_does_not_list_does_not_stop_the_node(
    autojump_clock, unwanted
):
    node = Leaver()
    node.admissions._near = lambda: EVERYTHING & ~unwanted
    async with node.running():
        await commit(node.store, [RowChange(Space.RECORDS, 4, b"key", b"value")])
        node.store.engine.occupied = lambda space: set()
        await one_attempt()
        assert node.stored.listed == EVERYTHING & ~unwanted
