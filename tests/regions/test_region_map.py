"""Merging the regions and their members."""

from __future__ import annotations

from random import Random

import pytest

from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.regions import ACTIVE, LEAVING, ONE_REGION, REMOVED
from dynamo_py.wire.peer.membership import MemberEntry
from dynamo_py.wire.region_entries import VersionedCount

US = ONE_REGION.new_entry("us", 3)
NODE = MemberEntry(b"n" * 16, 1, MEMBER, "n", 1, "", region=US.id)


@pytest.mark.parametrize("seed", range(20))
def test_the_order_of_merges_does_not_matter(seed):
    random = Random(seed)
    changes = [
        (
            [NODE._replace(version=random.randrange(3))],
            [
                US._replace(
                    state=random.choice([ACTIVE, LEAVING, REMOVED]),
                    reopened=random.randrange(2),
                    is_partial=random.random() < 0.2,
                    target=VersionedCount(random.randrange(2), random.randint(1, 5)),
                )
            ],
        )
        for _ in range(4)
    ]
    results = []
    for _ in range(5):
        merged = MemberMap()
        for members, regions in random.sample(changes, len(changes)):
            merged = merged.merged(members, regions=regions)
        results.append(merged)
    assert all(each.regions.entries == merged.regions.entries for each in results)
    assert all(each.present == merged.present for each in results)
    for each in results:  # The entries of removed members agree after one exchange.
        assert each.merged(merged.entries).digest == merged.merged(each.entries).digest


def test_a_node_that_a_lost_region_has_admitted_is_removed_even_if_the_name_is_reused():
    members = MemberMap().merged([], regions=[US._replace(state=REMOVED)])
    members = members.merged([], regions=[members.regions.new_entry("us", 3)])
    assert members.merged([NODE], regions=[US]).is_removed(NODE.node)
