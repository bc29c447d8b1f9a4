"""A node serves once a majority has confirmed that its data directory is no old copy."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from msgspec import structs

from discards import copies_of
from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.background.recovery.discard import discard_all
from dynamo_py.background.recovery.member_answers import RETRY_S
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.reporter import REPORT_S, REPORTS_PER_S_MAX
from dynamo_py.background.recovery.rollback_detection import (
    DirectoryState,
    RecoveryActions,
    RollbackDetection,
)
from dynamo_py.background.recovery.rollback_inquiry import SHORT_WAIT_S
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.members import MEMBER
from dynamo_py.cluster.maps.regions import ONE_REGION
from dynamo_py.cluster.view import DOWN, UP, NodeView
from dynamo_py.errors import DiskFull, NodeUnavailable, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import AskProgress, GetTable, Progress, Table
from dynamo_py.wire.peer.replicas import GetPage, Page
from dynamo_py.wire.peer.tombstones import AskWatermark, Watermark
from dynamo_py.wire.peer.transfers import AskLosses, Losses
from planted_bugs import with_planted_bugs
from proposals import NO_PROPOSALS
from single_steps import merge_one

GONE = NodeUnavailable("no connection", outcome="not_applied")
TABLE = Table("c", b"c" * 16, 4, 1, [], [])
RECORDED = 10_000
DISCARDED = 7


class NoSponsors:
    are_needed = False

    async def on_rollback(self, *, discards: bool) -> None:
        pass


class NoReports:
    async def save(self) -> bool:
        return False


class Members:
    """The other members: who is up, what each has recorded of this node, and what it reported."""

    def __init__(self, home, count: int) -> None:
        self.home = home
        self.recorded: dict[bytes, Any] = {}
        self.watermarks: dict[bytes, Any] = {}
        self.reports: list[int] = []
        self.asked: list[bytes] = []
        """Who was asked for its record of this node's progress."""
        self.asked_watermark: list[bytes] = []
        self.tables: dict[bytes, Any] = {}
        self.tables_received: list[Table] = []
        self.damaged_keys: list[bytes] = []
        self.count = count
        self.see(*range(count))

    def see(self, *ups: int) -> None:
        """Only these are up."""
        me = self.home.view.me
        self.ids = [bytes([k + 1]) * 16 for k in range(self.count)]
        self.view = SimpleNamespace(
            me=me,
            ring=SimpleNamespace(partitions=4),
            nodes={
                node: NodeView(
                    node=node,
                    name=f"n{k}",
                    zone="",
                    weight=1,
                    membership=MEMBER,
                    level=0,
                    state=UP if k in ups else DOWN,
                    peer_address=f"host:{k}",
                )
                for k, node in enumerate(self.ids)
            },
        )
        self.view.local_nodes, self.view.remote = self.view.nodes, {}
        self.view.up = self.view.local_up = {self.ids[k] for k in ups}
        self.view.name_of = lambda node: f"n{self.ids.index(node)}"
        self.view.has_reported_below = lambda node, level: (
            node in self.view.nodes and self.view.nodes[node].is_known_to_lack(level)
        )
        self.view.members = {}
        self.view.units = FailureUnits(dict.fromkeys(self.ids, ""), 3)
        self.view.units_in = lambda region: self.view.units
        self.view.preference_list = lambda partition: SimpleNamespace(primaries=())
        self.view.placement = SimpleNamespace(partitions_of=lambda node: frozenset(range(4)))
        self.view.placement_of = lambda node: SimpleNamespace(digest=lambda partition: 1)
        self.view.region, self.view.regions = "", ONE_REGION
        self.view.others_up = [
            seen for node, seen in self.view.nodes.items() if seen.state == UP and node != me
        ]

    def publish_progress(self, sequence: int) -> None:
        self.reports.append(sequence)

    def receive_table(self, table: Table, *, is_authenticated: bool) -> None:
        self.tables_received.append(table)

    def ask(self, view, node, message, *, wait_s, on_reply) -> None:
        if isinstance(message, GetPage):
            on_reply(Page([], None, self.damaged_keys))
            return
        if isinstance(message, AskLosses):
            on_reply(Losses([], []))
            return
        assert wait_s == ANSWER_S
        if isinstance(message, GetTable):
            answer = self.tables.get(node, TABLE)
        elif isinstance(message, AskWatermark):
            assert message == AskWatermark(view.me, includes_all=True)
            self.asked_watermark.append(node)
            answer = self.watermarks.get(node, Watermark(0))
        else:
            assert message == AskProgress(view.me)
            self.asked.append(node)
            answer = self.recorded.get(node, Progress(0))
        if answer is not None:
            on_reply(answer)


