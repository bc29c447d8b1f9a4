"""What may be lost with removed members, by how many replicas of each partition were on them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from dynamo_py.cluster.changes.loss import loss_without
from dynamo_py.cluster.maps.members import MEMBER, REMOVED, MemberMap
from dynamo_py.wire.client.members import Loss
from dynamo_py.wire.peer.membership import MemberEntry

PRIMARIES = ["123", "234", "345", "451", "512"]
"""The nodes that hold each partition."""


def view_of(*, down: str = "", removed: str = "", staged: str = "") -> Any:
    entries = [
        MemberEntry(
            k.encode(),
            1,
            REMOVED if k in removed else MEMBER,
            f"n{k}",
            1,
            "",
            REMOVED if k in staged else "",
        )
        for k in "12345"
    ]
    lists = [SimpleNamespace(primaries=[k.encode() for k in each]) for each in PRIMARIES]
    view = SimpleNamespace(
        members=MemberMap(entries),
        is_up=lambda node: node.decode() not in down,
        ring=SimpleNamespace(partitions=len(lists), owners=[b"1", b"2", b"3", b"4", b"5"]),
        preference_list=lists.__getitem__,
        placement_in=lambda region: view,
    )
    return view


def test_partitions_count_by_how_many_of_their_replicas_were_on_lost_nodes():
    assert loss_without(view_of(), ["n1"]) == Loss(["n1"], 5, 0, 0, 3)
    assert loss_without(view_of(), ["n1", "n2"]) == Loss(["n1", "n2"], 5, 0, 2, 2)
    assert loss_without(view_of(), ["n1", "n2", "n3"]) == Loss(["n1", "n2", "n3"], 5, 1, 2, 2)


def test_nodes_that_are_down_or_were_removed_just_before_count_as_lost():
    found = loss_without(view_of(down="2", removed="3"), ["n1"])
    assert found == Loss(["n1", "n2", "n3"], 5, 1, 2, 2)


def test_without_names_the_staged_removals_count():
    assert loss_without(view_of(staged="1"), []) == loss_without(view_of(), ["n1"])


def test_nothing_is_lost_where_nothing_is_removed():
    assert loss_without(view_of(down="23"), []) == Loss([], 5, 0, 0, 0)
    assert loss_without(view_of(down="23"), ["n9"]) == Loss([], 5, 0, 0, 0)
