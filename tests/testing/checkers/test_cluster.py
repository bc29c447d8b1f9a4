"""A recovered cluster: one valid owner for each token, equal replicas, no hints."""

from __future__ import annotations

from dynamo_py.causality import Record, encode_record
from dynamo_py.causality.intents import CommitMark, Intent, encode_entries
from dynamo_py.testing.checkers.cluster import (
    NodeOwnership,
    Replicas,
    check_all_is_decided,
    check_no_hints_are_left,
    check_ownership,
    check_replicas_are_equal,
    check_transactions_are_finished,
    check_zones,
)

MEMBERS = ("n1", "n2")
SETTLED = NodeOwnership(("n1", "n2", "n1"), is_settled=True, to_clean=0)


def test_nodes_that_agree_and_have_nothing_left_to_do_are_right():
    reports = {"n1": SETTLED, "n2": SETTLED, "n3": SETTLED}
    assert check_ownership(reports, iter((*MEMBERS, "n3"))) == []


def test_each_token_needs_an_owner_that_is_a_member():
    assert check_ownership({"n1": SETTLED}, ["n1"]) == [
        "n1: 1 tokens have no owner that is a member"
    ]
    unknown = SETTLED._replace(owners=("n1", "", ""))
    assert check_ownership({"n1": unknown}, MEMBERS) == [
        "n1: 2 tokens have no owner that is a member"
    ]


def test_two_nodes_that_name_different_owners_are_wrong():
    reports = {"n1": SETTLED, "n2": SETTLED._replace(owners=("n1", "n1", "n1")), "n3": SETTLED}
    assert check_ownership(reports, MEMBERS) == ["some tokens have two owners: there are 2 tables"]


def test_tokens_to_give_away_and_partitions_to_clean_up_are_reported():
    reports = {"n1": SETTLED._replace(is_settled=False), "n2": SETTLED._replace(to_clean=3)}
    assert check_ownership(reports, MEMBERS) == [
        "n1 has tokens still to give away",
        "n2: 3 partitions are still to be cleaned up",
    ]


def test_keys_that_differ_between_replicas_are_reported():
    held = {"n1": {b"a": b"1", b"b": b"1"}, "n2": {b"a": b"2", b"b": b"1"}}
    assert check_replicas_are_equal([Replicas(7, held)]) == [
        "partition 7: b'a' is not the same everywhere"
    ]
    assert check_replicas_are_equal([Replicas(7, {"n1": {b"a": b"1"}, "n2": {}})]) == [
        "partition 7: b'a' is missing on n2"
    ]


def test_proposals_that_are_left_are_reported():
    assert check_all_is_decided({"n2": 3, "n1": 0}) == ["n2 keeps 3 proposals"]


def test_hints_that_are_left_are_reported():
    assert check_no_hints_are_left({"n2": 3, "n1": 0}) == ["n2 keeps 3 hints"]


def test_a_partition_whose_replicas_share_one_of_two_zones_is_found():
    assert check_zones({0: ["a", "a", "a"]}) == []
    assert check_zones({0: ["a", "b", "a"], 1: ["a", "a", "a"]}) == [
        "partition 1 has its replicas in a a a, of 2 zones"
    ]


def test_each_remaining_intent_and_mark_is_a_violation():
    entries = Intent(b"first", b"anchor", False, b"n1"), CommitMark(b"second", (b"other",))
    unfinished = encode_record(Record(retired=encode_entries(entries, None)))
    held = {"n1": {b"k": encode_record(Record())}, "n2": {b"k": unfinished}}
    found = check_transactions_are_finished([Replicas(0, held)])
    assert sorted(each.split("(")[0] for each in found) == [
        "n2 keeps CommitMark",
        "n2 keeps Intent",
    ]
