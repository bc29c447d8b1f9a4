"""Members are changed in stages; unsafe changes are refused; a network split undoes no commit."""

from __future__ import annotations

from functools import reduce

import pytest
from hypothesis import given
from hypothesis import strategies as st

import ring
from dynamo_py.cluster.changes.staging import (
    MemberStatus,
    StateRequest,
    after_commit,
    claimants,
    clear,
    commit,
    owners_for_claim,
    refuse_no_holders,
    refuse_unsafe,
    stage,
    staged_changes,
)
from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.errors import WrongState
from dynamo_py.wire.peer.membership import MemberEntry

N1, N2, N3, N4, N5 = (bytes([i]) * 16 for i in range(1, 6))
UP = MemberStatus(is_up=True, incomplete=0)
DOWN = MemberStatus(is_up=False, incomplete=None)


def member(node: bytes, state: str = MEMBER, **fields) -> MemberEntry:
    return MemberEntry(node, 1, state, f"n{node[0]}", 1, "")._replace(**fields)


def map_of(*entries: MemberEntry) -> MemberMap:
    return MemberMap(entries)


FOUR = map_of(*map(member, (N1, N2, N3, N4)))
WAITING = FOUR.merged([member(N5, JOINING, staged=MEMBER)])


def with_staged(members: MemberMap, *changes: StateRequest) -> MemberMap:
    return reduce(lambda known, change: known.merged(stage(known, change)), changes, members)


def refuse(members: MemberMap, change: StateRequest, **status: MemberStatus) -> None:
    """Raise unless ``change`` may be committed; members not in ``status`` are up."""
    known = {entry.node: status.get(entry.name, UP) for entry in members.present}
    after = members.merged(commit(stage(members, change)))
    refuse_no_holders(after)
    refuse_unsafe(members, after, replicas=3, status=known)


# --- staging, committing, clearing ----------------------------------------------------------------


def test_staged_changes_are_made_by_the_commit():
    members = with_staged(WAITING, StateRequest(LEAVING, "n1"), StateRequest(REMOVED, "n2"))
    assert [entry.state for entry in members.present] == [MEMBER] * 4 + [JOINING]
    assert staged_changes(members) == ["n1 leaves", "n2 is removed", "n5 joins"]
    after = after_commit(members)
    assert [entry.state for entry in after.entries] == [LEAVING, REMOVED, MEMBER, MEMBER, MEMBER]
    assert staged_changes(after) == []


def test_a_successor_that_waits_to_join_joins_with_the_same_commit():
    waiting = FOUR.merged([member(N5, JOINING)])
    members = with_staged(waiting, StateRequest(REMOVED, "n2", successor="n5"))
    assert staged_changes(members) == ["n2 is replaced by n5", "n5 joins"]
    assert owners_for_claim([N1, N2], members) == (N1, N2)
    assert owners_for_claim([N1, N2], after_commit(members)) == (N1, N5)
    assert N5 in claimants(after_commit(members))


def test_a_clear_discards_staged_changes_and_removes_nodes_that_wait_to_join():
    members = with_staged(WAITING, StateRequest(LEAVING, "n1"))
    cleared = members.merged(clear(members))
    assert staged_changes(cleared) == []
    assert cleared.present[0].state == MEMBER
    entry = cleared.get(N5)
    assert entry is not None
    assert entry.state == REMOVED


def test_a_node_that_waits_to_join_is_removed_at_once_if_it_is_to_leave():
    for state in (LEAVING, REMOVED):
        (entry,) = commit(stage(WAITING, StateRequest(state, "n5")))
        assert entry.state == REMOVED
    refuse(WAITING, StateRequest(LEAVING, "n5"))


def test_a_change_that_is_made_or_staged_already_is_refused():
    members = with_staged(FOUR, StateRequest(LEAVING, "n1"))
    with pytest.raises(WrongState, match="n1 is staged to leave already"):
        stage(members, StateRequest(LEAVING, "n1"))
    assert staged_changes(with_staged(members, StateRequest(REMOVED, "n1"))) == ["n1 is removed"]
    with pytest.raises(WrongState, match="n1 is leaving already"):
        stage(after_commit(members), StateRequest(LEAVING, "n1"))
    with pytest.raises(WrongState, match="n1 is a member already"):
        stage(FOUR, StateRequest(MEMBER, "n1"))


def test_a_leaving_node_can_become_a_member_again():
    leaving = after_commit(with_staged(FOUR, StateRequest(LEAVING, "n1")))
    again = after_commit(with_staged(leaving, StateRequest(MEMBER, "n1")))
    assert N1 in claimants(again)
    assert again.merged(leaving.entries) is again
    assert N1 not in claimants(after_commit(with_staged(again, StateRequest(LEAVING, "n1"))))


