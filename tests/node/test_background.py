"""`Background` passes events on in the right order, and discards an old store."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from builders import NO_ERASER
from discards import evidence
from dynamo_py.background.recovery.discard import discard_all
from dynamo_py.background.recovery.last_replica_rules import Kept
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.config import NodeConfig
from dynamo_py.errors import StorageError
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.node.background import Background
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.compat import GroupMarker
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.storage.replica.trees.saved_trees import SavedTrees
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.client.cluster import Transfers
from dynamo_py.wire.peer.transfers import CopyPartition
from feeds import NO_LOGS
from indexes import empty_index
from proposals import NO_PROPOSALS
from single_steps import merge_one

PARTITIONS = 4
KEY = b"bucket\0key"


class Members:
    """Stands in for `Membership`."""

    state = SimpleNamespace(partitions=PARTITIONS, on_deciding=Subscribers())

    reports = SimpleNamespace(stored={})

    def __init__(self, home) -> None:
        self._home = home

    @property
    def view(self):
        return self._home.view

    def slowdown(self) -> float:
        return 1.0

    def publish_hint_targets(self, targets) -> None:
        pass


class World:
    """A node's background work, with a record and a hint in each partition."""

    def __init__(self, home) -> None:
        self.home = home
        store, replica = home.committer, home.replica
        self.trees = Trees(store, on_damage=lambda partition: None, wall_ms=int)
        replica._on_changes = self.trees.note_changes
        self.in_sync_replicas = InSyncReplicas(store, PARTITIONS)
        self.copies = copies = SimpleNamespace(
            store=store,
            replica=replica,
            trees=self.trees,
            eraser=lambda: NO_ERASER,
            saved_trees=SavedTrees(store, self.trees, replica.bucket_sizes, lambda: None),
            due=DueIndex(store, after_s=0),
            index=empty_index(store),
            change_log=ChangeLog(store, hybrid_now=int, wall_ms=int),
            is_empty=lambda: False,
            watermarks=Watermarks(home.committer),
            inspections=SimpleNamespace(),
            group_marker=GroupMarker(store),
            on_sorted=Subscribers(),
            opened_sequence=0,
        )
        progress = OwnProgress(store)
        connections = SimpleNamespace(
            incoming_links=IncomingLinks(),
            environment=SimpleNamespace(random=random.Random(1), offload=None, clock=None),
            links=None,
            handshakes=SimpleNamespace(answering_at=lambda address: None),
            removal=SimpleNamespace(on_left=lambda: None),
        )
        local = SimpleNamespace(
            copies=copies,
            storage=None,
            progress=progress,
            connections=connections,
            clock=SimpleNamespace(wall_ms=lambda: 0, monotonic=lambda: 0.0),
            on_unexpected=raise_again,
        )
        member = SimpleNamespace(
            membership=Members(home), in_sync_replicas=self.in_sync_replicas, proposals=NO_PROPOSALS
        )
        self.background = Background(
            NodeConfig(name="n0", data_dir="nowhere"),
            cast(Any, local),
            cast(Any, member),
            cast(Any, SimpleNamespace(in_flight=InFlight())),
        )
        progress.confirm(0, lambda error: None)
        self.in_sync_replicas.resume()
        self.background._copier._logs = NO_LOGS

    async def fill(self, target: bytes) -> None:
        replica = self.home.replica
        for partition in range(PARTITIONS):
            for hinted_for in (None, target):
                merge_one(
                    replica,
                    partition,
                    KEY,
                    self.home.record(partition),
                    hinted_for=hinted_for,
                )
            self.trees.want(partition)
            self.trees.build_page(partition)
        await self.home.committer.drain()

    def held(self) -> list[int]:
        """The partitions with a record."""
        replica = self.home.replica
        return [p for p in range(PARTITIONS) if replica.get(p, KEY) is not None]


@pytest.fixture
async def world(make_home, node_id, autojump_clock) -> World:
    made = World(make_home([0, 1, 2, 3]))
    for partition in range(PARTITIONS):
        made.in_sync_replicas.hold(partition, [node_id(1)])
    await made.fill(node_id(2))
    return made


