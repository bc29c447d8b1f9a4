"""Copies that lie elsewhere than their group become hints for the group's primaries."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio.testing

from dynamo_py.background.ownership_transfer.compat.regrouping import PAGE_ROWS, RETRY_S, Regrouping
from dynamo_py.background.throttle import Throttle
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.compat import GroupMarker
from dynamo_py.wire.levels import LEVEL_WITH_SORTED
from planted_bugs import with_planted_bugs
from single_steps import merge_one

PARTITIONS = 4


class Searching:
    """Node 0, a primary of partitions 0 and 3 only, and its search."""

    def __init__(self, home) -> None:
        self.home = home
        copies = SimpleNamespace(
            replica=home.replica,
            inspections=SimpleNamespace(),
            on_sorted=Subscribers(),
            store=home.committer,
            group_marker=GroupMarker(home.committer),
        )
        self.regrouping = Regrouping(cast(Any, copies), Throttle(), lambda: home.view)
        self.is_regrouping = lambda: copies.inspections.is_regrouping

    def put(self, partition: int, *keys: bytes) -> None:
        for key in keys:
            merge_one(self.home.replica, partition, key, self.home.record(1))

    def copies(self, partition: int) -> list[bytes]:
        return [key for key, _ in self.home.replica.scan(partition, b"", 10_000).rows]

    def hinted(self, partition: int) -> list[bytes]:
        return [key for key, _ in self.home.replica.hints.page(partition, b"", 10_000).rows]


@pytest.fixture
async def searching(make_home, monkeypatch, autojump_clock) -> Searching:
    home = make_home([0, 1, 2, 3])
    monkeypatch.setattr(type(home.view), "members_that_may_lack", lambda view, level: [])
    return Searching(home)


def keys_of() -> list[bytes]:
    """Keys of groups of all sizes, whose names begin alike."""
    sizes = {b"a": 1, b"a!": 3, b"a0": 2, b"a/": 0, b"b": PAGE_ROWS * 3, b"b0": 1, b"c\xff": 5}
    keys = [b"sorted/x\0" + group for group in sizes]
    for group, size in sizes.items():
        keys += [b"sorted/x\0%s/%d" % (group, each) for each in range(size)]
    return [*keys, b"sorted/y\0a/1", b"strong/sorted/x\0a/1", b"sorte\0a/1", b"sorted0\0a/1"]


async def test_every_copy_goes_to_its_group_and_others_stay(searching, nursery):
    home, partition_of = searching.home, searching.home.view.partition_of
    keys = keys_of()
    for partition in range(PARTITIONS):
        searching.put(partition, *keys)
    assert searching.is_regrouping()
    nursery.start_soon(searching.regrouping.run)
    await trio.testing.wait_all_tasks_blocked()
    assert not searching.is_regrouping()
    for partition in range(PARTITIONS):
        its = sorted(key for key in keys if partition_of(key) == partition)
        others = [key for key in keys if not key.startswith((b"sorted/", b"strong/sorted/"))]
        assert searching.copies(partition) == sorted({*its, *others})
        assert set(searching.hinted(partition)) == {*its} - {*others}
    home.replica._check()


async def test_a_partition_is_searched_again_once_another_node_brought_such_a_copy(
    searching, nursery
):
    nursery.start_soon(searching.regrouping.run)
    await trio.testing.wait_all_tasks_blocked()
    key = b"sorted/x\0a/1"
    wrong = (searching.home.view.partition_of(key) + 1) % PARTITIONS
    searching.put(wrong, key)
    searching.regrouping.on_sorted_key(wrong, key)
    assert searching.is_regrouping()
    await trio.testing.wait_all_tasks_blocked()
    assert searching.copies(wrong) == []


@pytest.mark.slow
async def test_a_copy_stays_until_there_is_room_for_its_hint(searching, nursery, caplog):
    key = b"sorted/x\0a/1"
    wrong = (searching.home.view.partition_of(key) + 1) % PARTITIONS
    searching.put(wrong, key)
    hints = searching.home.replica.hints
    hints.bytes_max = 0
    nursery.start_soon(searching.regrouping.run)
    await trio.testing.wait_all_tasks_blocked()
    assert searching.copies(wrong) == [key]
    assert "hint store is full" in caplog.text
    hints.bytes_max = 10_000
    await trio.sleep(RETRY_S + 1)
    assert searching.copies(wrong) == []


async def test_nothing_moves_while_a_member_places_keys_as_before(searching, nursery, monkeypatch):
    levels = []
    older = ["n2"]
    monkeypatch.setattr(
        type(searching.home.view),
        "members_that_may_lack",
        lambda view, level: levels.append(level) or older,
    )
    key = b"sorted/x\0a/1"
    wrong = (searching.home.view.partition_of(key) + 1) % PARTITIONS
    searching.put(wrong, key)
    nursery.start_soon(searching.regrouping.run)
    await trio.testing.wait_all_tasks_blocked()
    assert searching.copies(wrong) == [key]
    assert set(levels) == {LEVEL_WITH_SORTED}
    older.clear()
    searching.regrouping.notify()
    await trio.testing.wait_all_tasks_blocked()
    assert searching.copies(wrong) == []


@with_planted_bugs
async def test_only_a_misplaced_record_is_deleted_and_it_becomes_a_hint(searching):
    key = b"sorted/x\0a/1"
    home = searching.home.view.partition_of(key)
    wrong = (home + 1) % PARTITIONS
    searching.put(home, key)
    searching.put(wrong, key)
    with trio.move_on_after(1):
        await searching.regrouping.run()
    assert (searching.copies(wrong), searching.copies(home)) == ([], [key])
    assert searching.hinted(home) == [key]