def test_a_side_that_does_not_know_of_a_leaving_does_not_undo_it():
    """Not even by staging and clearing many changes on its side of a network split."""
    leaving = after_commit(with_staged(FOUR, StateRequest(LEAVING, "n1")))
    other = FOUR
    for _ in range(5):
        other = with_staged(other, StateRequest(REMOVED, "n1"))
        other = other.merged(clear(other))
    assert other.merged(leaving.entries).entries == leaving.entries


def test_a_removal_wins_over_becoming_a_member_again():
    leaving = after_commit(with_staged(FOUR, StateRequest(LEAVING, "n1")))
    left = after_commit(with_staged(leaving, StateRequest(REMOVED, "n1")))
    again = after_commit(with_staged(leaving, StateRequest(MEMBER, "n1")))
    assert again.merged(left.entries).entries == left.merged(again.entries).entries == left.entries


def test_an_unknown_node_is_refused_with_the_names_of_the_present_ones():
    gone = after_commit(with_staged(FOUR, StateRequest(REMOVED, "n4")))
    for name in ("n4", "n9"):
        with pytest.raises(WrongState, match=f"no node '{name}': its nodes are n1, n2, n3"):
            stage(gone, StateRequest(LEAVING, name))


def test_a_successor_must_be_another_node_that_stays_and_takes_tokens():
    with pytest.raises(WrongState, match="cannot replace itself"):
        stage(FOUR, StateRequest(REMOVED, "n1", successor="n1"))
    with pytest.raises(WrongState, match="it is to leave the cluster itself"):
        stage(
            with_staged(FOUR, StateRequest(LEAVING, "n2")),
            StateRequest(REMOVED, "n1", successor="n2"),
        )
    light = FOUR.merged([member(N2, weight=0, version=2)])
    with pytest.raises(WrongState, match="its weight is 0"):
        stage(light, StateRequest(REMOVED, "n1", successor="n2"))


# --- what is refused ------------------------------------------------------------------------------


def test_a_change_that_leaves_fewer_members_than_replicas_is_refused():
    three = map_of(*map(member, (N1, N2, N3)))
    for state, status in ((LEAVING, UP), (REMOVED, DOWN)):
        with pytest.raises(WrongState, match="2 members would be left, and 3 replicas"):
            refuse(three, StateRequest(state, "n3"), n3=status)
    refuse(FOUR, StateRequest(LEAVING, "n3"))
    refuse(FOUR, StateRequest(REMOVED, "n3"), n3=DOWN)


def test_a_node_without_weight_may_leave_even_then():
    members = map_of(member(N1), member(N2), member(N3, weight=0))
    refuse(members, StateRequest(LEAVING, "n3"))


def test_the_last_member_that_holds_data_cannot_leave():
    alone = map_of(member(N1))
    with pytest.raises(WrongState, match="no member would be left"):
        refuse_no_holders(after_commit(with_staged(alone, StateRequest(LEAVING, "n1"))))


def test_a_node_may_be_replaced_if_that_keeps_the_number_of_members():
    three = map_of(*map(member, (N1, N2, N3)), member(N4, JOINING, staged=MEMBER))
    refuse(three, StateRequest(REMOVED, "n3", successor="n4"), n3=DOWN)


def test_a_node_that_is_up_cannot_be_removed_and_one_that_is_down_cannot_leave():
    with pytest.raises(WrongState, match="n4 is up: let it leave"):
        refuse(FOUR, StateRequest(REMOVED, "n4"))
    with pytest.raises(WrongState, match="n4 is down, and cannot give its data away"):
        refuse(FOUR, StateRequest(LEAVING, "n4"), n4=DOWN)


def test_no_node_is_removed_while_others_may_need_its_data():
    with pytest.raises(WrongState, match="n1 has 2 incomplete copies"):
        refuse(
            FOUR, StateRequest(REMOVED, "n4"), n4=DOWN, n1=MemberStatus(is_up=True, incomplete=2)
        )
    with pytest.raises(WrongState, match="n1 does not answer"):
        refuse(FOUR, StateRequest(REMOVED, "n4"), n4=DOWN, n1=DOWN)
    refuse(WAITING, StateRequest(REMOVED, "n4"), n4=DOWN, n5=DOWN)
    refuse(FOUR, StateRequest(LEAVING, "n4"), n1=MemberStatus(is_up=True, incomplete=2))