def detection_of(members, progress, replicas, actions):
    directory = DirectoryState(progress, replicas, Watermarks(members.home.committer))
    return RollbackDetection(directory, members, members, NoSponsors(), actions, NoReports())


@pytest.fixture
def start(make_home, nursery, autojump_clock):
    """Starts the loop on node 0 of several, whose two copies were complete."""

    def begin(count=5, *, ups=None, recorded=None, watermarks=None, runs=True) -> Any:
        home = make_home([0, 1, 2, 3])
        members = Members(home, count)
        members.see(*(range(count) if ups is None else ups))
        members.recorded = {
            bytes([k + 1]) * 16: said if said is None or said is GONE else Progress(said)
            for k, said in (recorded or {}).items()
        }
        members.watermarks = {
            bytes([k + 1]) * 16: Watermark(said) for k, said in (watermarks or {}).items()
        }
        in_sync_replicas = InSyncReplicas(home.committer, 4)
        progress = OwnProgress(home.committer)
        begun: list[bool] = []

        stored: list[tuple[bytes, ...]] = []
        last_copies: list[int] = []

        async def discard(kept, evidence) -> int:
            await home.committer.drain()
            stored.append(InSyncReplicas(home.committer, 4).sources(0))
            last_copies.extend(kept.partitions)
            return DISCARDED

        def restart_bootstrap() -> None:
            begun.append(in_sync_replicas.is_suspended)
            in_sync_replicas.hold(0, [members.ids[1]])

        in_sync_replicas.hold(0, ())
        nothing = trio.lowlevel.checkpoint
        actions = RecoveryActions(restart_bootstrap, discard, nothing, nothing)
        rollback_detection = detection_of(members, progress, in_sync_replicas, actions)
        if runs:
            nursery.start_soon(rollback_detection.run)
        return SimpleNamespace(
            home=home,
            members=members,
            in_sync_replicas=in_sync_replicas,
            rollback_detection=rollback_detection,
            progress=progress,
            actions=actions,
            begun=begun,
            discarded=stored,
            kept=last_copies,
        )

    return begin


def write(found, number: int) -> None:
    """Commit one more batch."""
    merge_one(found.home.replica, 0, b"k%d" % number, found.home.record(1))


async def test_a_node_that_is_alone_by_now_confirms_its_last_start(start):
    """Else its store would look rolled back at a later start, when there are others again."""
    before = start(count=2, ups=[0], runs=False)
    await before.home.committer.drain()
    progress = OwnProgress(before.home.committer)
    before.members.count = 1
    before.members.see(0)
    alone = detection_of(before.members, progress, before.in_sync_replicas, before.actions)
    assert progress.is_unconfirmed
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alone.run)
        await alone.confirmed.wait()
        nursery.cancel_scope.cancel()
    assert not progress.is_unconfirmed
    assert not before.in_sync_replicas.is_suspended


async def test_the_only_member_serves_at_once(start, autojump_clock):
    found = start(1)
    assert found.in_sync_replicas.is_voting(0)
    await trio.sleep(5)
    assert found.members.asked == []
    assert found.members.reports[-1] == found.progress.now


