"""A change of a machine covers exactly its nodes, and the safety checks count machines."""

from __future__ import annotations

from collections import Counter

import pytest

from dynamo_py.cluster.changes.machines import stage_departure, stage_replacement
from dynamo_py.cluster.changes.staging import MemberStatus, commit, refuse_unsafe
from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.errors import WrongState
from dynamo_py.wire.machine_names import MachineName, find_machine
from dynamo_py.wire.peer.membership import MemberEntry


def machine(name: str, processes: int, **fields) -> list[MemberEntry]:
    """Return the entries of a machine that has no ``machine`` setting."""
    nodes = {name: ""} | {f"{name}-{number}": name for number in range(2, processes + 1)}
    return [
        MemberEntry(node.encode(), 1, MEMBER, node, 1, "", machine=label)._replace(**fields)
        for node, label in nodes.items()
    ]


def waiting(name: str, processes: int) -> list[MemberEntry]:
    return machine(name, processes, state=JOINING, staged=MEMBER)


def cluster(names: str, processes: int = 2) -> MemberMap:
    return MemberMap(entry for name in names for entry in machine(name, processes))


@pytest.mark.parametrize("state", [LEAVING, REMOVED])
def test_a_departure_covers_the_nodes_that_have_not_departed_yet(state):
    members = cluster("abc", 3)
    for expected in (["c", "c-2", "c-3"], ["c-2", "c-3"], ["c-3"], []):
        entries = stage_departure(members, "c", state)
        assert [entry.name for entry in entries] == expected
        members = members.merged(commit(entries[:1]))


@pytest.mark.parametrize("name", ["", "c-2", "C", "main/", "west/c"])
def test_a_name_that_no_machine_has_selects_no_node(name):
    with pytest.raises(WrongState, match="its machines are a, b, c"):
        stage_departure(cluster("abc"), name, REMOVED)


def test_swapped_machines_do_not_lead_to_the_removal_of_the_new_one():
    with pytest.raises(WrongState, match="machine d waits to join: name the dead machine first"):
        stage_replacement(cluster("abc").merged(waiting("d", 2)), "d", "c")


def test_a_name_that_two_regions_use_needs_its_region():
    machines = [MachineName("east", "a"), MachineName("west", "a")]
    with pytest.raises(WrongState, match="give east/a or west/a"):
        find_machine(machines, "a")
    assert find_machine(machines, "west/a") == machines[1]


@pytest.mark.parametrize(("old", "new"), [(1, 1), (8, 8), (8, 3), (3, 8)])
def test_all_new_nodes_join_and_succeed_the_old_nodes_evenly(old, new):
    before = cluster("abc", old).merged(waiting("d", new) + waiting("e", 1))
    after = before.merged(commit(stage_replacement(before, "c", "d")))
    assert Counter(e.name[0] for e in after.entries if e.state == MEMBER) == Counter(
        a=old, b=old, d=new
    )
    successors = [entry.successor for entry in after.entries if entry.state == REMOVED]
    counts = [successors.count(entry.node) for entry in waiting("d", new)]
    assert sum(counts) == old
    assert max(counts) - min(counts) <= 1
    assert stage_replacement(after, "c", "d") == []
    (late,) = stage_replacement(after.merged(waiting("d", new + 1)), "c", "d")
    assert late.name == f"d-{new + 1}"
    with pytest.raises(WrongState, match="e has not replaced it"):
        stage_replacement(after, "c", "e")


@pytest.mark.parametrize(
    ("new", "why"), [("c", "itself"), ("a", "no node of machine a waits"), ("x", "no machine 'x'")]
)
def test_only_another_machine_that_waits_to_join_is_a_replacement(new, why):
    with pytest.raises(WrongState, match=why):
        stage_replacement(cluster("abcd"), "c", new)


def check_removal(members, removed, *, down="", sharing="", copying="", replicas=3):
    """Check a removal. Only the nodes in ``sharing`` have a partition in common."""
    status = {}
    for number, entry in enumerate(members.present, 1):
        is_up = entry.name not in f"{removed} {down}".split()
        incomplete = int(entry.name in copying.split()) if is_up else None
        partition = 0 if entry.name in sharing.split() else number
        status[entry.node] = MemberStatus(is_up, incomplete, frozenset([partition]))
    gone = [e._replace(state=REMOVED) for e in members.present if e.name in removed.split()]
    refuse_unsafe(members, members.merged(gone), replicas=replicas, status=status)


def test_the_nodes_of_one_machine_are_one_failure():
    check_removal(cluster("abcd"), "a a-2")
    check_removal(cluster("abcd"), "a", down="a-2")
    check_removal(cluster("abcdefg"), "a a-2 b b-2", replicas=5)
    check_removal(cluster("abc", 3), "a", down="a-2", sharing="a a-2", replicas=5)


def test_the_successor_of_one_node_does_not_block_the_removal_of_the_next():
    members = cluster("abcd", 3).merged(machine("a", 1, state=REMOVED, successor=b"d"))
    check_removal(members, "a-2", down="a-3", copying="d")
    with pytest.raises(WrongState, match="d has 1 incomplete"):
        check_removal(members, "a-2", copying="d")  # The machine is not dead.


@pytest.mark.parametrize(
    ("members", "removed", "facts", "why"),
    [
        (cluster("abc"), "a a-2", {}, "2 machines would be left"),
        (cluster("abcde"), "a b", {}, "only copies"),
        (cluster("abcd"), "a a-2", {"sharing": "a a-2"}, "only copies"),
        (cluster("abcd"), "a a-2", {"down": "b"}, "b does not answer"),
        (cluster("abcd"), "a a-2", {"copying": "b"}, "b has 1 incomplete"),
        (cluster("abcd"), "a", {"down": "a-2", "sharing": "a a-2"}, "a-2 does not answer"),
        (cluster("ab", 4).merged(waiting("c", 1)), "a a-2", {}, "only copies"),
        (cluster("ab", 4), "a", {"down": "a-2"}, "a-2 does not answer"),
    ],
)
def test_a_removal_that_can_lose_data_is_rejected(members, removed, facts, why):
    with pytest.raises(WrongState, match=why):
        check_removal(members, removed, **facts)
