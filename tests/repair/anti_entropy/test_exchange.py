"""Exchanges make any two copies equal, for a number of bytes that grows with the difference."""

from __future__ import annotations

import dataclasses
import random

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from dynamo_py.background.repair.anti_entropy.exchange import (
    MERGED_BYTES_MAX,
    PAGE_ROWS,
    SMALL_RECORDS,
    _chunks,
)
from dynamo_py.background.repair.anti_entropy.root_comparison import RootComparison
from dynamo_py.background.repair.anti_entropy.tree_comparison import LARGE_SETTLE_S, SETTLE_S
from dynamo_py.causality import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Sibling,
    encode_record,
    timestamp_at,
    vector_of,
)
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, DiskFull, NodeUnavailable
from dynamo_py.storage.engine import RowPage, Space
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.runs import RUN_ROWS_MAX
from dynamo_py.storage.row_cache import RowCache
from dynamo_py.wire.levels import LEVEL_WITH_RANGE_SUMS
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetSpanSums,
    GetTree,
)
from dynamo_py.wire.peer.replicas import GetPage, ReplicaPuts
from replica_pair import NODES, PARTITION, ReplicaPair, key_of, play

# --- equal afterwards ---------------------------------------------------------------------------

steps = st.lists(
    st.tuples(
        st.sampled_from(["write", "blind", "delete", "again", "send"]),
        st.integers(0, 1),
        st.integers(0, 5),
        st.integers(0, 3),
    ),
    max_size=25,
)


def set_peer_level(pair: ReplicaPair, level: int) -> None:
    view, peer = pair.sides[0].view, pair.sides[1].node
    nodes = {**view.nodes, peer: replace(view.nodes[peer], level=level)}
    pair.sides[0].view = dataclasses.replace(view, nodes=nodes)


def apply(pair: ReplicaPair, step: tuple[str, int, int, int]) -> None:
    """Change one key on one node, in one of the ways in which clients and coordinators do."""
    kind, at, number, which = step
    side, other, key = pair.sides[at], pair.sides[1 - at], key_of(number)
    copy = side.copy(key)
    context = NOTHING_SEEN if copy is None or kind == "blind" else copy.context()
    if kind == "send":
        held = side.replica.get(PARTITION, key)
        if held is not None:
            other.merge(key, held)
    elif kind == "again":
        side.write(key, b"again", b"%016d" % (number * 10 + which), retried=True)
    else:
        value = None if kind == "delete" else b"%d" % which
        write_id = b"%s%015d" % (kind[:1].encode(), number * 10 + which)
        side.write(key, value, write_id, context=context)


@pytest.mark.slow
@given(steps)
@settings(max_examples=80, deadline=None)
def test_copies_with_any_history_are_equal_after_an_exchange_from_each_side(history):
    async def test(pair):
        for step in history:
            apply(pair, step)
        await pair.exchange(0)
        await pair.exchange(1)
        assert pair.sides[0].rows() == pair.sides[1].rows()
        found = await pair.exchange()
        assert (found.differences, found.is_in_sync) == (0, True)

    play(test)


@pytest.mark.slow
@given(steps, steps)
@settings(max_examples=40, deadline=None)
def test_copies_that_change_during_an_exchange_are_equal_after_the_next_ones(history, during):
    async def test(pair):
        for step in history:
            apply(pair, step)
        pending = list(during)

        def change(message):
            if pending:
                apply(pair, pending.pop())

        pair.on_request = change
        await pair.exchange(0)
        await pair.exchange(1)
        pair.on_request = lambda message: None
        await pair.exchange(0)
        await pair.exchange(1)
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(0, 700), st.integers(0, 700))
@settings(max_examples=6, deadline=None)
def test_copies_of_many_keys_become_the_union_of_both(seed, mine, theirs):
    """Also with several ranges of keys, each of several pages."""

    async def test(pair):
        generator = random.Random(seed)
        for at, count in enumerate((mine, theirs)):
            for number in generator.sample(range(2000), count):
                apply(pair, ("write", at, number, 0))
        names = {*pair.sides[0].rows(), *pair.sides[1].rows()}
        await pair.exchange()
        assert pair.sides[0].rows() == pair.sides[1].rows()
        assert set(pair.sides[0].rows()) == names

    play(test)