async def test_a_node_with_other_members_votes_once_they_have_answered(start, autojump_clock):
    found = start(3)
    assert not found.in_sync_replicas.is_voting(0)
    await trio.sleep(1)
    assert found.in_sync_replicas.is_voting(0)
    assert found.begun == []
    assert found.discarded == []
    assert sorted(found.members.asked) == found.members.ids[1:]
    assert sorted(found.members.asked_watermark) == found.members.ids[1:]
    assert found.rollback_detection.confirmed.is_set()


async def test_without_a_majority_a_node_neither_votes_nor_reports(start, autojump_clock):
    found = start(5, ups=(1,))
    await trio.sleep(60)
    assert not found.in_sync_replicas.is_voting(0)
    assert not found.rollback_detection.confirmed.is_set()
    assert found.members.reports == []
    found.members.see(1, 2)
    await trio.sleep(RETRY_S + 0.1)
    assert found.in_sync_replicas.is_voting(0)
    assert found.members.reports != []


@pytest.mark.parametrize("answer", [GONE, Done()])
async def test_a_member_that_fails_to_answer_is_asked_again(start, autojump_clock, answer):
    found = start(3, ups=(1,), recorded={1: GONE})
    found.members.recorded = {found.members.ids[1]: answer}
    await trio.sleep(5)
    assert not found.in_sync_replicas.is_voting(0)
    found.members.recorded.clear()
    await trio.sleep(RETRY_S + 0.1)
    assert found.in_sync_replicas.is_voting(0)


async def test_a_silent_member_is_asked_once_and_waited_for_a_while(start, autojump_clock):
    found = start(5, recorded={4: None})
    await trio.sleep(SHORT_WAIT_S - 0.5)
    assert not found.in_sync_replicas.is_voting(0), "it may be the one that knows"
    await trio.sleep(1)
    assert found.in_sync_replicas.is_voting(0)
    assert found.members.asked.count(found.members.ids[4]) == 1


@pytest.mark.parametrize("doubtful", [Progress(0, [0]), Progress(0, is_starting=True)])
async def test_wiped_or_starting_members_are_no_reason_to_ignore_one_that_seems_down(
    start, autojump_clock, doubtful
):
    found = start(3, ups=(1,), recorded={2: RECORDED})
    found.members.recorded[found.members.ids[1]] = doubtful
    await trio.sleep(SHORT_WAIT_S / 2)
    found.members.see(1, 2)
    await found.rollback_detection.confirmed.wait()
    assert found.begun == [True]


@pytest.mark.parametrize("lacking", ["recorded", "watermarks"])
async def test_a_member_counts_only_once_it_has_answered_both_questions(
    start, autojump_clock, lacking
):
    found = start(3, ups=(), runs=True)
    members = found.members
    getattr(members, lacking)[members.ids[1]] = None
    members.see(1)
    await trio.sleep(30)
    assert not found.in_sync_replicas.is_voting(0)
    assert len(members.asked) == len(members.asked_watermark) == 1, "not again while it may answer"


async def test_only_unanswered_questions_are_asked_again(start, autojump_clock):
    found = start(3, ups=())
    members = found.members
    members.watermarks[members.ids[1]] = GONE
    members.see(1)
    await trio.sleep(1)
    assert not found.in_sync_replicas.is_voting(0)
    assert len(members.asked) == 1
    assert len(members.asked_watermark) > 1
    members.watermarks.clear()
    await trio.sleep(RETRY_S + 0.1)
    assert found.in_sync_replicas.is_voting(0)


async def test_a_rolled_back_node_fills_its_copies_again_before_they_vote(
    start, autojump_clock, caplog
):
    found = start(5, recorded={4: RECORDED})
    await trio.sleep(1)
    assert found.begun == [True]
    assert found.discarded == [], "it is not older than a collection"
    assert not found.in_sync_replicas.is_suspended
    assert found.in_sync_replicas.sources(0) == (found.members.ids[1],)
    assert all(report > RECORDED for report in found.members.reports)
    assert found.members.reports != []


