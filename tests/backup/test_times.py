"""The order of overlapping backups, which determines the revocations that a restore respects."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.chains.times import UnreadableBackup, links_in_order, state_at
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


@pytest.mark.parametrize(
    ("chains", "hours"),
    [
        ([chain(1, 6), chain(5, problem="not a cut")], [1, 5, 6, 5]),
        ([chain(1, 6), chain(5, problem=WAS_RESUMED)], [1, 5, 6, 5]),
        ([chain(20), chain(1, 6), chain(5)], [20, 1, 5, 6]),  # The clock was corrected.
    ],
)
def test_states_are_ordered_by_the_time_at_which_they_saved_the_users(chains, hours):
    links = links_in_order(chains)
    assert [datetime.fromisoformat(link.manifest.began).hour for link in links] == hours


@pytest.mark.parametrize(
    ("backups", "count"),
    [
        ([chain(5, 9, fault=LOST)], 1),
        ([chain(5), chain(9, fault=LOST)], 1),
        ([chain(1, fault=LOST), chain(5)], 1),
        ([chain(5), UnreadableBackup(at(9), LOST)], 1),
        ([UnreadableBackup(at(1), LOST), chain(5), chain(9, fault=LOST, cluster="other")], 0),
    ],
)
def test_a_lost_state_that_may_hold_revocations_causes_a_warning(backups, count):
    warnings = []
    assert state_at(backups, at(5), at(23), warnings.append).fault is None
    assert ["revocations" in each and LOST.file in each for each in warnings] == [True] * count
