"""A node's own copy, for clients that compare two: when it counts towards their quorum."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties


def counts(world) -> bool:
    return world.copy().placement_digest != 0


async def test_copies_are_compared_by_the_digests_of_their_records(world, autojump_clock):
    assert (world.copy().record, world.copy().digest) == (None, 0)
    assert counts(world), "that there is no value is an answer, too"
    world[0].record = world.record(b"v", 1)
    one = world.copy()
    assert (one.node, one.record) == ("n0", world[0].record)
    only_digest = world.copy(with_record=False)
    assert (only_digest.record, only_digest.digest) == (None, one.digest)
    world[0].record = world.record(b"w", 1)
    assert world.copy().digest not in (0, one.digest)


async def test_a_copy_that_may_lack_writes_does_not_count(world, autojump_clock):
    world[0].complete = False
    assert not counts(world)


async def test_no_copy_counts_while_a_primary_that_is_up_lacks_hints(world, autojump_clock):
    view, other = world.view, world.view.route(0).primaries[1]
    world.view = replace(view, hinted=frozenset({other}))
    assert not counts(world)
    world.view = replace(view, hinted=frozenset({other}), up=view.up - {other})
    assert counts(world)


async def test_only_the_copy_of_a_primary_counts(make_world, autojump_clock):
    assert not counts(make_world(me=4))


@pytest.mark.parametrize(("n", "is_so"), [(1, False), (2, True), (3, True), (4, False)])
async def test_copies_count_where_two_are_a_majority(make_world, n, is_so, autojump_clock):
    assert counts(make_world(n=n)) == is_so


@pytest.mark.parametrize(
    ("quorums", "is_so"),
    [({"r": 1}, False), ({"r": 2}, True), ({"r": 3}, False), ({"pr": 2}, True), ({"pr": 3}, False)],
)
async def test_copies_count_where_the_bucket_asks_for_two(world, quorums, is_so, autojump_clock):
    entry = BucketEntry("b", 1, BucketProperties(**quorums))
    world.view = replace(world.view, buckets=BucketMap([entry]))
    assert counts(world) == is_so
