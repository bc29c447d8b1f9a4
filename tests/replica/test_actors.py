"""An actor of a large value is continued only on a record that has its latest change."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from dynamo_py.causality import Minter
from dynamo_py.storage.replica.actors import (
    REMEMBERED_MAX,
    SMALL_ENTRIES_MAX,
    LatestChange,
    TypeActors,
)

KEY, LARGE = b"b\0k", SMALL_ENTRIES_MAX + 1


def state_with(times):
    return SimpleNamespace(seen=lambda actor: times.get(actor, 0))


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("seen", "is_continued"), [(20, True), (10, False), (30, False)])
def test_only_the_latest_change_is_continued(seen, is_continued, is_restarted):
    actors = TypeActors(Minter(random.Random(1)))
    actor = actors.actor_for(0, KEY, state_with({}))
    actors.end_change(KEY, LatestChange(actor, 20, LARGE))
    if is_restarted:
        latest, actors = actors.retire(), TypeActors(Minter(random.Random(2)))
        actors.inherit(latest)
    assert (actors.actor_for(0, KEY, state_with({actor: seen})) == actor) is is_continued


def test_a_change_of_a_value_that_has_shrunk_ends_its_entry():
    actors = TypeActors(Minter(random.Random(1)))
    actors.end_change(KEY, LatestChange(1, 20, LARGE))
    actors.end_change(KEY, LatestChange(1, 30, 1))
    assert actors.retire() == {}


def test_the_largest_values_stay_remembered():
    actors = TypeActors(Minter(random.Random(1)))
    actors.end_change(KEY, LatestChange(1, 20, LARGE + 1))
    for number in range(2 * REMEMBERED_MAX):
        actors.end_change(b"b\0%d" % number, LatestChange(1, 30, LARGE))
    latest = actors.retire()
    assert LatestChange(1, 20, LARGE + 1) in latest.values()
    assert len(latest) <= REMEMBERED_MAX
    assert not any(b"b\0k" in name for name in latest)
