"""The plan of a change, compared with a count by hand and with the two rings."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

import ring
from dynamo_py.cluster.changes.planning import ClusterLayout, plan_of
from dynamo_py.cluster.changes.staging import after_commit, claimants, owners_for_claim
from dynamo_py.cluster.maps.members import JOINING, MEMBER, REMOVED, MemberMap
from dynamo_py.wire.client.members import Plan, PlanMove, PlanNode
from dynamo_py.wire.peer.membership import MemberEntry

A, B, C, D = (letter * 16 for letter in (b"a", b"b", b"c", b"d"))


def entry(node: bytes, state: str = MEMBER, **fields) -> MemberEntry:
    return MemberEntry(node, 1, state, node[:1].decode(), 1, "")._replace(**fields)


def plan(
    members: MemberMap, owners: tuple[bytes, ...], replicas: int = 2, sizes=None
) -> tuple[Plan, ClusterLayout, ClusterLayout]:
    after = after_commit(members)
    target = ring.claim(owners_for_claim(owners, after), claimants(after), replicas)
    layouts = ClusterLayout(members, owners, replicas), ClusterLayout(after, target, replicas)
    made = plan_of(*layouts, sizes or {}, staged=["staged"], problem="problem", silent=["silent"])
    return made, *layouts


def test_a_plan_lists_nodes_and_moves():
    members = MemberMap([entry(A, zone="z"), entry(B, JOINING, staged=MEMBER)])
    before, after = (
        ClusterLayout(members, (A, A), 1),
        ClusterLayout(after_commit(members), (A, B), 1),
    )
    made = plan_of(before, after, {0: 10, 1: 32}, staged=["b joins"], problem="", silent=[])
    assert made == Plan(
        ["b joins"],
        [
            PlanNode("a", "z", 1, MEMBER, MEMBER, 2, 1, 42, 10),
            PlanNode("b", "b", 1, JOINING, MEMBER, 0, 1, 0, 32),
        ],
        [PlanMove(1, "a", "b", 32)],
        1,
        32,
        0,
        2,
        1,
        2,
        2,
        "",
        [],
    )


def test_an_unknown_size_is_not_counted_as_0():
    members = MemberMap([entry(A), entry(B, JOINING, staged=MEMBER)])
    before, after = (
        ClusterLayout(members, (A, A), 1),
        ClusterLayout(after_commit(members), (A, B), 1),
    )
    made = plan_of(before, after, {0: 10}, staged=[], problem="", silent=[])
    assert (made.bytes, made.unsized, made.moves[0].bytes) == (0, 1, -1)
    assert [(node.bytes, node.bytes_after) for node in made.nodes] == [(-1, 10), (0, -1)]


def test_a_removed_node_is_listed_only_while_it_owns_tokens():
    members = MemberMap([entry(A), entry(B), entry(C, REMOVED), entry(D, REMOVED)])
    made, *_ = plan(members, (A, B, A, C))
    assert [node.name for node in made.nodes] == ["a", "b", "c"]
    assert [(move.giver, move.token) for move in made.moves] == [("c", 3)]


def test_staged_changes_problem_and_silent_members_are_copied_into_the_plan():
    made, *_ = plan(MemberMap([entry(A)]), (A, A))
    assert (made.staged, made.problem, made.silent) == (["staged"], "problem", ["silent"])
    assert (made.moves, made.copies) == ([], 0)


def test_partitions_whose_replicas_are_in_different_zones_are_counted():
    members = MemberMap([entry(A, zone="x"), entry(B, zone="x")])
    made, *_ = plan(members, (A, B))
    assert (made.zones, made.spread, made.partitions, made.replicas) == (1, 0, 2, 2)
    members = MemberMap([entry(A, zone="x"), entry(B, zone="y")])
    made, *_ = plan(members, (A, B))
    assert (made.zones, made.spread) == (2, 2)


@given(
    st.lists(st.sampled_from([A, B, C, D]), min_size=8, max_size=8),
    st.lists(st.sampled_from(["", "leaving", "removed"]), min_size=3, max_size=3),
    st.integers(1, 3),
)
def test_copies_and_bytes_are_the_difference_between_the_two_rings(owners, staged, replicas):
    entries = [entry(n, staged=s) for n, s in zip((A, B, C), staged, strict=True)]
    members = MemberMap([*entries, entry(D, zone="z")])
    sizes = {partition: 1 << partition for partition in range(8)}
    made, before, after = plan(members, tuple(owners), replicas, sizes)
    copies = size = 0
    for partition in range(8):
        was = ring.preference_list(before.ring(), partition).primaries
        will = ring.preference_list(after.ring(), partition).primaries
        copies += len(set(will) - set(was))
        size += len(set(will) - set(was)) * sizes[partition]
    assert (made.copies, made.bytes, made.unsized) == (copies, size, 0)
    by_name = {node.name: node for node in made.nodes}
    assert sum(node.tokens_after for node in made.nodes) == 8
    for move in made.moves:
        assert before.owners[move.token][:1].decode() == move.giver
        assert after.owners[move.token][:1].decode() == move.receiver
    assert sum(node.bytes_after for node in by_name.values()) == sum(
        len(ring.preference_list(after.ring(), p).primaries) * sizes[p] for p in range(8)
    )