async def test_discard_deletes_all_records_and_hints_and_counts_again(world):
    hints = world.home.replica.hints
    before = world.trees.tree(0).root()
    assert hints.backlog(hints.targets()[0]).count == PARTITIONS
    discarded = await discard_all(world.copies, NO_PROPOSALS, PARTITIONS, Kept(), evidence())
    assert discarded == 2 * PARTITIONS
    assert world.held() == []
    assert world.home.committer.is_empty(Space.HINTS)
    while not hints.count_page(PARTITIONS):
        pass
    assert hints.targets() == ()
    world.trees.build_page(0)
    assert world.trees.tree(0).root() != before
    world.trees._check()
    hints._check()
    view = world.home.view
    for partition in set(range(PARTITIONS)) - view.placement.partitions_of(view.me):
        world.in_sync_replicas.drop(partition)  # Only this fixture holds other nodes' partitions.
    world.background._check()


async def test_discard_keeps_copies_that_no_other_node_has(world, caplog):
    kept = Kept([2])
    discarded = await discard_all(world.copies, NO_PROPOSALS, PARTITIONS, kept, evidence())
    assert discarded == 2 * PARTITIONS - 1
    assert world.held() == [2]
    assert world.home.committer.is_empty(Space.HINTS)
    assert "not discarded: no other node has a copy" in caplog.text


async def test_trees_and_hints_are_counted_again_after_a_failed_discard(world):
    world.home.committer.disk.refuse(StorageError("no room"))
    with pytest.raises(StorageError):
        await discard_all(world.copies, NO_PROPOSALS, PARTITIONS, Kept(), evidence())
    assert not world.trees.is_built(0)
    assert not world.home.replica.hints.is_counted


# --- ownership transfer -------------------------------------------------------------------------


@pytest.fixture
def background(world) -> Background:
    """Nodes 1 and 2 are the primaries of partition 1, and this node has a confirmed copy of it."""
    receiver = world.background.receiver
    receiver.copy_partition(CopyPartition(1, 1, bytes([2]) * 16, 1, 1), lambda reply: None)
    receiver._confirmed[1] = world.home.view.placement.digest(1)
    return world.background


def gain(world) -> None:
    """Make this node, node 0, a primary of partition 1 in the place of node 1."""
    before = world.home.give([0, 0, 2, 3], version=2)
    world.background.on_placement(before)


def confirm_for_next_placement(world) -> None:
    """Let this node have confirmed its copy for the placement that `gain` makes."""
    home, version = world.home, 2
    placement = home.placement
    home.give([0, 0, 2, 3], version=version)
    world.background.receiver._confirmed[1] = home.placement.digest(1)
    home.placement = placement
    home.see()


async def test_a_confirmed_copy_votes_at_once_and_its_confirmation_is_used_up(world, background):
    confirm_for_next_placement(world)
    gain(world)
    assert world.in_sync_replicas.is_voting(1)
    assert background.receiver._confirmed == {}
    assert not background.receiver.is_receiving(1)


async def test_a_copy_confirmed_for_another_placement_begins_without_a_vote(
    world, background, node_id
):
    gain(world)
    assert world.in_sync_replicas.sources(1) == (node_id(1), node_id(2))


@pytest.mark.parametrize("loss", ["record", "commit"])
async def test_a_copy_that_lost_records_after_its_confirmation_begins_without_a_vote(
    world, background, node_id, loss
):
    confirm_for_next_placement(world)
    if loss == "record":
        background.on_damage(1)
    else:
        background.commit_failed()
    gain(world)
    assert world.in_sync_replicas.sources(1) == (node_id(1), node_id(2))


async def test_a_copy_is_cleaned_up_only_after_its_transfer_was_abandoned(world, background):
    assert not background.cleanup._is_unneeded(1)
    assert background.cleanup._is_unneeded(0) is False, "this node is a primary of it"
    background.receiver._copies.clear()
    assert background.cleanup._is_unneeded(1)
    background.cleanup._work = Signal()
    background.receiver.on_abandoned()
    assert background.cleanup._work.is_set


async def test_transfers_list_partitions_received_and_work_left(world, background):
    (received,) = background.transfers().transfers
    assert (received.partition, received.giver, received.receiver) == (1, "n1", "n0")
    assert background.transfers() == Transfers([received], [], [], [])
    background.cleanup.partitions_left = 2
    background.sender.tokens_left = 3
    assert background.transfers() == Transfers([received], [("n0", 3)], [("n0", 2)], [])
