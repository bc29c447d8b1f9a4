"""A copy that this node need not hold is removed once others have everything that is in it."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from builders import NO_ERASER, build_context
from dynamo_py.background.ownership_transfer import cleanup
from dynamo_py.background.ownership_transfer.cleanup import CHECK_S, REMOVED_ROWS, RETRY_S, Cleanup
from dynamo_py.background.repair.anti_entropy.exchange import ExchangeOutcome
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.background.throttle import Throttle
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.maps.regions import RegionMap
from dynamo_py.errors import Damaged, NodeUnavailable
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, RowPage, Space
from dynamo_py.storage.replica.eraser import Eraser
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.row_cache import RowCache
from dynamo_py.wire.peer.replicas import AskHintsHeld, HintsHeld
from planted_bugs import with_planted_bugs
from proposals import NO_HISTORY, NO_PROPOSALS
from replica_pair import key_of
from single_steps import merge_one

GONE = NodeUnavailable("no connection", outcome="not_applied")
P = 0
"""A partition of nodes 1 and 2, with the owners below."""


class Primaries:
    """Exchanges with the primaries, which a test can watch and fail."""

    def __init__(self) -> None:
        self.done: list[tuple[int, bytes]] = []
        self.failed: dict[bytes, int] = {}
        self.errors: dict[bytes, NodeUnavailable] = {}
        self.on_exchange: Any = lambda node: None
        self.hints: Any = lambda: HintsHeld(False)

    def ask(self, view, node, message, *, wait_s, on_reply):
        assert message == AskHintsHeld(P, view.placement.digest(P))
        on_reply(self.hints())

    async def exchange(self, partition, peer, *, weight=1, is_fetching):
        assert not is_fetching, "a copy that is about to be removed needs nothing"
        await trio.lowlevel.checkpoint()
        self.on_exchange(peer)
        if peer in self.errors:
            raise self.errors[peer]
        self.done.append((partition, peer))
        return ExchangeOutcome(failed=self.failed.get(peer, 0))


class Permits(Throttle):
    """A throttle that does something between permits."""

    def __init__(self) -> None:
        super().__init__()
        self.between = lambda: None

    async def permit(self) -> None:
        await super().permit()
        self.between()


class Holder:
    """Node 0, which holds records of partition 0 and is no primary of it."""

    def __init__(self, home, nursery, eraser=NO_ERASER) -> None:
        self.home, self._nursery = home, nursery
        self.trees = Trees(home.committer, on_damage=home.damaged.append, wall_ms=int)
        home.replica._on_changes = self.trees.note_changes
        self.throttle = Permits()
        self.tree_builder = tree_builder = TreeBuilder(self.trees, Throttle())
        nursery.start_soon(tree_builder.run)
        self.primaries = Primaries()
        self.receiving: set[int] = set()
        self.is_recently_started = False
        receiver = SimpleNamespace(
            on_abandoned=Subscribers(),
            is_receiving=self.receiving.__contains__,
            is_recently_started=lambda: self.is_recently_started,
        )
        self.logged: set[int] = set()
        self.cleanup = Cleanup(
            build_context(
                peers=self.primaries,
                replica=home.replica,
                throttle=self.throttle,
                view=lambda: home.view,
            ),
            cast(Any, self.primaries),
            tree_builder,
            cast(Any, receiver),
            NO_PROPOSALS,
            eraser,
            logged=self.logged,
            history=NO_HISTORY,
        )

    def fill(self, count, *, partition=P, number=0) -> None:
        for each in range(count):
            merge_one(
                self.home.replica,
                partition,
                key_of(each),
                self.home.record(number),
            )

    async def be_replaced(self) -> None:
        """Another node has taken this node's place in partition P, and everything held of it."""
        await self.tree_builder.wait_built(P)
        self.cleanup.on_replaced(P, self.home.view.route(P).primaries[0])

    def held(self, partition=P) -> int:
        page = self.home.replica.scan(partition, b"", 10_000)
        return len(page.rows) + len(page.damaged_keys)

    async def run(self) -> None:
        self._nursery.start_soon(self.cleanup.run)
        await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
async def holder(make_home, nursery, autojump_clock) -> Holder:
    made = Holder(make_home([1, 2, 1, 2]), nursery)
    made.fill(3)
    return made


async def test_a_copy_is_removed_once_every_primary_was_sent_what_it_lacks(
    holder, node_id, autojump_clock
):
    holder.fill(2 * REMOVED_ROWS + 5)
    held = []
    holder.primaries.on_exchange = lambda node: held.append(holder.held())
    await holder.run()
    assert holder.primaries.done == [(P, node_id(1)), (P, node_id(2))]
    assert held == [2 * REMOVED_ROWS + 5] * 2, "nothing is removed before"
    assert (holder.held(), holder.cleanup.partitions_left) == (0, 0)