@pytest.mark.parametrize("known_max", [1, 7, 100])
@pytest.mark.parametrize("rows_max", [1, 5, 100])
def test_no_key_is_lost_wherever_ranges_and_answers_end(monkeypatch, known_max, rows_max):
    monkeypatch.setattr("dynamo_py.background.repair.anti_entropy.exchange.KNOWN_MAX", known_max)
    monkeypatch.setattr("dynamo_py.background.repair.anti_entropy.leaf_reader.ROWS_MAX", rows_max)
    monkeypatch.setattr("dynamo_py.background.repair.anti_entropy.leaf_reader.PAGE_ROWS", 3)
    monkeypatch.setattr("dynamo_py.background.repair.anti_entropy.leaf_reader.PAGES_MAX", 2)

    async def test(pair):
        pair.write_on_both(60)
        for number in range(0, 90, 2):
            apply(pair, ("write", 0, number, 1))
        for number in range(1, 120, 3):
            apply(pair, ("write", 1, number, 2))
        found = await pair.exchange()
        assert pair.sides[0].rows() == pair.sides[1].rows()
        mine, theirs = set(range(0, 90, 2)), set(range(1, 120, 3))
        assert (found.pushed, found.fetched) == (len(mine), len(theirs))
        assert found.differences == len(mine | theirs)

    play(test)


@pytest.mark.slow
@pytest.mark.parametrize(("level", "kind"), [(3, GetRangeSums), (4, GetSpanSums)])
@given(st.integers(0, 2**32), st.booleans(), st.integers(0, 1500), st.integers(0, 700))
@settings(max_examples=10, deadline=None)
def test_copies_become_the_union_of_both_by_ranges_of_keys(
    level, kind, seed, is_read, mine, theirs
):
    """Whether or not the ranges that writes have split were read again."""

    async def test(pair):
        generator = random.Random(seed)
        set_peer_level(pair, level)
        pair.write_on_both(700)
        for side in pair.sides:
            await side.tree_builder.wait_built(PARTITION)
        for at, count in enumerate((mine, theirs)):
            for number in generator.sample(range(3000), count):
                apply(pair, ("write", at, number, 0))
        for side in pair.sides:
            while is_read and side.trees.read_range(PARTITION):
                pass
        names = {*pair.sides[0].rows(), *pair.sides[1].rows()}
        await pair.exchange()
        assert any(isinstance(message, kind) for message in pair.asked) == (mine + theirs > 0)
        assert pair.sides[0].rows() == pair.sides[1].rows()
        assert set(pair.sides[0].rows()) == names

    play(test)


# --- cost ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_only_ranges_that_differ_are_read(monkeypatch):
    async def test(pair):
        pair.write_on_both(4000)
        for side in pair.sides:
            await side.tree_builder.wait_built(PARTITION)
        for number in (10, 2000, 3000):
            apply(pair, ("write", 0, number, 1))
        read = []
        scan = Replica.scan

        def counted(self, *asked):
            page = scan(self, *asked)
            read.append(len(page.rows))
            return page

        monkeypatch.setattr(Replica, "scan", counted)
        found = await pair.exchange()
        assert (found.differences, found.pushed) == (3, 3)
        assert sum(read) < 4000
        assert {type(each) for each in pair.asked} == {
            GetRoots,
            GetTree,
            GetSpanSums,
            GetLeaves,
            ReplicaPuts,
        }

    play(test)


@pytest.mark.slow
def test_a_large_copy_is_compared_by_leaves_with_a_node_that_knows_no_ranges():
    async def test(pair):
        pair.write_on_both(4000)
        set_peer_level(pair, LEVEL_WITH_RANGE_SUMS - 1)
        apply(pair, ("write", 0, 10, 1))
        assert (await pair.exchange()).pushed == 1
        assert not any(isinstance(message, GetRangeSums) for message in pair.asked)

    play(test)


def test_equal_copies_cost_one_request_and_less_than_200_bytes():
    async def test(pair):
        pair.write_on_both(500)
        await pair.exchange()
        pair.asked.clear()
        found = await pair.exchange()
        assert [type(message) for message in pair.asked] == [GetRoots]
        assert found.bytes < 200
        assert found.is_in_sync

    play(test)


@pytest.mark.slow
def test_bytes_grow_with_the_difference_and_not_with_the_data():
    async def test(pair):
        pair.write_on_both(4000)
        await pair.exchange()
        costs = []
        for count in (1, 10, 100):
            for number in range(count):
                apply(pair, ("write", 1, number, 1))
            costs.append((await pair.exchange()).bytes / count)
        assert 2000 > costs[0] > costs[1] > costs[2]
        assert costs[2] < 400

    play(test)


