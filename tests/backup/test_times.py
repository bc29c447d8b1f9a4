"""The order of overlapping backups, which determines the revocations that a restore respects."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.chains.discovery import NAME_TIME, FoundBackup
from dynamo_py.backup.chains.times import later_links, state_at
from dynamo_py.backup.format import CHAIN_FORMAT, WAS_RESUMED, BackupFile, Manifest, Scope
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import FileFault

LOST = FileFault("lost/manifest.json", "missing", {})


def at(hour):
    return datetime(2026, 1, 1, hour, tzinfo=UTC)


def chain(*hours, problem="", fault=None, cluster="id"):
    """Return a chain whose links start at ``hours``, and take three hours each."""

    def manifest(hour):
        began, ended = at(hour).isoformat(), at(hour + 3).isoformat()
        content = Scope(), BackupFile("settings.json", 0, ""), []
        cut = {"cut_problem": problem} if problem else {"cut": began}
        return Manifest(CHAIN_FORMAT, "", "", cluster, began, ended, *content, **cut)

    place = Folder(Path("backup"))
    return Chain([ChainLink(n, place, manifest(hour)) for n, hour in enumerate(hours)], fault)


def series(chains):
    """Give the chains serial numbers. A number stands for a lost backup from that hour."""
    backups = []
    for serial, each in enumerate(chains, 1):
        if isinstance(each, int):
            start, place, found = at(each), Folder(Path("lost")), Chain([], LOST)
        else:
            start, place, found = at(hour_of(each.links[0])), each.links[0].place, each
        backups.append(FoundBackup(f"{start:{NAME_TIME}}-{serial:06}-0000", place, found))
    return backups


def hour_of(link):
    return datetime.fromisoformat(link.manifest.began).hour


@pytest.mark.parametrize(
    ("chains", "later"),
    [
        ([chain(1, 6), chain(5)], {1: {5, 6}, 5: {6}, 6: set()}),
        ([chain(1, 6), chain(5, problem="not a cut")], {1: {5, 6}, 5: {6}, 6: {5}}),
        ([chain(1, 6), chain(5, problem=WAS_RESUMED)], {1: {5, 6}, 5: {6}, 6: {5}}),
        # Either all clocks were corrected, or the serial numbers have restarted.
        ([chain(20), chain(1, 6)], {20: {1, 6}, 1: {6, 20}, 6: {20}}),
    ],
)
def test_a_state_is_later_if_it_may_have_saved_the_users_later(chains, later):
    states = [Chain(each.links[: link.number + 1]) for each in chains for link in each.links]
    found = {hour_of(each.last): later_links(series(chains), each) for each in states}
    assert {hour: set(map(hour_of, links)) for hour, links in found.items()} == later


def test_cuts_and_serial_numbers_outvote_the_clock_of_a_machine():
    ahead, corrected = chain(20), chain(5)
    ahead.last.manifest.cut = at(1).isoformat()
    assert later_links(series([ahead, corrected]), corrected) == []


@pytest.mark.parametrize(
    ("backups", "count"),
    [
        ([chain(5, 9, fault=LOST)], 1),
        ([chain(5), chain(9, fault=LOST)], 1),
        ([chain(1, fault=LOST), chain(5)], 1),
        ([chain(5), 9], 1),
        ([1, chain(5), chain(9, fault=LOST, cluster="other")], 0),
    ],
)
def test_a_lost_state_that_may_hold_revocations_causes_a_warning(backups, count):
    warnings = []
    assert state_at(series(backups), at(5), at(23), warnings.append).fault is None
    assert ["revocations" in each and LOST.file in each for each in warnings] == [True] * count


def test_serial_numbers_order_backups_that_started_in_the_same_second():
    damaged, intact = chain(5, problem="not a cut", fault=LOST), chain(5)
    assert not state_at(series([damaged, intact]), at(9), at(23), print).fault
    assert state_at(series([intact, damaged]), at(9), at(23), print).fault