async def test_a_copy_whose_place_another_node_took_is_removed_without_a_comparison(
    holder, autojump_clock
):
    await holder.be_replaced()
    holder.home.give([2, 1, 2, 1], version=2)  # Another change of the ring does not matter.
    holder.cleanup.on_placement()
    await holder.run()
    assert (holder.held(), holder.primaries.done) == (0, [])


async def test_a_lost_partition_is_pending_before_the_cleanup_has_counted_it(holder):
    holder.home.give([0, 1, 2, 1], version=2)
    holder.cleanup.on_placement()
    assert not holder.cleanup.partitions_pending
    holder.home.give([1, 2, 1, 2], version=3)
    holder.cleanup.on_placement()
    assert holder.cleanup.partitions_pending
    seen, cleanup = [], holder.cleanup
    holder.throttle.between = lambda: seen.append((holder.held(), cleanup.partitions_pending))
    await holder.run()
    assert min(pending for held, pending in seen if held) > 0
    assert (holder.held(), holder.cleanup.partitions_pending) == (0, 0)


@pytest.mark.parametrize("change", ["primary for a while", "record", "all to be checked"])
async def test_a_replaced_copy_is_compared_all_the_same_if_anything_has_changed(
    holder, change, autojump_clock
):
    await holder.be_replaced()
    if change == "primary for a while":
        holder.home.give([0, 1, 2, 1], version=2)
        holder.cleanup.on_placement()
        holder.home.give([1, 2, 1, 2], version=3)
    elif change == "record":
        holder.fill(1, number=7)
    else:
        holder.cleanup.recheck_all()
    await holder.run()
    assert holder.held() == 0
    assert len(holder.primaries.done) == 2


async def test_a_replaced_copy_is_kept_while_hints_for_a_primary_that_is_down_are(
    holder, node_id, autojump_clock
):
    """The successor may be the node with the hint, and would then be the only one with a write."""
    home = holder.home
    await holder.be_replaced()
    home.see(2)
    home.view = dataclasses.replace(home.view, hinted=frozenset({node_id(2)}))
    await holder.run()
    await trio.sleep(10 * RETRY_S)
    assert holder.held() == 3
    home.see()
    await trio.sleep(1.5 * RETRY_S)
    assert holder.held() == 0
    assert holder.primaries.done[-1] == (P, node_id(2))


@pytest.mark.parametrize("reply", [HintsHeld(True), GONE])
async def test_a_replaced_copy_is_compared_unless_the_successor_rules_out_hints(holder, reply):
    await holder.be_replaced()
    holder.primaries.hints = lambda: reply
    await holder.run()
    assert (holder.held(), len(holder.primaries.done)) == (0, 2)


async def test_a_confirmation_that_is_discarded_while_the_successor_replies_is_not_used(holder):
    await holder.be_replaced()
    holder.primaries.hints = lambda: holder.cleanup.recheck_all() or HintsHeld(False)
    await holder.run()
    assert (holder.held(), len(holder.primaries.done)) == (0, 2)


async def test_records_that_come_late_are_found_by_the_next_check_of_all(holder, autojump_clock):
    await holder.run()
    holder.cleanup.notify()
    await trio.testing.wait_all_tasks_blocked()
    assert holder.held() == 0
    holder.fill(1)
    holder.cleanup.notify()
    await trio.testing.wait_all_tasks_blocked()
    assert holder.held() == 1, "a change of the cluster does not check empty partitions again"
    await trio.sleep(1.1 * CHECK_S)
    assert holder.held() == 0


async def test_a_primary_keeps_its_copy(holder, autojump_clock):
    holder.home.give([0, 1, 2, 1], version=2)
    await holder.run()
    assert (holder.held(), holder.primaries.done) == (3, [])


async def test_a_node_that_has_just_started_removes_nothing(holder, autojump_clock):
    holder.is_recently_started = True
    await holder.run()
    assert (holder.held(), holder.cleanup.partitions_left) == (3, 1)
    holder.is_recently_started = False
    await trio.sleep(2 * RETRY_S)
    assert (holder.held(), holder.cleanup.partitions_left) == (0, 0)


async def test_a_copy_is_kept_while_the_partition_is_transferred_to_this_node(
    holder, autojump_clock
):
    holder.receiving.add(P)
    await holder.run()
    assert (holder.held(), holder.primaries.done) == (3, [])
    holder.receiving.clear()
    holder.cleanup.notify()
    await trio.testing.wait_all_tasks_blocked()
    assert holder.held() == 0