async def test_a_store_rolled_back_past_a_tombstone_collection_is_discarded_before_it_serves(
    start, autojump_clock, caplog
):
    found = start(5, watermarks={4: RECORDED})
    await trio.sleep(1)
    assert found.begun == [True]
    assert found.discarded == [(found.members.ids[1],)], "the copies are incomplete on disk first"
    assert not found.in_sync_replicas.is_suspended
    assert "discarded" in caplog.text
    assert min(found.members.reports) > RECORDED


async def test_a_majority_has_sent_its_table_before_anything_is_discarded(start, autojump_clock):
    """By its old table this node may seem to be the only holder of what it has given away since."""
    found = start(5, watermarks={4: RECORDED}, ups=())
    members = found.members
    members.tables = dict.fromkeys(members.ids[2:], GONE)
    members.see(*range(5))
    await trio.sleep(30)
    assert len(members.tables_received) == 1
    assert (found.begun, found.discarded) == ([], [])
    del members.tables[members.ids[2]]
    await trio.sleep(SHORT_WAIT_S + 1)
    assert len(members.tables_received) == 2
    assert found.discarded != []


async def test_a_late_watermark_makes_the_node_wait_for_tables_too(
    start, autojump_clock, monkeypatch
):
    found = start(3, recorded={1: RECORDED})
    members = found.members
    late_replies = []
    announced = []
    answer = members.ask

    def ask(view, node, message, *, wait_s, on_reply):
        if node == members.ids[2] and isinstance(message, AskWatermark):
            late_replies.append(on_reply)
        else:
            answer(view, node, message, wait_s=wait_s, on_reply=on_reply)

    async def on_rollback(sponsors, *, discards):
        announced.append(discards)
        if late_replies:
            late_replies.pop()(Watermark(RECORDED))

    members.ask = ask
    members.tables = dict.fromkeys(members.ids, GONE)
    monkeypatch.setattr(NoSponsors, "on_rollback", on_rollback)
    await trio.sleep(30)
    assert found.discarded == []
    members.tables.clear()
    await found.rollback_detection.confirmed.wait()
    assert announced == [False, True]
    assert len(found.discarded) == 1


@pytest.mark.parametrize("step", ["follow_clocks", "prepare", "prepare_if_current"])
async def test_a_watermark_counts_until_the_result_is_submitted(start, autojump_clock, step):
    found = start(3, recorded={} if step == "prepare_if_current" else {1: RECORDED})
    detection = found.rollback_detection

    async def receive_watermark(*arguments):
        await trio.lowlevel.checkpoint()
        detection._answers.add_watermark(RECORDED + 1)

    if step == "follow_clocks":
        detection._actions = found.actions._replace(follow_clocks=receive_watermark)
    else:
        detection.remote_check.prepare = receive_watermark
    await detection.confirmed.wait()
    assert len(found.discarded) == 1
    assert found.progress.now > RECORDED + 1


@pytest.mark.parametrize("is_lost", [False, True])
async def test_nothing_is_discarded_until_another_holder_answers_or_all_are_removed(
    start, autojump_clock, caplog, is_lost
):
    found = start(5, watermarks={4: RECORDED}, ups=(0, 2, 3, 4))
    members, holder = found.members, found.members.ids[1]
    await trio.sleep(60)
    assert (found.begun, found.discarded) == ([True], [])
    assert "that have its data are down" in caplog.text
    if is_lost:
        del members.view.nodes[holder]
    else:
        members.see(*range(5))
    await trio.sleep(1)
    assert found.discarded == [(holder,)]
    assert found.kept == ([0] if is_lost else [])


async def test_a_holder_that_is_lost_during_the_wait_no_longer_counts(start, autojump_clock):
    found = start(5, watermarks={4: RECORDED}, ups=(0, 1, 3, 4))
    _, lost, down, *_ = found.members.ids
    found.in_sync_replicas.hold(1, [down])
    await trio.sleep(10)
    del found.members.view.nodes[lost], found.members.view.nodes[down]
    await found.rollback_detection.confirmed.wait()
    assert found.kept == [0, 1]