def test_a_removal_can_be_staged_while_copies_are_incomplete():
    after = after_commit(with_staged(FOUR, StateRequest(REMOVED, "n4")))
    status = {N1: MemberStatus(is_up=True, incomplete=2), N2: UP, N3: UP, N4: DOWN}
    refuse_unsafe(FOUR, after, replicas=3, status=status, is_commit=False)


def test_nodes_that_may_have_the_only_copies_are_not_removed_together():
    five = WAITING.merged([member(N5, version=2)])
    after = after_commit(
        with_staged(five, StateRequest(REMOVED, "n4"), StateRequest(REMOVED, "n5"))
    )
    status = {**dict.fromkeys((N1, N2, N3), UP), N4: DOWN, N5: DOWN}
    with pytest.raises(WrongState, match="n4, n5 may have the only copies of some writes"):
        refuse_unsafe(five, after, replicas=3, status=status)


# --- successors -----------------------------------------------------------------------------------


def test_the_last_of_several_successors_takes_the_place():
    members = map_of(
        member(N1, REMOVED, successor=N2),
        member(N2, REMOVED, successor=N3),
        member(N3),
        member(N4, REMOVED),
    )
    assert owners_for_claim([N1, N2, N3, N4], members) == (N3, N3, N3, N4)


def test_nodes_that_replaced_each_other_keep_their_tokens_for_the_claim():
    members = map_of(member(N1, REMOVED, successor=N2), member(N2, REMOVED, successor=N1))
    assert owners_for_claim([N1, N2], members) == (N1, N2)


# --- properties of all sequences of changes -------------------------------------------------------

names = st.sampled_from(["n1", "n2", "n3", "n4", "n5"])
changes = st.builds(
    StateRequest, st.sampled_from([MEMBER, LEAVING, REMOVED]), names, st.just("") | names
)
steps = st.lists(changes | st.sampled_from(["commit", "clear"]), max_size=6)


def after_steps(members: MemberMap, steps_taken) -> tuple[MemberMap, list[MemberEntry]]:
    """The map after ``steps_taken``, and the entries that were committed on the way."""
    committed: list[MemberEntry] = []
    for step in steps_taken:
        if step == "commit":
            made = commit(members.present)
            committed += made
        elif step == "clear":
            made = clear(members)
        else:
            try:
                made = stage(members, step)
            except WrongState:
                continue
        members = members.merged(made)
    return members, committed


STEP_OF = {JOINING: 0, MEMBER: 1, LEAVING: 2, REMOVED: 3}


@given(st.lists(steps, min_size=1, max_size=4), st.permutations(range(4)))
def test_what_each_side_of_a_network_split_committed_holds_after_merging_in_any_order(sides, order):
    met = [after_steps(WAITING, side) for side in sides]
    maps = [known for known, _ in met]
    united = reduce(lambda one, other: one.merged(other.entries), maps)
    shuffled = [maps[i] for i in order if i < len(maps)]
    assert reduce(lambda one, other: one.merged(other.entries), shuffled).entries == united.entries
    for entry in (entry for _, committed in met for entry in committed):
        held = united.get(entry.node)
        assert held is not None
        assert held.taken_back >= entry.taken_back or held.state == REMOVED
        if held.taken_back == entry.taken_back or REMOVED in (held.state, entry.state):
            assert STEP_OF[held.state] >= STEP_OF[entry.state], "no committed state is undone"


@given(steps)
def test_a_commit_leaves_nothing_to_commit(steps_taken):
    members, _ = after_steps(WAITING, steps_taken)
    after = after_commit(members)
    assert commit(after.present) == []
    assert after_commit(after) is after


@given(steps, st.lists(st.sampled_from([N1, N2, N3, N4, N5]), min_size=1, max_size=8))
def test_a_staged_change_changes_no_claim(steps_taken, owners):
    members, _ = after_steps(WAITING, steps_taken)
    for change in (change for change in steps_taken if isinstance(change, StateRequest)):
        try:
            after = members.merged(stage(members, change))
        except WrongState:
            continue
        assert claimants(after) == claimants(members)
        assert owners_for_claim(owners, after) == owners_for_claim(owners, members)


@given(steps)
def test_every_change_makes_newer_entries(steps_taken):
    members = WAITING
    for step in steps_taken:
        after, _ = after_steps(members, [step])
        changed = [entry for entry in after.entries if entry != members.get(entry.node)]
        assert all(
            entry.version > held.version
            for entry in changed
            if (held := members.get(entry.node)) is not None
        )
        members = after


def test_claimants_are_the_members_with_their_zones():
    members = map_of(member(N1, zone="east", weight=2), member(N2), member(N3, LEAVING))
    assert claimants(members) == {N1: ring.Claimant(2, "east"), N2: ring.Claimant(1, "n2")}