async def test_a_copy_is_kept_while_a_primary_is_down(holder, node_id, autojump_clock):
    holder.home.see(2)
    await holder.run()
    await trio.sleep(10 * RETRY_S)
    assert (holder.held(), holder.cleanup.partitions_left) == (3, 1)
    holder.home.see()
    await trio.sleep(1.5 * RETRY_S)
    assert (holder.held(), holder.cleanup.partitions_left) == (0, 0)
    assert holder.primaries.done[-1] == (P, node_id(2))


async def test_a_copy_is_kept_until_every_primary_has_stored_all_records(
    holder, node_id, autojump_clock
):
    holder.primaries.errors[node_id(2)] = GONE
    await holder.run()
    await trio.sleep(10 * RETRY_S)
    assert holder.held() == 3
    holder.primaries.errors.clear()
    holder.primaries.failed[node_id(1)] = 1
    await trio.sleep(10 * RETRY_S)
    assert holder.held() == 3
    holder.primaries.failed.clear()
    await trio.sleep(1.5 * RETRY_S)
    assert holder.held() == 0


async def test_a_copy_that_changes_after_the_comparison_is_compared_again(
    holder, node_id, autojump_clock
):
    def write(node) -> None:
        if node == node_id(2):
            holder.primaries.on_exchange = lambda node: None
            holder.fill(1, number=7)

    holder.primaries.on_exchange = write
    await holder.run()
    assert (holder.held(), holder.cleanup.partitions_left) == (3, 1)
    await trio.sleep(1.5 * RETRY_S)
    assert holder.held() == 0
    assert len(holder.primaries.done) == 4


async def test_removal_stops_when_a_record_comes_between_two_permits(holder, autojump_clock):
    holder.fill(2 * REMOVED_ROWS)

    def write() -> None:
        if holder.primaries.done and holder.held() == REMOVED_ROWS:
            holder.throttle.between = lambda: None
            holder.fill(2 * REMOVED_ROWS, number=7)

    holder.throttle.between = write
    await holder.run()
    assert holder.held() == 2 * REMOVED_ROWS
    await trio.sleep(1.5 * RETRY_S)
    assert holder.held() == 0


@pytest.mark.parametrize("change", ["other primaries", "transferred back", "primary again"])
async def test_removal_stops_when_the_partition_may_be_needed_here(holder, change, autojump_clock):
    holder.fill(3 * REMOVED_ROWS)

    def happen() -> None:
        if not holder.primaries.done or holder.held() != 2 * REMOVED_ROWS:
            return
        holder.throttle.between = lambda: None
        if change == "transferred back":
            holder.receiving.add(P)
        else:
            owners = [1, 3, 1, 2] if change == "other primaries" else [0, 1, 1, 2]
            holder.home.give(owners, version=2)

    holder.throttle.between = happen
    await holder.run()
    assert (holder.held(), holder.cleanup.partitions_left) == (2 * REMOVED_ROWS, 1)


@pytest.mark.parametrize("change", ["change log", "handover"])
async def test_removal_stops_when_a_log_or_a_handover_starts_between_two_steps(
    holder, change, monkeypatch, autojump_clock
):
    holder.fill(3 * REMOVED_ROWS)
    await holder.be_replaced()

    def happen() -> None:
        if holder.held() != 2 * REMOVED_ROWS:
            return
        if change == "change log":
            holder.logged.add(P)
        else:
            monkeypatch.setattr(cleanup, "is_handing_over", lambda count: True)

    holder.throttle.between = happen
    await holder.run()
    assert (holder.held(), holder.cleanup.partitions_left) == (2 * REMOVED_ROWS, 1)


async def test_damaged_records_are_removed_too(holder, autojump_clock):
    committer, engine = holder.home.committer, holder.home.committer.engine
    await committer.drain()
    committer.engine = Rotten(engine, key_of(1))
    committer._cache = RowCache()
    holder.trees.drop(P)
    await holder.run()
    await trio.sleep(10 * RETRY_S)
    assert engine.scan(Space.RECORDS, P, b"", 10).rows == ()


class Rotten:
    """An engine one record of which fails its checksum."""

    def __init__(self, engine, key) -> None:
        self._engine, self._key = engine, key

    def __getattr__(self, name):
        return getattr(self._engine, name)

    def get(self, space, partition, key):
        if key == self._key:
            raise Damaged("a row fails its checksum")
        return self._engine.get(space, partition, key)

    def scan(self, *asked, **named):
        page = self._engine.scan(*asked, **named)
        rows = tuple(row for row in page.rows if row[0] != self._key)
        damaged = tuple(key for key, _ in page.rows if key == self._key)
        return RowPage(rows, damaged, page.next_start)


