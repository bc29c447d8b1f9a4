"""A copy may vote once it was exchanged with every source, and that is committed."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from msgspec import structs

from builders import build_context
from dynamo_py.background.copying.copier import PARTITIONS_MAX, PartitionCopier
from dynamo_py.background.recovery.bootstrap import RETRY_S, Bootstrap
from dynamo_py.background.repair.anti_entropy.root_comparison import RootComparison
from dynamo_py.errors import Damaged, DynamoError, NodeUnavailable
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.transfers import GetHistories, Histories, ReplicaHistory
from feeds import NO_LOGS
from proposals import NO_DISPLACED, NO_LOSSES, NO_PROPOSALS

GONE = NodeUnavailable("no connection", outcome="not_applied")
WAIT_S = 30


class ScriptedExchanges:
    """Finds every partition different, except those in ``equal``, and records what is asked."""

    def __init__(self) -> None:
        self.equal: set[tuple[int, bytes]] = set()
        self.troubles: dict[tuple[int, bytes], list[DynamoError]] = {}
        self.compared: list[tuple[bytes, list[int]]] = []
        self.exchanged: list[tuple[int, bytes]] = []
        self.at_once = 0
        self.at_once_max = 0
        self.meanwhile = lambda: None

    def _trouble(self, place):
        if self.troubles.get(place):
            raise self.troubles[place].pop(0)

    async def compare_roots(self, node, partitions):
        self.compared.append((node, list(partitions)))
        await trio.lowlevel.checkpoint()
        equal = [p for p in partitions if (p, node) in self.equal]
        return RootComparison(equal, [p for p in partitions if p not in equal])

    async def exchange(self, partition, node, *, is_urgent):
        self.at_once += 1
        self.at_once_max = max(self.at_once_max, self.at_once)
        try:
            await trio.lowlevel.checkpoint()
            self._trouble((partition, node))
            self.exchanged.append((partition, node))
            self.meanwhile()
        finally:
            self.at_once -= 1


@pytest.fixture
def start(make_home, nursery, autojump_clock):
    """Starts the loop on a node, given who owns the four tokens."""

    def begin(owners) -> Any:
        home = make_home(owners)
        in_sync_replicas = InSyncReplicas(home.committer, 4)
        anti_entropy = ScriptedExchanges()
        awaited: list[bytes] = []

        def ask(view, node, message, *, wait_s, on_reply):
            if isinstance(message, GetHistories):
                history = ReplicaHistory((), [], [], not awaited, tuple(awaited))
                on_reply(Histories([history] * len(message.asked)))
            else:
                on_reply(GONE)

        peers = SimpleNamespace(ask=ask)
        context = build_context(view=lambda: home.view, peers=peers)
        trees: Any = SimpleNamespace(mark_dirty=lambda partition: None)
        taken: set[tuple[int, int]] = set()
        receiver = SimpleNamespace(
            is_confirmed=lambda *copy: copy in taken,
            is_receiving=lambda partition: partition in dict(taken),
        )
        copier = PartitionCopier(
            context,
            cast(Any, anti_entropy),
            home.committer,
            NO_PROPOSALS,
            NO_LOGS,
            NO_DISPLACED,
            NO_LOSSES,
        )
        bootstrap = Bootstrap(
            context, in_sync_replicas, trees, copier, cast(Any, receiver), NO_DISPLACED
        )
        nursery.start_soon(bootstrap.run)
        return SimpleNamespace(
            home=home,
            in_sync_replicas=in_sync_replicas,
            anti_entropy=anti_entropy,
            bootstrap=bootstrap,
            taken=taken,
            awaited=awaited,
        )

    return begin


async def wait_voting(found, partition) -> None:
    with trio.fail_after(WAIT_S):
        while True:
            if found.in_sync_replicas.is_voting(partition):
                return
            await trio.sleep(0.01)


def gain(found) -> None:
    """Nodes 1 and 2 were the primaries of partition 0; now node 0 and 1 are."""
    before = found.home.give([0, 1, 2, 1], version=2)
    found.bootstrap.on_placement(before)


async def test_a_gained_partition_is_exchanged_with_its_old_and_new_primaries(
    start, node_id, autojump_clock
):
    found = start([1, 2, 1, 2])
    gain(found)
    assert not found.in_sync_replicas.is_voting(0)
    assert found.bootstrap.is_bootstrapping(0)
    await wait_voting(found, 0)
    asked = [node for partition, node in found.anti_entropy.exchanged if partition == 0]
    assert asked == [node_id(1), node_id(2)]
    assert not found.bootstrap.is_bootstrapping(0)


async def test_copies_with_equal_roots_are_not_exchanged(start, node_id, autojump_clock):
    found = start([1, 2, 1, 2])
    found.anti_entropy.equal = {(0, node_id(1)), (0, node_id(2))}
    gain(found)
    await wait_voting(found, 0)
    assert 0 not in {partition for partition, _ in found.anti_entropy.exchanged}


async def test_some_partitions_are_filled_at_the_same_time(start, node_id, autojump_clock):
    found = start([1, 1, 1, 1])
    before = found.home.give([0, 1, 0, 1], version=2)
    found.bootstrap.on_placement(before)
    for partition in range(4):
        await wait_voting(found, partition)
    assert 1 < found.anti_entropy.at_once_max <= PARTITIONS_MAX


async def test_an_exchange_does_not_count_if_the_copy_begins_again_meanwhile(
    start, node_id, autojump_clock
):
    found = start([1, 2, 1, 2])

    def restart_all() -> None:
        found.anti_entropy.meanwhile = lambda: None
        found.in_sync_replicas.hold(0, [node_id(1), node_id(3)])

    found.anti_entropy.meanwhile = restart_all
    gain(found)
    await wait_voting(found, 0)
    asked = [node for partition, node in found.anti_entropy.exchanged if partition == 0]
    assert asked == [node_id(1), node_id(1), node_id(3)]


async def test_a_partition_given_away_is_not_held_any_more(start, autojump_clock):
    found = start([0, 1, 0, 1])
    found.in_sync_replicas.hold(0, ())
    before = found.home.give([1, 2, 1, 2], version=2)
    found.bootstrap.on_placement(before)
    assert not found.in_sync_replicas.is_held(0)


async def test_a_copy_filled_by_a_transfer_for_this_placement_votes_at_once(start, autojump_clock):
    found = start([1, 2, 1, 2])
    before = found.home.give([0, 1, 2, 1], version=2)
    found.taken.add((0, found.home.view.placement.digest(0)))
    found.bootstrap.on_placement(before)
    assert found.in_sync_replicas.is_voting(0)
    assert not found.in_sync_replicas.is_voting(3), "the transfer was of partition 0 only"
    await wait_voting(found, 3)
    assert {partition for partition, _ in found.anti_entropy.exchanged} == {3}


async def test_a_copy_filled_by_a_transfer_for_another_placement_has_no_vote(
    start, node_id, autojump_clock
):
    found = start([1, 2, 1, 2])
    found.taken.add((0, found.home.view.placement.digest(0)))
    found.taken.add((1, found.home.view.placement.digest(0)))
    before = found.home.give([0, 3, 2, 1], version=2)
    found.bootstrap.on_placement(before)
    assert found.in_sync_replicas.sources(0) == (node_id(1), node_id(2), node_id(3)), "old and new"


async def test_a_removed_member_is_no_source_and_an_unknown_node_is(start, node_id, autojump_clock):
    found = start([1, 2, 1, 2])
    before = found.home.give([0, 3, 2, 1], version=2)
    found.home.see(1, 2, 3, removed=1)
    found.bootstrap.on_placement(before)
    assert found.in_sync_replicas.sources(0) == (node_id(2), node_id(3))
    assert 0 in found.bootstrap.new_replicas(), "witnesses can replace a removed source too"
    found.bootstrap.on_damage(0)
    assert 0 not in found.bootstrap.new_replicas()
    found = start([1, 2, 1, 2])
    before = found.home.give([0, 3, 2, 1], version=2)
    found.home.see(1, 2, unknown=3)
    found.bootstrap.on_placement(before)
    assert found.in_sync_replicas.sources(0) == (node_id(1), node_id(2), node_id(3))
    await trio.sleep(10)
    assert found.in_sync_replicas.sources(0) == (node_id(1), node_id(2), node_id(3))


async def test_a_source_that_is_removed_is_not_waited_for(start, node_id, autojump_clock):
    found = start([1, 2, 1, 2])
    found.home.see(2)
    gain(found)
    found.home.see(2)
    await trio.sleep(10)
    assert found.in_sync_replicas.sources(0) == (node_id(2),), "it may come back"
    found.home.see(removed=2)
    found.bootstrap.notify()
    await wait_voting(found, 0)
    assert node_id(2) not in {node for _, node in found.anti_entropy.exchanged}


async def test_a_primary_that_stays_one_keeps_its_vote(start, autojump_clock):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, ())
    found.bootstrap.on_placement(found.home.give([0, 2, 1, 3], version=2))
    assert found.in_sync_replicas.is_voting(0)


async def test_a_new_primary_becomes_a_source_of_a_copy_that_is_being_filled(
    start, node_id, autojump_clock
):
    """Node 1 may have handed its copy over to node 2 since, and cleaned up."""
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, [node_id(1)])
    found.bootstrap.on_placement(found.home.give([0, 2, 1, 3], version=2))
    assert found.in_sync_replicas.sources(0) == (node_id(1), node_id(2))
    await wait_voting(found, 0)
    assert {node for partition, node in found.anti_entropy.exchanged if partition == 0} == {
        node_id(1),
        node_id(2),
    }


@pytest.mark.parametrize("trouble", [GONE, Damaged("a page that cannot be read")])
async def test_an_exchange_that_fails_is_tried_again(start, node_id, trouble, autojump_clock):
    found = start([1, 2, 1, 2])
    found.anti_entropy.troubles[0, node_id(1)] = [trouble]
    gain(found)
    began = trio.current_time()
    await wait_voting(found, 0)
    assert trio.current_time() - began == pytest.approx(RETRY_S, abs=0.05)


async def test_a_source_that_is_down_is_waited_for_and_not_asked(start, node_id, autojump_clock):
    found = start([1, 2, 1, 2])
    gain(found)
    found.home.see(2)
    await trio.sleep(10)
    assert node_id(2) not in {node for node, _ in found.anti_entropy.compared}
    assert found.in_sync_replicas.sources(0) == (node_id(2),)
    found.home.see()
    found.bootstrap.notify()
    await wait_voting(found, 0)


async def test_a_copy_with_a_damaged_record_is_filled_again_before_it_votes(
    start, node_id, autojump_clock
):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, ())
    found.bootstrap.on_damage(0)
    assert found.in_sync_replicas.sources(0) == (node_id(1),)
    await wait_voting(found, 0)
    assert {node for _, node in found.anti_entropy.exchanged} == {node_id(1)}


async def test_damage_restarts_a_bootstrap_once_per_pass(start, node_id, autojump_clock):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, [node_id(3)])
    found.bootstrap.on_damage(0)
    assert set(found.in_sync_replicas.sources(0)) == {node_id(1), node_id(3)}
    found.in_sync_replicas.hold(0, [node_id(3)])
    found.bootstrap.on_damage(0)
    assert found.in_sync_replicas.sources(0) == (node_id(3),)


async def test_a_damaged_copy_gets_sources_while_voting_is_suspended_too(
    start, node_id, autojump_clock
):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, ())
    found.in_sync_replicas.suspend()
    found.bootstrap.on_damage(0)
    assert found.in_sync_replicas.sources(0) == (node_id(1),)


async def test_after_a_rollback_all_copies_are_filled_again(start, node_id, autojump_clock):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, ())
    found.in_sync_replicas.hold(3, [node_id(2)])
    found.bootstrap.restart_all()
    assert found.in_sync_replicas.sources(0) == (node_id(1),)
    assert found.in_sync_replicas.sources(3) == (node_id(2), node_id(3)), "its old source stays one"
    assert not found.in_sync_replicas.is_held(1)
    await wait_voting(found, 0)
    await wait_voting(found, 3)


async def test_at_the_start_partitions_without_a_recorded_copy_are_filled(start, autojump_clock):
    found = start([0, 1, 2, 3])
    found.in_sync_replicas.hold(0, ())
    found.in_sync_replicas.hold(1, ())  # A crash has left it, although its token was given away.
    found.bootstrap.start_missing()
    assert found.in_sync_replicas.is_voting(0)
    assert found.in_sync_replicas.incomplete() == [3]
    await wait_voting(found, 3)
    assert not found.in_sync_replicas.is_held(1)


async def test_a_wiped_replica_waits_until_a_new_primary_has_copied_the_former_one(
    start, autojump_clock
):
    found = start([0, 1, 2, 3])
    view = found.home.view
    nodes = {node: structs.replace(seen, level=LEVEL) for node, seen in view.nodes.items()}
    found.home.view = replace(view, nodes=nodes)
    found.awaited.extend(view.nodes.keys() - set(view.route(0).primaries))
    found.bootstrap.start_missing()
    await trio.sleep(WAIT_S)
    assert not found.in_sync_replicas.is_voting(0)
    found.awaited.clear()
    await wait_voting(found, 0)
