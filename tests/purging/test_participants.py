"""A purge asks every member that may have a record of its partition."""

from __future__ import annotations

from dynamo_py.background.purging.participants import participants
from dynamo_py.background.purging.tombstones.safety import assert_others_have_no_records
from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import UP, ClusterView, NodeView, Placement
from dynamo_py.storage.replica.roster.masks import encode_mask, mask_of
from dynamo_py.storage.replica.roster.roster import RosterSnapshot
from dynamo_py.wire.peer.membership import MemberEntry, TableEntry
from dynamo_py.wire.peer.roster import RosterListing
from planted_bugs import with_planted_bugs
from ring import Ring

NODES = [bytes([k + 1]) * 16 for k in range(16)]
"""Node k owns token k."""
NEIGHBOURS = set(NODES[:12])
"""The neighbourhood of partition 0."""
LISTED, OLD, WITHDRAWN, NEW = NODES[12:]


def participants_of_partition_0(listed):
    """Return the participants for a roster, given as the partitions that each node lists."""
    table = OwnershipTable([TableEntry(token, 0, 1, node) for token, node in enumerate(NODES)])
    entries = [
        MemberEntry(node, 1, MEMBER, f"n{k}", 1, "", joined_with_roster=node != OLD)
        for k, node in enumerate(NODES)
    ]
    nodes = {each.node: NodeView(each.node, each.name, "", 1, MEMBER, UP, "") for each in entries}
    listings = {
        node: RosterListing(node, 1, encode_mask(mask_of(partitions)), 0)
        for node, partitions in listed.items()
    }
    placement = Placement(table, Ring(table.owners, 3))
    roster = RosterSnapshot(listings, 1)
    view = ClusterView(
        NODES[0], "c", b"c" * 16, placement, MemberMap(entries), nodes, roster=roster
    )
    found = participants(view, 0)
    assert_others_have_no_records(view, 0, asked=found)
    return found


@with_planted_bugs
def test_all_members_take_part_without_a_roster():
    assert participants_of_partition_0({}) == set(NODES)


@with_planted_bugs
def test_neighbours_listed_members_and_old_members_take_part():
    found = participants_of_partition_0({LISTED: [0, 1], WITHDRAWN: [1]})
    assert found == NEIGHBOURS | {LISTED, OLD}