@pytest.mark.parametrize(
    ("newer", "asked"), [(0, ReplicaPuts), (1, GetRecords)], ids=["mine", "theirs"]
)
def test_a_record_is_sent_only_to_the_node_that_is_behind(newer, asked):
    async def test(pair):
        pair.write_on_both(3)
        apply(pair, ("write", newer, 1, 1))
        await pair.exchange()
        kinds = {type(message) for message in pair.asked} & {ReplicaPuts, GetRecords}
        assert kinds == {asked}
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


@pytest.mark.parametrize("count", [1, 300])
def test_an_exchange_without_fetching_repairs_the_peers_copy_alone(count):
    """For a copy that is about to be removed, and has missed writes."""

    async def test(pair):
        pair.write_on_both(5)
        apply(pair, ("blind", 0, 1, 1))
        apply(pair, ("blind", 1, 1, 2))
        apply(pair, ("write", 0, 2, 1))
        for number in range(10, 10 + count):
            apply(pair, ("write", 1, number, 1))
        before = pair.sides[0].rows()
        peer = NODES[1]
        found = await pair.sides[0].anti_entropy.exchange(PARTITION, peer, is_fetching=False)
        assert pair.sides[0].rows() == before
        assert (found.fetched, found.pushed) == (0, 2)
        assert not any(isinstance(message, GetRecords | GetPage) for message in pair.asked)
        copy = pair.sides[1].copy(key_of(1))
        assert {s.value for s in copy.siblings} >= {b"1", b"2"}
        assert pair.sides[1].rows()[key_of(2)] == before[key_of(2)]

    play(test)


def test_an_empty_copy_without_fetching_sends_no_request():
    async def test(pair):
        for number in range(1500):
            apply(pair, ("write", 1, number, 1))
        peer = NODES[1]
        await pair.sides[0].anti_entropy.exchange(PARTITION, peer, is_fetching=False)
        assert pair.sides[0].rows() == {}
        assert pair.asked == []

    play(test)


def test_concurrent_records_go_both_ways_and_count_as_one_difference():
    async def test(pair):
        apply(pair, ("blind", 0, 1, 1))
        apply(pair, ("blind", 1, 1, 2))
        await trio.sleep(6)
        found = await pair.exchange()
        assert (found.differences, found.fetched, found.pushed) == (1, 1, 1)
        assert found.is_overdue
        copy = pair.sides[1].copy(key_of(1))
        assert {s.value for s in copy.siblings} == {b"1", b"2"}

    play(test)


def test_records_that_do_not_fit_into_one_answer_are_asked_for_again():
    async def test(pair):
        pair.write_on_both(5)
        for number in range(4):
            pair.sides[1].write(key_of(number), bytes(200_000), b"%016d" % (90 + number))
        assert (await pair.exchange()).fetched == 4
        assert sum(isinstance(message, GetRecords) for message in pair.asked) == 2
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


def test_an_exchange_ends_after_the_fetched_records_are_committed():
    async def test(pair):
        pair.write_on_both(5)
        await pair.exchange()
        apply(pair, ("write", 1, 1, 1))
        await pair.sides[1].committer.drain()
        committer = pair.sides[0].committer
        offload, is_released = committer._offload, trio.Event()

        async def held(work):
            await is_released.wait()
            return await offload(work)

        committer._offload = held
        ended = []

        async def begin() -> None:
            ended.append(await pair.exchange())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(begin)
            await trio.sleep(5)
            assert ended == []
            is_released.set()
        assert ended[0].fetched == 1

    play(test)


@pytest.mark.parametrize("count", [200, 3000])
def test_an_empty_copy_reads_whole_pages_instead_of_leaves(count):
    async def test(pair):
        for number in range(count):
            apply(pair, ("write", 1, number, 1))
        found = await pair.exchange()
        assert {type(message) for message in pair.asked} == {GetRoots, GetPage}
        assert found.fetched == count
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


def test_the_next_page_of_a_copy_is_asked_for_before_one_is_merged():
    async def test(pair):
        for number in range(PAGE_ROWS + RUN_ROWS_MAX):
            apply(pair, ("write", 1, number, 1))
        copied = []

        def note(message):
            if isinstance(message, GetPage):
                copied.append(len(pair.sides[0].rows()))

        pair.on_request = note
        await pair.exchange()
        assert copied == [0, 0, PAGE_ROWS]

    play(test)


def test_to_copy_a_large_partition_takes_one_permit_for_many_records():
    async def test(pair):
        for number in range(4 * PAGE_ROWS):
            apply(pair, ("write", 1, number, 1))
        for side in pair.sides:
            await side.tree_builder.wait_built(PARTITION)
        before = pair.sides[0].throttle.permits
        await pair.exchange()
        assert pair.sides[0].throttle.permits - before < 4 * PAGE_ROWS / 50

    play(test)


