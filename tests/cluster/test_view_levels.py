"""The two questions about protocol levels differ only in how they treat an unknown level."""

from __future__ import annotations

import pytest

from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import ClusterView, NodeView, Placement
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.wire.levels import LEVEL, UNKNOWN_LEVEL, is_release_known_to_lack
from dynamo_py.wire.peer.membership import TableEntry
from ring import Ring

OLD, NEEDED, NEW, UNKNOWN = 1, 2, 3, UNKNOWN_LEVEL


def view_of(levels: list[int], down: str = "", last: dict[str, int] | None = None) -> ClusterView:
    """Return the view of node "a", in which the members "a", "b", … have these levels."""
    members = [
        NodeView(name.encode(), name, "", 1, MEMBER, level=level)
        for name, level in zip("abcde", levels, strict=False)
    ]
    nodes = {seen.node: seen for seen in reversed(members)}  # The answers must be sorted anyway.
    placement = Placement(OwnershipTable([TableEntry(0, 0, 1, b"a")]), Ring((b"a",), 1))
    up = frozenset(seen.node for seen in members if seen.name not in down)
    last_levels = {name.encode(): level for name, level in (last or {}).items()}
    return ClusterView(b"a", "c", b"c", placement, MemberMap(), nodes, up, last_levels=last_levels)


# Each case has a view, the members known to lack `NEEDED`, and the members that may lack it.
CASES = {
    "all upgraded": (view_of([NEW, NEEDED, NEW]), "", ""),
    "older members": (view_of([OLD, NEEDED, 0]), "ac", "ac"),
    "older and down": (view_of([NEW, NEW, OLD], "c"), "c", "c"),
    "unknown and up": (view_of([NEW, NEW, UNKNOWN]), "", "c"),
    "unknown and down": (view_of([NEW, NEW, UNKNOWN], "c"), "", "c"),
    "older and unknown": (view_of([NEW, UNKNOWN, OLD]), "c", "bc"),
    "last seen upgraded": (view_of([NEW, NEW, UNKNOWN], "c", {"c": NEEDED}), "", ""),
    "last seen older": (view_of([NEW, NEW, UNKNOWN], "c", {"c": OLD}), "", "c"),
    "back up, perhaps downgraded": (view_of([NEW, NEW, UNKNOWN], "", {"c": NEW}), "", "c"),
    "without a majority": (view_of([NEW, UNKNOWN], "b", {"b": NEW}), "", "b"),
    "implied level, last seen upgraded": (view_of([NEW, NEW, OLD], "c", {"c": NEW}), "c", ""),
    "no level known": (view_of([UNKNOWN, UNKNOWN]), "", "ab"),
    "no members": (view_of([]), "", ""),
}


@pytest.mark.parametrize(("view", "known", "possible"), CASES.values(), ids=CASES)
def test_only_one_question_lists_members_of_unknown_level(view, known, possible):
    assert view.members_known_to_lack(NEEDED) == list(known)
    assert view.members_that_may_lack(NEEDED) == list(possible)


def test_an_assumed_or_remembered_level_alone_does_not_count_as_reported():
    view = view_of([OLD, OLD, OLD, OLD, UNKNOWN], last={"b": OLD, "c": NEW, "e": OLD})
    assert [name for name in "abcdef" if view.has_reported_below(name.encode(), NEEDED)] == [*"ab"]


def test_only_members_of_unknown_level_may_lack_level_0():
    view = view_of([0, UNKNOWN, NEW])
    assert view.members_known_to_lack(0) == []
    assert view.members_that_may_lack(0) == ["b"]


@pytest.mark.parametrize(
    ("case", "if_unknown", "kind", "advice"),
    [
        ("all upgraded", "reject", None, ""),
        ("unknown and up", "allow", None, ""),
        ("unknown and up", "allow_if_down", NodeUnavailable, "c, or start it if it is down"),
        ("unknown and down", "allow_if_down", None, ""),
        ("unknown and down", "reject", NodeUnavailable, "c, or start it if it is down"),
        ("older and down", "allow_if_down", WrongState, "c, or start it if it is down"),
        ("older and unknown", "allow", WrongState, "c"),
        ("older and unknown", "reject", WrongState, "b, c, or start it if it is down"),
        ("last seen upgraded", "reject", None, ""),
        ("last seen older", "allow_if_down", None, ""),
        ("last seen older", "reject", WrongState, "c, or start it if it is down"),
        ("without a majority", "reject", NodeUnavailable, "b, or start it if it is down"),
        ("implied level, last seen upgraded", "reject", None, ""),
    ],
)
def test_an_older_member_is_a_final_error_and_an_unknown_one_is_not(case, if_unknown, kind, advice):
    view = CASES[case][0]
    if kind is None:
        assert view.require_support(NEEDED, "locks", if_unknown=if_unknown) is None
        return
    with pytest.raises(kind) as caught:
        view.require_support(NEEDED, "locks", if_unknown=if_unknown)
    assert caught.value.message == f"locks need release 0.3 on every node: upgrade {advice}"
    assert caught.value.outcome == "not_applied"


@pytest.mark.parametrize(
    ("level", "supports", "lacks"),
    [
        (UNKNOWN, False, False),
        (0, False, True),
        (OLD, False, True),
        (NEEDED, True, False),
        (LEVEL + 1, True, False),
    ],
)
def test_a_member_of_unknown_level_neither_supports_nor_lacks_a_level(level, supports, lacks):
    seen = view_of([level]).nodes[b"a"]
    assert seen.is_known_to_support(NEEDED) is supports
    assert seen.is_known_to_lack(NEEDED) is lacks
    assert is_release_known_to_lack(seen.release, NEEDED) is lacks
