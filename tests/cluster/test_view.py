"""A placement digest changes exactly when what decides the primaries does."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import DOWN, SUSPECT, UP, ClusterView, NodeView, Placement
from dynamo_py.wire.peer.membership import TableEntry
from ring import Ring

Q, N = 16, 3
NODES = [bytes([k + 1]) * 16 for k in range(5)]
owners_of_all = st.lists(st.sampled_from(NODES), min_size=Q, max_size=Q)


def placed(owners, *, version=1, zones=None, machines=None) -> Placement:
    table = OwnershipTable([TableEntry(t, 0, version, owner) for t, owner in enumerate(owners)])
    return Placement(table, Ring(tuple(owners), N, zones or {}, machines or {}))


def changed(placement, token, receiver) -> Placement:
    entry = placement.table.entries[token]
    table = placement.table.merged([entry._replace(version=entry.version + 1, owner=receiver)])
    return Placement(table, Ring(table.owners, N))


@given(owners_of_all, st.integers(0, Q - 1), st.sampled_from(NODES))
def test_a_placement_digest_changes_exactly_when_a_deciding_entry_does(owners, token, receiver):
    before = placed(owners)
    after = changed(before, token, receiver)
    for partition in range(Q):
        same_entries = before.deciding_entries(partition) == after.deciding_entries(partition)
        assert (before.digest(partition) == after.digest(partition)) == same_entries
        if token in before.preference_list(partition).walked:
            assert not same_entries


@given(owners_of_all, st.integers(0, Q - 1), st.sampled_from(NODES))
def test_equal_placement_digests_mean_equal_primaries(owners, token, receiver):
    before = placed(owners)
    after = changed(before, token, receiver)
    for partition in range(Q):
        if before.digest(partition) == after.digest(partition):
            was, now = before.preference_list(partition), after.preference_list(partition)
            assert was.primaries == now.primaries


def test_zones_that_change_a_primary_change_the_placement_digest():
    a, b, c, d, _ = NODES
    owners = [a, b, c, d] * 4
    one = placed(owners, zones={a: "x", b: "x", c: "y", d: "z"})
    other = placed(owners, zones={a: "x", b: "y", c: "x", d: "z"})
    assert one.deciding_entries(0) == other.deciding_entries(0)
    assert one.preference_list(0).primaries != other.preference_list(0).primaries
    assert one.digest(0) != other.digest(0)


@given(owners_of_all)
def test_a_placement_digest_is_never_0_which_means_any(owners):
    placement = placed(owners)
    assert all(placement.digest(partition) for partition in range(Q))


def view_of(states) -> ClusterView:
    nodes = {
        node: NodeView(node, f"n{k + 1}", "", 1, MEMBER, state, f"host:{k + 1}")
        for k, (node, state) in enumerate(zip(NODES, states, strict=False))
    }
    up = frozenset(node for node, seen in nodes.items() if seen.state != DOWN)
    owners = [NODES[t % len(states)] for t in range(Q)]
    return ClusterView(NODES[0], "c", b"c" * 16, placed(owners), MemberMap(), nodes, up)


def test_a_suspected_member_counts_as_up():
    view = view_of([UP, SUSPECT, DOWN])
    assert [view.is_up(node) for node in NODES[:3]] == [True, True, False]
    assert [seen.node for seen in view.others_up] == [NODES[1]]


def test_an_unknown_node_is_named_by_its_id_and_has_no_address():
    view = view_of([UP])
    assert view.name_of(NODES[3]) == NODES[3].hex()
    assert view.address_of(NODES[3]) == ""
    assert not view.is_up(NODES[3])
    assert view.named("n9") is None


def test_a_member_is_found_by_its_name():
    view = view_of([UP, UP])
    found = view.named("n2")
    assert found is not None
    assert found.node == NODES[1]
    assert view.address_of(found.node) == "host:2"


@pytest.mark.parametrize(
    ("machines", "zones", "places"),
    [
        ("", "", ""),
        ("1123", "", ""),
        ("1122", "", "2 machines"),
        ("1111", "xxxx", "1 machine"),
        ("", "xxyy", "2 zones"),
        ("1123", "xxyy", "2 zones"),
    ],
)
def test_replicas_that_have_to_share_machines_or_zones_are_reported(machines, zones, places):
    owners = [NODES[t % 4] for t in range(Q)]
    labels = [dict(zip(NODES, kind, strict=False)) for kind in (machines, zones)]
    placement = placed(owners, machines=labels[0], zones=labels[1])
    view = ClusterView(NODES[0], "c", b"c" * 16, placement, MemberMap(), {})
    reported = " ".join(view.placement_warnings())
    assert reported.startswith(f"the 3 replicas of each key are on {places}:" if places else "")
    assert bool(reported) == bool(places)