@pytest.mark.parametrize(("filling", "kept"), [([], [1]), ([0], [0, 1])])
async def test_a_holder_still_counts_after_it_has_given_the_partition_up_but_not_after_a_wipe(
    start, autojump_clock, filling, kept
):
    found = start(5, watermarks={4: RECORDED}, ups=(0, 1, 3, 4))
    members, (_, holder, down, *_) = found.members, found.members.ids
    nodes = members.view.nodes
    nodes[holder] = structs.replace(nodes[holder], level=LEVEL)
    members.recorded[holder] = Progress(0, in_sync=[0])
    found.in_sync_replicas.hold(1, [down])
    await trio.sleep(10)
    members.recorded[holder] = Progress(0, filling)
    del members.view.nodes[down]
    await found.rollback_detection.confirmed.wait()
    assert found.kept == kept


async def test_what_another_node_is_still_filling_is_no_copy(start, autojump_clock):
    """It took over the token of a removed node, and waits for this one."""
    found = start(3, watermarks={2: RECORDED})
    found.members.recorded[found.members.ids[1]] = Progress(0, [0])
    await found.rollback_detection.confirmed.wait()
    assert found.kept == [0]


@pytest.mark.parametrize(("in_sync", "kept"), [([], [0]), ([1], [0]), ([0], [])])
async def test_a_holder_counts_only_for_the_partitions_that_it_lists(
    start, autojump_clock, in_sync, kept
):
    """It may take over a removed member's token while this node waits for a majority."""
    found = start(3, watermarks={2: RECORDED})
    holder = found.members.ids[1]
    nodes = found.members.view.nodes
    nodes[holder] = structs.replace(nodes[holder], level=LEVEL)
    found.members.recorded[holder] = Progress(0, in_sync=in_sync)
    await found.rollback_detection.confirmed.wait()
    assert found.kept == kept


async def test_tables_are_not_asked_for_unless_the_store_is_discarded(start, autojump_clock):
    found = start(5, recorded={4: RECORDED})
    await trio.sleep(1)
    assert found.begun == [True]
    assert found.members.tables_received == []


async def test_a_store_that_has_reached_its_watermark_is_kept(start, autojump_clock):
    found = start(5, watermarks={}, runs=False)
    for number in range(20):
        write(found, number)
        await trio.sleep(0.1)
    progress = OwnProgress(found.home.committer)
    again = detection_of(found.members, progress, found.in_sync_replicas, found.actions)
    opened = progress.opened
    found.members.watermarks = {found.members.ids[4]: Watermark(opened)}
    with trio.move_on_after(1):
        await again.run()
    assert found.begun == []
    assert found.discarded == []
    assert found.in_sync_replicas.is_voting(0)


async def test_nothing_is_confirmed_until_all_is_discarded(start, autojump_clock):
    found = start(3, watermarks={1: RECORDED}, runs=False)
    outcomes: list[DiskFull | None] = [DiskFull("no room"), None]

    async def discard(kept, evidence) -> int:
        assert found.in_sync_replicas.is_suspended
        await trio.lowlevel.checkpoint()
        error = outcomes.pop(0)
        if error is not None:
            raise error
        return DISCARDED

    found.rollback_detection._actions = found.actions._replace(discard=discard)
    with pytest.raises(StorageError):
        await found.rollback_detection.run()
    assert not found.in_sync_replicas.is_voting(0)
    assert not found.rollback_detection.confirmed.is_set()
    assert OwnProgress(found.home.committer).opened < RECORDED
    with trio.move_on_after(1):
        await found.rollback_detection.run()
    assert outcomes == []
    assert found.rollback_detection.confirmed.is_set()
    assert OwnProgress(found.home.committer).opened > RECORDED


async def test_batches_since_the_start_do_not_hide_a_rollback(start, autojump_clock):
    found = start(3, ups=(), recorded={1: 5})
    for number in range(20):
        write(found, number)
        await trio.sleep(0.1)
    assert found.progress.now > 5
    found.members.see(1)
    await trio.sleep(1)
    assert found.begun == [True]


