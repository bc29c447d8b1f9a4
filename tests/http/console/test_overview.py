"""The console's headline, and the points of its charts."""

from __future__ import annotations

import sys

import pytest

from dynamo_py.server.diagnosis.summary import summarize
from dynamo_py.server.http.console import history
from dynamo_py.server.http.console.cluster import for_cluster_at, headline, remedies
from dynamo_py.server.http.console.history import ChartHistory, rates
from dynamo_py.wire.client.activity import Activity, ErrorCount, NodeActivity
from tests.diagnosis.test_machines import DOWN, UNEQUAL, members, situation
from tests.diagnosis.test_summary import five, node


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        (five(), "The cluster is healthy"),
        (five(**DOWN), "n3 is unreachable"),
        (five(state="suspect"), "n3 is not responding"),
        (five(state="drained"), "The cluster needs attention"),
        (members(UNEQUAL, {"b": DOWN}), "machine b is unreachable"),
        (
            members(dict.fromkeys("abcdefg", 2), dict.fromkeys("abc", DOWN)),
            "3 machines are unreachable",
        ),
        ([*five(), node("x" * 50, **DOWN)], "1 node is unreachable"),
    ],
)
def test_the_headline_is_short(nodes, expected):
    found = situation(nodes)
    assert headline(found, summarize(found).tone) == expected


@pytest.mark.parametrize(
    ("sizes", "down", "start"),
    [
        (dict.fromkeys("abc", 1), "bc", "Requests fail: most members"),
        (dict.fromkeys("abc", 8), "bc", "Requests fail: most machines"),
        (dict.fromkeys("abcde", 1), "cde", "Some requests fail: most members"),
        (dict.fromkeys("abcd", 1), "cd", "Some requests fail: half of the members"),
    ],
)
def test_without_a_majority_the_headline_says_that_requests_fail(sizes, down, start):
    found = situation(members(sizes, dict.fromkeys(down, DOWN)))
    assert headline(found, summarize(found).tone) == f"{start} are unreachable from this node"


@pytest.mark.parametrize("down_ms", [1000, 600_000])
def test_an_outage_has_one_remedy_from_its_start(down_ms):
    summary = summarize(situation(five(**DOWN | {"state_ms": down_ms})))
    remedy, check = remedies(summary)
    assert remedy == summary.findings[0].remedy
    assert "`dyn-cli cluster status`" in check


@pytest.mark.parametrize(("address", "named"), [("h:1", "h:1"), ("", "HOST:PORT")])
def test_a_command_that_connects_names_this_cluster(address, named):
    remedy = "`dyn-cli {}get -- -k`, `dyn-cli security renew DIR`, `dmesg`"
    assert for_cluster_at(address, remedy.format("")) == remedy.format(f"--node {named} ")


def test_the_summary_names_a_problem_that_its_sentence_omits():
    assert summarize(situation(five(ahead_ms=9000))).problem.code == "wrong_clock"
    assert summarize(situation(five(**DOWN))).problem is None


def test_a_node_reports_its_resources_and_its_verdict(console):
    found = console.get("cluster")
    (own,) = found["nodes"]
    for kind in ("disk", "memory") if sys.platform == "linux" else ("disk",):
        assert 0 < own[kind]["free_bytes"] <= own[kind]["bytes"]
    assert (own["is_down"], found["loss"]) == (False, {"gone": 0, "newest": 0, "touched": 0})
    assert found["reason_to_wait"] == ""


def report(*silent: str, **nodes: tuple[int, int]) -> Activity:
    """Return a report in which each node has a number of errors and of past intervals."""
    return Activity(
        [
            NodeActivity(
                *(name, 1000, [(2000, 1)], [], 0, [ErrorCount("E", errors, "", 0)], [], [], [], []),
                past=[(10, 5)] * steps,
            )
            for name, (errors, steps) in nodes.items()
        ],
        list(silent),
    )


@pytest.mark.parametrize(
    ("second", "rate", "is_partial"),
    [
        (report(a=(110, 51), b=(105, 51)), 3, False),
        (report("b", a=(110, 51)), 2, True),
        (report(a=(110, 51), b=(3, 51)), 2, True),
        (report(a=(110, 51), b=(500, 0)), 2, True),
        (report(a=(110, 51), b=(100, 51), c=(900, 51)), 2, True),
        (report(a=(0, 0), b=(0, 0)), None, True),
    ],
    ids=["steady", "silent", "fewer errors", "restarted", "returned", "all restarted"],
)
def test_the_error_rate_omits_counters_that_cannot_be_compared(second, rate, is_partial):
    found = ChartHistory()
    found.record(report(a=(100, 50), b=(100, 50)), 0)
    found.record(second, 5)
    assert found.errors(5) == [(5, [None], False), (0, [rate], is_partial)]


def test_a_time_without_reports_is_a_gap():
    found = ChartHistory()
    for at_s in (0, 5, 100, 105):
        found.record(report(a=(at_s, 50)), at_s)
    assert [point.values[0] for point in found.errors(105)] == [None, 1, None, None, 1]
    latencies = [point.values for point in found.latencies(105)]
    assert latencies == [[2, None], [2, None], [None, None], [2, None], [2, None]]


def test_the_history_is_bounded_in_size_and_age():
    found = ChartHistory()
    for at_s in range(2000):
        found.record(report(a=(0, 1)), at_s)
    assert len(found.errors(2000)) == history.KEPT_S / history.SAMPLE_EVERY_S
    assert found.errors(2000 + history.KEPT_S) == []


def test_rates_are_partial_before_a_restart_and_without_a_node():
    points = rates(report(a=(0, 5), b=(0, 2)))
    assert (points[0], points[-1]) == ((20, [2, 1], True), (0, [4, 2], False))
    assert [point.is_partial for point in points] == [True, True, True, False, False]
    assert not any(point.is_partial for point in rates(report(a=(0, 5), b=(0, 4))))
    assert all(point.is_partial for point in rates(report("b", a=(0, 5))))


def test_a_request_for_the_view_records_a_sample(console):
    charts = console.get("requests")["charts"]
    assert (len(charts["latencies"]), len(charts["errors"])) == (1, 1)