def test_large_records_are_merged_with_a_permit_each():
    rows = [(b"%d" % number, bytes(MERGED_BYTES_MAX if number < 2 else 1)) for number in range(5)]
    assert list(_chunks(rows)) == [rows[:1], rows[1:2], rows[2:]]


def test_bytes_are_counted_while_an_exchange_runs():
    """So the metric is right for a node that is killed meanwhile."""

    async def test(pair):
        for number in range(1000):
            apply(pair, ("write", 1, number, 1))
        anti_entropy = pair.sides[0].anti_entropy
        seen = []
        pair.on_request = lambda message: seen.append(
            anti_entropy.metrics()["exchange_bytes_total"]
        )
        found = await pair.exchange()
        assert 0 < seen[0] < seen[len(seen) // 2] < seen[-1] < found.bytes
        assert anti_entropy.metrics()["exchange_bytes_total"] == found.bytes

    play(test)


@pytest.mark.parametrize(
    ("count", "kinds"),
    [(SMALL_RECORDS, {GetRoots, GetLeaves}), (SMALL_RECORDS + 1, {GetRoots, GetTree})],
)
def test_a_write_in_flight_is_no_difference_once_it_has_arrived(count, kinds):
    async def test(pair):
        pair.write_on_both(count)
        await pair.exchange()
        pair.asked.clear()
        written = pair.sides[0].write(key_of(1), b"new", b"n" * 16)

        async def arrive() -> None:
            await trio.sleep(SETTLE_S / 2)
            pair.sides[1].merge(key_of(1), written.encoded)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(arrive)
            found = await pair.exchange()
        assert (found.differences, found.pushed) == (0, 0)
        assert {type(message) for message in pair.asked} == kinds

    play(test)


def test_copies_are_not_read_for_a_large_write_in_flight():
    async def test(pair):
        pair.write_on_both(1)
        await pair.exchange()
        pair.asked.clear()
        written = pair.sides[0].write(key_of(1), bytes(LARGE_VALUE_BYTES), b"n" * 16)

        async def arrive() -> None:
            await trio.sleep(LARGE_SETTLE_S / 2)
            pair.sides[1].merge(key_of(1), written.encoded)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(arrive)
            found = await pair.exchange()
        assert (found.differences, found.pushed) == (0, 0)
        assert {type(message) for message in pair.asked} == {GetRoots}

    play(test)


def test_an_exchange_without_fetching_does_not_wait_for_writes_in_flight():
    """The copy is about to be removed, and gets no more writes."""

    async def test(pair):
        pair.write_on_both(50)
        await pair.exchange()
        apply(pair, ("write", 1, 1, 1))
        before_s = trio.current_time()
        await pair.sides[0].anti_entropy.exchange(PARTITION, NODES[1], is_fetching=False)
        assert trio.current_time() - before_s < SETTLE_S

    play(test)


def test_a_difference_in_a_record_that_a_clock_dated_in_the_future_is_overdue():
    async def test(pair):
        seen = Context(timestamp=timestamp_at(86_400_000))
        pair.sides[0].write(key_of(1), b"v", bytes(16), context=seen)
        found = await pair.exchange()
        assert (found.differences, found.is_overdue, found.is_in_sync) == (1, True, False)

    play(test)


def test_a_difference_in_a_new_record_is_repaired_and_not_overdue():
    async def test(pair):
        await trio.sleep(100)
        apply(pair, ("write", 0, 1, 1))
        found = await pair.exchange()
        assert (found.differences, found.is_overdue, found.is_in_sync) == (1, False, True)
        apply(pair, ("write", 1, 2, 1))
        await trio.sleep(6)
        found = await pair.exchange()
        assert (found.differences, found.is_overdue, found.is_in_sync) == (1, True, False)

    play(test)


def test_roots_of_many_partitions_are_compared_in_one_request():
    async def test(pair):
        mine = pair.sides[0]
        assert (await mine.anti_entropy.compare_roots(NODES[1], [0, 1])).equal == [0, 1]
        pair.asked.clear()
        await mine.anti_entropy.compare_roots(NODES[1], [0, 1])
        assert len(pair.asked) == 1
        apply(pair, ("write", 0, 1, 1))
        assert await mine.anti_entropy.compare_roots(NODES[1], [0, 1]) == RootComparison([1], [0])

    play(test)


def test_an_urgent_exchange_asks_the_throttle_of_neither_node():
    async def test(pair):
        pair.write_on_both(20)
        for number in range(10):
            apply(pair, ("write", 0, number, 1))
            apply(pair, ("write", 1, number + 10, 2))
        for side in pair.sides:
            await side.tree_builder.wait_built(PARTITION)
            side.throttle.permit = trio.sleep_forever
        with trio.fail_after(60):
            found = await pair.exchange(is_urgent=True)
        assert found.differences == 20
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


# --- failures -----------------------------------------------------------------------------------


def test_a_damaged_record_is_replaced_by_the_peers():
    async def test(pair):
        pair.write_on_both(20)
        await pair.exchange()
        side = pair.sides[0]
        before = side.rows()
        damaged = DamagedRow(side.committer.engine, key_of(7))
        side.committer.engine = damaged
        side.committer._cache = RowCache()
        side.trees.mark_dirty(PARTITION)
        found = await pair.exchange()
        assert found.fetched == 1
        assert side.damaged
        damaged.is_damaged = False
        await side.tree_builder.wait_built(PARTITION)
        assert side.trees.is_built(PARTITION)
        assert side.rows() == before

    play(test)


class DamagedRow:
    """An engine with one record that fails its checksum until it is written again."""

    def __init__(self, engine, key) -> None:
        self._engine = engine
        self._key = key
        self.is_damaged = True

    def __getattr__(self, name):
        return getattr(self._engine, name)

    def get(self, space, partition, key):
        if self.is_damaged and key == self._key and space is Space.RECORDS:
            raise Damaged("a row fails its checksum")
        return self._engine.get(space, partition, key)

    def get_records(self, addresses, **options):
        readable = [at for at in addresses if not (self.is_damaged and at[1] == self._key)]
        return self._engine.get_records(readable)

    def scan(self, *asked, **named):
        page = self._engine.scan(*asked, **named)
        if not self.is_damaged or self._key not in dict(page.rows):
            return page
        rows = tuple(row for row in page.rows if row[0] != self._key)
        return RowPage(rows, (self._key,), page.next_start)

    def apply(self, batch):
        self.is_damaged = self.is_damaged and all(change.key != self._key for change in batch)
        self._engine.apply(batch)


def test_a_dot_with_two_values_is_logged_and_counted(caplog):
    dot = Dot(9, 1, 1)

    def record(value: bytes) -> bytes:
        return encode_record(Record(vector_of([dot]), (Sibling(dot, value, 0, bytes(16)),)))

    async def test(pair):
        await trio.sleep(100)  # The record is not a new one.
        pair.sides[0].merge(key_of(1), record(b"x"))
        pair.sides[1].merge(key_of(1), record(b"y"))
        found = await pair.exchange()
        assert pair.sides[0].anti_entropy.reused_dots == 1
        assert not found.is_in_sync

    play(test)
    assert "one dot has two values" in caplog.text


def test_a_record_that_the_peer_cannot_store_is_counted_and_the_rest_repaired():
    async def test(pair):
        apply(pair, ("write", 0, 1, 1))
        apply(pair, ("write", 1, 2, 1))
        pair.error_for = lambda message: (
            DiskFull("no") if isinstance(message, ReplicaPuts) else None
        )
        found = await pair.exchange()
        assert (found.failed, found.fetched, found.is_in_sync) == (1, 1, False)
        assert key_of(2) in pair.sides[0].rows()

    play(test)


@pytest.mark.parametrize("kind", [GetRoots, GetTree, GetLeaves, GetRecords, ReplicaPuts])
def test_an_exchange_after_one_that_lost_its_peer_repairs_everything(kind):
    async def test(pair):
        pair.write_on_both(SMALL_RECORDS + 1)
        apply(pair, ("write", 0, 1, 1))
        apply(pair, ("write", 1, 2, 1))
        lost = NodeUnavailable("gone")
        pair.error_for = lambda message: lost if isinstance(message, kind) else None
        with pytest.raises(NodeUnavailable):
            await pair.exchange()
        pair.error_for = lambda message: None
        await pair.exchange()
        assert pair.sides[0].rows() == pair.sides[1].rows()

    play(test)


def test_nodes_with_different_placements_do_not_exchange():
    async def test(pair):
        other = pair.sides[1]
        other.view = type("View", (), {"placement": _Moved(other.view.placement)})()
        with pytest.raises(NodeUnavailable, match="ring is changing"):
            await pair.exchange()

    play(test)


class _Moved:
    def __init__(self, placement) -> None:
        self.ring, self.partitions = placement.ring, placement.partitions
        self.deciding_entries = placement.deciding_entries
        self.known_digests = {}

    def digest(self, partition: int) -> int:
        return 4711
