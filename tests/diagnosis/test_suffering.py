"""The rules that start from the clients' problems, each on both sides of its limit."""

from __future__ import annotations

import json

import pytest

from dynamo_py.diagnosis.bundle import inputs_of
from dynamo_py.diagnosis.diagnose import diagnose
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.node.vitals.meter import recent_pauses
from dynamo_py.runtime.loop.timers import LoopLag
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import (
    RECENT_S,
    ClientProblem,
    ClientProblems,
    DiskVitals,
    LinkVitals,
    Outages,
    Pauses,
)
from tests.diagnosis.test_rules import MIB, THREE, lines, member, report

STATUS = Status("c", 1, "", True, THREE, [], 24, 3)
ANN = "user ann at h"


def suffered(kind, counts, operation="get", **fields):
    """Return one problem on a node that answers 1,000 requests in each interval."""
    problem = ClientProblem(kind, operation, "ann", "h", "b", counts, 7000)._replace(**fields)
    return ClientProblems([1000] * len(counts), [problem])


def with_n3(**fields):
    return [report("n1"), report("n2"), report("n3", **fields)]


@pytest.mark.parametrize(
    ("clients", "expected"),
    [
        (suffered("Overloaded", [9]), ""),
        (suffered("Overloaded", [10]), "requests_failing: node n3"),
        (suffered("QuorumNotMet", [1, 0, 1, 1]), ""),
        (suffered("QuorumNotMet", [1, 1, 1, 1]), "requests_failing: node n3"),
        (suffered("StorageError", [3]), "requests_failing: node n3"),
        (suffered("slow", [9]), ""),
        (suffered("slow", [10], key=b"b\0k"), "requests_slow: key b/k"),
        (suffered("delayed", [249] * 9), ""),
        (suffered("delayed", [900] * 2), ""),
        (suffered("delayed", [250] * 3), "requests_slow: node n3"),
        (suffered("PermissionDenied", [2]), ""),
        (suffered("PermissionDenied", [3]), f"requests_rejected: {ANN}"),
        (suffered("OfALaterRelease", [3]), f"requests_rejected: {ANN}"),
        (suffered("CursorExpired", [1], "feed"), "requests_rejected: bucket b"),
        (suffered("starved", [3], "commit", key=b"b\0k"), "contended_key: key b/k"),
        (suffered("Overloaded", [3], "login"), f"logins_failing: {ANN}"),
        (suffered("Overloaded", [3], "connect", host=""), "connections_refused: node n3"),
    ],
)
def test_frequent_problems_are_a_warning(clients, expected):
    assert lines(THREE, with_n3(clients=clients)) == (expected and f"warning {expected}")


@pytest.mark.parametrize(
    ("of_n3", "expected"),
    [
        ({}, f"requests_slow: {ANN}"),
        ({"lag_ms": 90}, "requests_slow: node n3"),
        ({"pauses": Pauses(1, 1500, 1500, 10_000)}, "requests_slow: node n3"),
        ({"disk": DiskVitals(400)}, "slow_disk: disk of n3"),
    ],
)
def test_slow_requests_on_all_nodes_are_blamed_on_their_cause_or_on_an_outlier(of_n3, expected):
    vitals = [each._replace(clients=suffered("slow", [50])) for each in with_n3(**of_n3)]
    assert lines(THREE, vitals) == f"warning {expected}"


def test_the_finding_admits_that_it_knows_no_cause_and_the_inputs_keep_no_message():
    clients = suffered("QuorumNotMet", [50], example="`no` quorum for secret")
    found = Situation(STATUS, vitals=with_n3(clients=clients))
    assert diagnose(found)[0].evidence == (
        "50 requests (get) failed with QuorumNotMet, most recently 7 s ago, on n3, from user ann at"
        " h, in bucket b: 'no' quorum for secret; the cause is unknown, and node n3 stands out,"
        " because it has most of these requests"
    )
    assert "secret" not in json.dumps(inputs_of(found, b"salt"))


@pytest.mark.parametrize(
    ("lags_s", "is_warning"),
    [([1.9], False), ([2], True), ([0.09] * 99, False), ([0.3] * 16, False), ([0.3] * 17, True)],
)
def test_long_or_frequent_pauses_are_a_warning_for_three_minutes(lags_s, is_warning):
    lag = LoopLag()
    for late_s in lags_s:
        lag.record(late_s, 0)
    expected = "warning node_pauses: node n3" if is_warning else ""
    assert lines(THREE, with_n3(pauses=recent_pauses(lag, RECENT_S - 1))) == expected
    assert recent_pauses(lag, RECENT_S) == Pauses()


@pytest.mark.parametrize(("outages", "expected"), [(1, ""), (2, "warning node_flapping: node n3")])
def test_a_node_flaps_only_if_most_others_have_seen_it_go_down_twice(outages, expected):
    of_n3 = [Outages("n3", outages, 0)]
    cut_off = report("n3", outages=[Outages("n1", 5, 0), Outages("n2", 5, 0)])
    vitals = [report("n1", outages=of_n3), report("n2", outages=of_n3), cut_off]
    assert lines(THREE, vitals) == expected


@pytest.mark.parametrize(
    ("value_bytes", "link_ms", "expected"),
    [
        (MIB, (300, 1), f"warning large_values: {ANN}"),
        (MIB, (2, 1), f"note large_values: {ANN}"),
        (MIB, (300, 290), f"warning slow_link: link between n1 and n3; note large_values: {ANN}"),
        (70_000, (300, 1), "warning slow_link: link between n1 and n3"),
    ],
)
def test_a_queue_behind_large_values_is_no_slow_link(value_bytes, link_ms, expected):
    clients = suffered("large", [20], "put", size_bytes=20 * value_bytes)
    link = LinkVitals("n1", link_ms[0], 100, 0, link_ms[1])
    assert lines(THREE, with_n3(links=[link], clients=clients)) == expected


def test_two_nodes_with_one_client_address_are_one_finding():
    nodes = [member("n1", address="a:1"), member("n2", address="a:1"), member("n3", address="b:1")]
    assert lines(nodes, with_n3()) == "warning unusable_address: nodes n1 and n2"


@pytest.mark.parametrize(("membership", "severity"), [("member", "warning"), ("leaving", "note")])
def test_a_member_that_sends_no_report_is_a_warning(membership, severity):
    nodes = [*THREE, member("n4", membership=membership)]
    assert lines(nodes, with_n3()) == f"{severity} not_examined: node n4"