async def test_partitions_are_checked_in_permits(holder, monkeypatch, autojump_clock):
    monkeypatch.setattr(cleanup, "CHECKED_PARTITIONS", 1)
    holder.fill(1, partition=2)
    permits = holder.throttle.permits
    assert await holder.cleanup._unneeded_partitions() == [0, 2]
    assert holder.throttle.permits - permits == 4


async def test_a_recent_removal_does_not_hide_the_rest_of_a_copy(holder):
    store = holder.home.committer
    await store.drain()
    ((first, _),) = store.scan(Space.RECORDS, P, b"", 1).rows
    store.submit([RowChange(Space.RECORDS, P, first, None)], None)
    assert await holder.cleanup.has_surplus()


async def test_a_recent_removal_does_not_hide_the_other_due_entries(holder):
    store, part = holder.home.committer, FIRST_PARTITION - P
    store.submit([RowChange(Space.META, part, key, b"") for key in (b"a", b"b")], None)
    await store.drain()
    store.submit([RowChange(Space.META, part, b"a", None)], None)
    assert Eraser(store, *[None] * 5).has_due_entries(P)


# --- the assertions before each deletion --------------------------------------------------------


async def check_kept(holder, between_steps=lambda: None) -> None:
    """Try to remove the replica in this task, and check that no record is deleted.

    ``between_steps`` runs once, when the cleanup has decided to delete the replica.
    """

    def once() -> None:
        holder.throttle.between = lambda: None
        between_steps()

    holder.throttle.between = once
    with suppress(NodeUnavailable):
        await holder.cleanup._remove(P)
    assert holder.held() == 3


@with_planted_bugs
async def test_a_replica_stays_if_its_node_becomes_a_primary_again(holder):
    await holder.be_replaced()
    await check_kept(holder, lambda: holder.home.give([0, 1, 1, 2], version=2))


@with_planted_bugs
async def test_a_replica_stays_if_a_transfer_to_its_node_starts(holder):
    await check_kept(holder, lambda: holder.receiving.add(P))


@with_planted_bugs
async def test_a_replica_stays_if_its_log_starts(holder):
    await check_kept(holder, lambda: holder.logged.add(P))


@with_planted_bugs
async def test_a_replica_stays_if_a_handover_starts(holder):
    def step_down() -> None:
        view = holder.home.view
        region = view.regions[view.region]
        handing_over = region._replace(current=region.current._replace(version=1))
        members = MemberMap(view.members.entries, regions=RegionMap(2, [handing_over]))
        holder.home.view = dataclasses.replace(view, members=members)

    await check_kept(holder, step_down)


@with_planted_bugs
async def test_a_replica_stays_if_a_new_primary_was_not_compared(holder):
    await check_kept(holder, lambda: holder.home.give([1, 3, 1, 2], version=2))


@with_planted_bugs
async def test_a_replica_stays_if_a_primary_has_rejected_a_record(holder, node_id):
    holder.primaries.failed[node_id(2)] = 1
    await check_kept(holder)


@with_planted_bugs
async def test_a_replica_stays_if_a_write_follows_the_comparison(holder):
    await check_kept(holder, lambda: holder.fill(1, number=7))


@with_planted_bugs
async def test_a_confirmed_replica_stays_while_a_dead_primary_has_hints(holder, node_id):
    await holder.be_replaced()
    holder.home.see(2)
    holder.home.view = dataclasses.replace(holder.home.view, hinted=frozenset({node_id(2)}))
    await check_kept(holder)


@with_planted_bugs
async def test_a_large_strong_bucket_is_read_before_it_is_deleted(make_home, nursery):
    home = make_home([1, 2, 1, 2])
    store = home.committer
    trees = Trees(store, on_damage=ignore, wall_ms=int)
    due = DueIndex(store, after_s=0)
    inspections = SimpleNamespace(note_partition=ignore)
    eraser = Eraser(store, home.replica, trees, due, inspections, lambda key: False)
    holder = Holder(home, nursery, eraser)
    keys = [b"strong/seats\0%03d" % number for number in range(REMOVED_ROWS + 1)]
    for key in keys:
        merge_one(home.replica, P, key, home.record(0))
    deleted = []
    home.replica.on_strong.subscribe(lambda partition, key, before, after: deleted.append(key))
    await holder.cleanup._remove(P)
    assert (holder.held(), deleted) == (0, keys)
