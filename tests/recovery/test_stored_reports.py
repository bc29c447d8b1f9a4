"""The other nodes' progress reports survive a restart."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from dynamo_py import gossip
from dynamo_py.background.recovery import stored_reports
from dynamo_py.background.recovery.stored_reports import StoredReports
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit


def report(progress, version=1):
    return gossip.Payload(version, msgspec.msgpack.encode(progress))


def members(version=1, **progress):
    by_id = {name.encode(): report(count, version) for name, count in progress.items()}
    return SimpleNamespace(
        reports=SimpleNamespace(stored={}, take_new=lambda only_direct: by_id),
        view=SimpleNamespace(me=b"me", local_nodes={b"a", b"b", b"c"}, members=MemberMap()),
        is_gossip_direct=False,
        regular_partners=lambda: {b"a"},
    )


def loaded(store):
    StoredReports(store, restarted := members())
    return restarted.reports.stored


async def test_local_reports_are_stored_one_call_late_and_partners_are_kept(make_home, monkeypatch):
    monkeypatch.setattr(stored_reports, "STORED_MAX", 2)
    store = make_home([0, 1, 2, 3]).committer
    await store.drain()
    reports = StoredReports(store, members(a=1, b=2, c=3, remote=4))
    assert [await reports.save() for _ in range(2)] == [False, True]
    assert loaded(store) == {b"a": 1, b"c": 3}


async def test_reports_that_arrive_soon_after_a_write_share_the_next_write(make_home):
    store, nodes = make_home([0, 1, 2, 3]).committer, members(a=0)
    await store.drain()
    reports, counts = StoredReports(store, nodes), iter(range(1, 9))
    nodes.reports.take_new = lambda only_direct: {b"a": report(next(counts))}
    assert [await reports.save() for _ in range(5)] == [False, True, False, False, True]
    assert loaded(store) == {b"a": 4}
    await commit(store, [RowChange(Space.META, 0, b"x", b"")])
    assert await reports.save(), "a node that is writing anyway does not wait"


@pytest.mark.parametrize(("version", "expected"), [(4, 90), (6, 10)])
async def test_a_lower_report_wins_after_a_restart_only_if_it_is_later(
    make_home, version, expected
):
    store = make_home([0, 1, 2, 3]).committer
    for nodes in (members(version=5, a=90), members(version, a=10)):
        StoredReports(store, nodes).submit_all()
        await store.drain()
    assert loaded(store) == {b"a": expected}
    as_in_0_6 = msgspec.msgpack.decode(store.get(Space.META, 0, b"reports"), type=dict[bytes, int])
    assert as_in_0_6[b"a"] == expected


@pytest.mark.parametrize("position", [0, 1])
async def test_a_batch_with_another_row_is_recognized(make_home, position):
    store = make_home([0, 1, 2, 3]).committer
    await store.drain()
    rows = [RowChange(Space.META, 0, key, b"") for key in (b"x", b"y")]
    was_alone = [store.submit_row(row, lambda error: None) for row in rows][position]
    await store.drain()
    assert not was_alone()


async def test_an_unreadable_row_counts_as_empty(make_home):
    store = make_home([0, 1, 2, 3]).committer
    store.submit([RowChange(Space.META, 0, b"reports", b"\xc1")], None)
    assert loaded(store) == {}
