"""The counts of recent problems are exact, bounded, and leave out normal outcomes."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from dynamo_py.errors import InvalidRequest, Overloaded
from dynamo_py.server.clients.client_reports import TIMES_MAX, record_report
from dynamo_py.server.clients.recent_problems import (
    REPORTED_MAX,
    SOURCES_MAX,
    ProblemSource,
    RecentProblems,
)
from dynamo_py.server.clients.request_problems import LOSERS_MAX, RequestProblems
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.client.values import Get, Put, Quorum, Scan
from dynamo_py.wire.client.vitals import (
    PROBLEM_STEPS_MAX,
    REPORTED_ERRORS,
    REPORTED_OPERATIONS,
    REPORTED_PROBLEMS_MAX,
    ReportedProblem,
    ReportProblems,
)
from dynamo_py.wire.rights import ALL_RIGHTS, Rights

ANN, KEY = ("ann", "web1"), b"carts\0k"
GET = Get(KEY, Quorum(), 0)
PUT = Put(KEY, b"v", b"context", bytes(16), 0, Quorum(), 0)


class InternalError(Overloaded):
    pass


class Meter(RequestProblems):
    def __init__(self):
        self.now_s = 0.0
        super().__init__(RecentProblems(lambda: self.now_s), lambda: self.now_s)

    @property
    def problems(self):
        return self.recent.report(0).problems


def test_ever_new_clients_change_no_total_and_do_not_displace_the_main_one():
    recent, random, totals = RecentProblems(lambda: 0.0), Random(1), []
    for step in range(PROBLEM_STEPS_MAX + 3):
        recent.advance(10 * step)
        others = random.randrange(3 * SOURCES_MAX)
        recent.record(ProblemSource("slow", "get", *ANN), times=5)
        for number in range(others):
            recent.record(ProblemSource("slow", "get", f"u{step}-{number}", "h"))
        totals.append(5 + others)
        assert sum(bool(each.user) for each in recent._steps[-1].tallies) <= SOURCES_MAX
    answered, problems = recent.report(10 * len(totals))
    assert answered == [10] * PROBLEM_STEPS_MAX
    assert len(problems) <= REPORTED_MAX + 1
    columns = zip(*(each.counts for each in problems), strict=True)
    assert list(map(sum, columns)) == totals[-PROBLEM_STEPS_MAX:]
    assert [each.counts for each in problems if each.user == "ann"] == [[5] * PROBLEM_STEPS_MAX]


def test_a_problem_is_reported_with_its_age_until_its_step_is_discarded():
    meter = Meter()
    meter.failed(ANN, GET, InternalError("busy"))
    meter.now_s = 7
    for _ in range(PROBLEM_STEPS_MAX - 1):
        meter.advance(0)
    (problem,) = meter.problems
    assert problem[:5] == ("Overloaded", "get", "ann", "web1", "carts")
    assert problem[6:] == (7000, 0, KEY, "busy", 0, False, "")
    meter.advance(0)
    assert meter.problems == []


def test_messages_that_can_quote_values_and_the_errors_of_operators_are_left_out():
    meter = Meter()
    meter.failed(ANN, GetStatus(), Overloaded("busy"))
    meter.failed(ANN, PUT, InvalidRequest("'secret' is no number"))
    assert [(each.kind, each.example) for each in meter.problems] == [("InvalidRequest", "")]


@pytest.mark.parametrize(
    ("asked", "took_s", "is_late", "kinds"),
    [
        (GET, 0.2, False, []),
        (GET, 0.3, False, ["delayed"]),
        (GET, 1, False, ["slow"]),
        (GET, 0.1, True, ["DeadlineExceeded"]),
        (Scan(0, KEY, b"", 1, Quorum(), 0), 0.3, False, []),
        (Scan(0, KEY, b"", 1, Quorum(), 0), 2, False, []),
        (Scan(0, KEY, b"", 1, Quorum(), 0), 2.5, False, ["slow"]),
        (Scan(0, KEY, b"", 1, Quorum(), 0, patient=True), 9, False, []),
    ],
)
def test_what_is_slow_depends_on_the_request(asked, took_s, is_late, kinds):
    meter = Meter()
    meter.answered(ANN, asked, took_s, is_late=is_late)
    assert [each.kind for each in meter.problems] == kinds


@pytest.mark.parametrize(
    ("gap_s", "winner", "is_starved"), [(1, "other", True), (1, "own", False), (6, "other", False)]
)
def test_only_a_client_that_keeps_losing_starves(gap_s, winner, is_starved):
    meter = Meter()
    for _ in range(5):
        meter.lost(ANN, "own", PUT, KEY)
        meter.won(winner, KEY)
        meter.now_s += gap_s
    assert bool(meter.problems) == is_starved


def test_losers_are_bounded_and_forgotten():
    meter = Meter()
    for sender in range(LOSERS_MAX + 9):
        meter.lost(ANN, sender, PUT, KEY)
    assert len(meter.losers) == LOSERS_MAX
    meter.now_s = 6
    meter.advance(0)
    assert not meter.losers


CARTS_ONLY = Rights(read=(b"carts\0",))


def reported(recent, *entries, client=ANN, rights=CARTS_ONLY):
    usual = ReportedProblem("UnreadableValue", "get", b"carts\0", b"", 1, 0)
    report = ReportProblems([usual._replace(**fields) for fields in entries])
    record_report(recent, report, client, rights, lambda node: {b"2": "n2"}.get(node, ""))
    return recent.report(0).problems


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        ({}, {"user": "ann", "host": "web1", "bucket": "carts", "is_reported": True}),
        ({"kind": "<b>"}, None),
        ({"kind": "DiskFull"}, None),
        ({"operation": "login"}, None),
        ({"times": 0}, None),
        ({"scope": b"orders\0"}, {"bucket": ""}),
        ({"scope": KEY}, {"bucket": "carts", "key": b""}),
        ({"scope": b"strong/locks\0leader"}, {"bucket": "", "key": b""}),
        ({"node": b"2"}, {"node": "n2"}),
        ({"node": b"<b>"}, {"node": ""}),
        ({"times": 2**60, "longest_ms": 2**60}, {"counts": [TIMES_MAX], "longest_ms": 3_600_000}),
    ],
)
def test_a_report_names_only_what_is_known_and_allowed(sent, kept):
    found = reported(RecentProblems(lambda: 0.0), sent)
    assert [{name: getattr(each, name) for name in kept or ()} for each in found] == (
        [kept] if kept else []
    )


def test_a_report_has_a_bounded_length_and_no_control_characters():
    entries = [{"scope": b"\x1b[2J\0"}] * 100
    (found,) = reported(RecentProblems(lambda: 0.0), *entries, rights=ALL_RIGHTS)
    assert (found.bucket, found.counts) == ("", [REPORTED_PROBLEMS_MAX])


@pytest.mark.parametrize("hosts", [1, 200])
def test_a_flood_of_reports_does_not_displace_another_user(hosts):
    recent = RecentProblems(lambda: 0.0)
    recent.record(ProblemSource("slow", "get", *ANN, "carts"))
    kinds = list(product(REPORTED_ERRORS, REPORTED_OPERATIONS))
    for number, (kind, operation) in enumerate(kinds * 2):
        entry = ReportedProblem(kind, operation, b"b%d\0" % number, b"", TIMES_MAX, 0)
        client = "eve", f"h{number % hosts}"
        record_report(recent, ReportProblems([entry]), client, ALL_RIGHTS, lambda node: "")
    assert [each.bucket for each in recent.report(0).problems if each.user == "ann"] == ["carts"]