async def test_a_rollback_is_noticed_once(start, autojump_clock):
    found = start(3, recorded={1: RECORDED})
    await trio.sleep(1)
    again = OwnProgress(found.home.committer)
    assert again.opened > RECORDED
    assert InSyncReplicas(found.home.committer, 4).sources(0) == (found.members.ids[1],)


async def test_a_rollback_is_noticed_again_until_that_is_on_disk(start, autojump_clock):
    found = start(3, recorded={1: RECORDED}, runs=False)
    committer = found.home.committer
    await committer.drain()
    committer.disk.refuse(StorageError("no room"))
    with pytest.raises(StorageError):
        await found.rollback_detection.run()
    assert not found.in_sync_replicas.is_voting(0)
    assert OwnProgress(committer).opened < RECORDED
    committer.disk.refusal = None
    with trio.move_on_after(1):
        await found.rollback_detection.run()
    assert found.begun == [True, True]
    assert OwnProgress(committer).opened > RECORDED


async def test_progress_is_reported_once_a_second_at_most_and_only_when_it_changes(
    start, autojump_clock
):
    found = start(1)
    await trio.sleep(10 * REPORT_S)
    before = len(found.members.reports)
    assert before <= 2
    for number in range(50):
        write(found, number)
        await trio.sleep(0.1)
    await trio.sleep(REPORT_S)
    reports = found.members.reports[before:]
    assert 5 <= len(reports) <= 7
    assert reports[-1] == found.progress.now
    found.rollback_detection.report()
    assert len(found.members.reports) == before + len(reports)


async def test_in_a_large_cluster_each_member_reports_less_often(start, autojump_clock):
    found = start(100)
    await trio.sleep(5)
    before = len(found.members.reports)
    for number in range(100):
        write(found, number)
        await trio.sleep(1)
    assert len(found.members.reports) - before == pytest.approx(
        100 * REPORTS_PER_S_MAX / 100, abs=1
    )


async def test_nothing_is_reported_before_it_is_confirmed(start, autojump_clock):
    found = start(3, ups=())
    found.rollback_detection.report()
    assert found.members.reports == []


@pytest.mark.parametrize(
    ("decision", "kept"),
    [
        (Progress(0), []),
        (Progress(0, filling=[0]), [0]),
        (Progress(0, filling=[0], is_starting=True, was_too_old=True), [0]),
    ],
)
async def test_a_starting_holder_counts_only_once_it_has_kept_its_data(
    start, autojump_clock, decision, kept
):
    found = start(3, watermarks={2: RECORDED})
    holder = found.members.ids[1]
    found.members.recorded[holder] = Progress(0, is_starting=True)
    await trio.sleep(10)
    assert not found.discarded
    found.members.recorded[holder] = decision
    await found.rollback_detection.confirmed.wait()
    assert found.kept == kept


async def records_after_the_check(found):
    """Run the check with the real discard. Only partition 0 has a holder, which lacks one key."""
    store = found.home.committer
    records = [(0, b"damaged"), (0, b"intact"), (1, b"last")]
    await commit(store, [RowChange(Space.RECORDS, at, key, b"v") for at, key in records])
    found.members.damaged_keys = [b"damaged"]
    discard = partial(discard_all, copies_of(found.home), NO_PROPOSALS, 4)
    found.rollback_detection._actions = found.actions._replace(discard=discard)
    with trio.move_on_after(1):
        await found.rollback_detection.run()
    assert found.rollback_detection.confirmed.is_set()
    return [key for at, key in records if store.get(Space.RECORDS, at, key)]


@with_planted_bugs
async def test_a_short_rollback_deletes_nothing(start, autojump_clock):
    found = start(3, recorded={2: RECORDED}, runs=False)
    assert await records_after_the_check(found) == [b"damaged", b"intact", b"last"]


@with_planted_bugs
async def test_an_old_node_deletes_only_the_records_that_a_holder_can_read(start, autojump_clock):
    found = start(3, watermarks={2: RECORDED}, runs=False)
    assert await records_after_the_check(found) == [b"damaged", b"last"]
