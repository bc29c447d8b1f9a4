"""The rules that start from the clients' problems, each on both sides of its limit."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from dynamo_py.node.connection_problems import ConnectionProblems
from dynamo_py.node.vitals.disk import CommitStalls
from dynamo_py.node.vitals.meter import recent_pauses
from dynamo_py.runtime.loop.timers import LoopLag
from dynamo_py.runtime.observability.histogram import Histogram
from dynamo_py.server.clients.recent_problems import RecentProblems
from dynamo_py.server.diagnosis.bundle import inputs_of
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.distances import slower_link
from dynamo_py.server.diagnosis.findings import Severity
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.wire.client.activity import ClientLoad, NodeActivity
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import (
    RECENT_S,
    ClientHost,
    ClientProblem,
    ClientProblems,
    DiskVitals,
    LinkVitals,
    MachineVitals,
    Outages,
    Pauses,
    RegionTrip,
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
        (suffered("slow", [9, 9]), ""),
        (suffered("slow", [10, 10], key=b"b\0k"), "requests_slow: key b/k"),
        (suffered("slow", [249], longest_ms=2499), ""),
        (suffered("slow", [250], longest_ms=2499), "requests_slow: node n3"),
        (suffered("slow", [10], longest_ms=2500), "requests_slow: node n3"),
        (suffered("slow", [9, 9], "HTTP transfer"), ""),
        (suffered("slow", [10, 10], "HTTP transfer"), f"requests_slow: {ANN}"),
        (suffered("HandshakeRefused", [19], "connect"), ""),
        (suffered("HandshakeRefused", [1] * 4, "connect"), f"connections_refused: {ANN}"),
        (suffered("HandshakeRefused", [20], "connect", host=""), "connections_refused: node n3"),
        (suffered("delayed", [249] * 9), ""),
        (suffered("delayed", [900] * 2), ""),
        (suffered("delayed", [250] * 3), "requests_slow: node n3"),
        (suffered("DeadlineExceeded", [2], is_reported=True), ""),
        (suffered("DeadlineExceeded", [3], is_reported=True), f"requests_failing: {ANN}"),
        (suffered("delayed", [3] * 2, is_reported=True, node="n1"), ""),
        (suffered("delayed", [3] * 3, is_reported=True, node="n1"), "requests_slow: node n1"),
        (
            suffered("Locked", [3], key=b"strong/locks\0a", is_reported=True),
            "requests_rejected: lock a",
        ),
        (suffered("PermissionDenied", [2]), ""),
        (suffered("PermissionDenied", [3]), f"requests_rejected: {ANN}"),
        (suffered("OfALaterRelease", [3]), "requests_rejected: node n3"),
        (suffered("unselective", [50, 50], "find"), ""),
        (suffered("unselective", [6, 6, 7], "find"), ""),
        (suffered("unselective", [6, 7, 7], "find"), "unselective_finds: bucket b"),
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
        ({}, "requests_slow: cluster"),
        ({"lag_ms": 90}, "requests_slow: node n3"),
        ({"pauses": Pauses(1, 1500, 1500, 10_000)}, "requests_slow: node n3"),
        ({"disk": DiskVitals(400)}, "slow_disk: disk of n3"),
        ({"disk": DiskVitals(stalls=3, stall_age_ms=9000)}, "slow_disk: disk of n3"),
        (
            {"disk": DiskVitals(stalls=3, stall_age_ms=90_000)},
            "requests_slow: cluster; note slow_disk: disk of n3",
        ),
        (
            {"why_not_serving": "starting", "uptime_ms": 900},
            "requests_slow: node n3; note not_serving: node n3",
        ),
    ],
)
def test_slow_requests_on_all_nodes_are_blamed_on_their_cause_or_on_an_outlier(of_n3, expected):
    vitals = [each._replace(clients=suffered("slow", [50, 50])) for each in with_n3(**of_n3)]
    assert lines(THREE, vitals) == f"warning {expected}"


def traffic(*loads):
    """Return the activity of three nodes that each have these loads."""
    idle = NodeActivity("", 2000, [], [], 0, [], [], [], [], [])
    return [idle._replace(node=each.name, clients=list(loads)) for each in THREE]


def load(user, bucket, gets, tombstones=0):
    return ClientLoad(user, "h", bucket, gets, 0, 0, tombstones, tombstones, gets, 0, 0)


def everywhere(*problems, **of_n3):
    clients = ClientProblems([1000], [each.problems[0] for each in problems])
    return [each._replace(clients=clients) for each in with_n3(**of_n3)]


@pytest.mark.parametrize(
    ("problems", "loads", "culprit"),
    [
        ([("bob", "b", 50)], [("ann", "b", 900), ("bob", "b", 100)], "user bob at h"),
        ([("bob", "b", 50)], [("bob", "a", 900), ("bob", "b", 100)], "bucket b"),
        ([("bob", "b", 50)], [("ann", "a", 900), ("bob", "b", 100)], "bucket b and user bob at h"),
        ([("bob", "b", 50)], [("ann", "a", 1), ("bob", "b", 999)], "cluster"),
        ([("bob", "b", 90), ("ann", "a", 10)], [("ann", "a", 100), ("bob", "b", 900)], "cluster"),
        ([("", "", 50)], [("ann", "a", 500), ("bob", "b", 500)], "cluster"),
    ],
)
def test_a_name_stands_out_only_in_comparison_with_its_traffic(problems, loads, culprit):
    failures = [suffered("WriteExpired", [n], user=user, bucket=b) for user, b, n in problems]
    activity = traffic(*(load(*each) for each in loads))
    assert lines(THREE, everywhere(*failures), activity) == f"warning requests_failing: {culprit}"
    # A lag counts only if nothing else does.
    expected = f"warning requests_failing: {culprit.replace('cluster', 'node n3')}"
    assert lines(THREE, everywhere(*failures, lag_ms=34), activity) == expected


def test_a_client_is_not_blamed_for_replicas_that_do_not_answer():
    activity = traffic(load("ann", "b", 100), load("bob", "b", 900))
    vitals = everywhere(suffered("QuorumNotMet", [50]))
    assert lines(THREE, vitals, activity) == "warning requests_failing: cluster"


def test_a_limit_on_all_nodes_outranks_a_lag_and_shed_requests_are_no_further_client():
    message = "too many (server.client_requests_max)"
    shed = suffered("Overloaded", [40], user="", example=message)
    vitals = everywhere(shed, suffered("Overloaded", [30]), lag_ms=34)
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert finding.culprit == "cluster"
    assert f"from {ANN}, in bucket b; {message}" in finding.evidence


@pytest.mark.parametrize(
    ("fields", "is_shared", "culprit"),
    [
        ({"kind": "WrongState"}, True, f"bucket b and {ANN}"),
        ({"kind": "Overloaded", "bucket": "", "example": "32 snapshots per user"}, True, ANN),
        ({"kind": "slow", "bucket": ""}, False, f"node n3 and {ANN}"),
        ({"kind": "HTTP 500", "bucket": ""}, True, f"node n3 and {ANN}"),
        ({"kind": "slow", "is_reported": True, "node": "n3"}, True, f"bucket b, node n3 and {ANN}"),
    ],
)
def test_a_node_that_serves_other_clients_well_is_a_bystander(fields, is_shared, culprit):
    *others, n3 = traffic(load("bob", "a", 100))
    n3 = n3._replace(clients=[load("ann", "b", 100), *n3.clients * is_shared])
    vitals = with_n3(clients=suffered(counts=[50, 50], **fields))
    (finding,) = diagnose(Situation(STATUS, vitals=vitals, activity=[*others, n3]))
    assert finding.culprit == culprit
    assert "per user; the cause is unknown" not in finding.evidence


def test_shed_handshakes_do_not_count_towards_the_connection_limit():
    recent = RecentProblems(lambda: 0.0)
    problems = ConnectionProblems(recent)
    for total, count in ((3, 0), (20, 1)):
        problems.sample_shed_handshakes(total, ["a:1", "b:1", "b:2", "b:3"])
        problems.sample({"client_connections_refused_total": total})
        findings = diagnose(Situation(STATUS, vitals=with_n3(clients=recent.report(0))))
        assert [each.culprit for each in findings] == ["client at b"] * count
    assert findings[0].evidence.startswith("20 connections")
    assert findings[0].remedy == "check whether client at b keeps reconnecting"


@pytest.mark.parametrize(
    ("held", "culprit"), [(31, "node n3"), (39, "node n3"), (40, "node n3 and client at a")]
)
def test_refused_connections_name_a_host_that_holds_most_of_the_others(held, culprit):
    hosts = [ClientHost("a", held, 0, 0), ClientHost("b", 20 * (held > 31), 0, 0)]
    refused = suffered("Overloaded", [3], "connect", host="")
    expected = f"warning connections_refused: {culprit}"
    assert lines(THREE, with_n3(clients=refused, client_hosts=hosts)) == expected


def test_a_host_is_compared_with_the_connections_of_the_unlisted_hosts_too():
    refused = suffered("Overloaded", [3], "connect", host="")
    for others in (20, 130):
        hosts = [ClientHost("", others, 0, 0), ClientHost("a", 33, 0, 0)]
        vitals = with_n3(clients=refused, client_hosts=hosts)
        assert lines(THREE, vitals) == "warning connections_refused: node n3"


@pytest.mark.parametrize(("used", "is_named"), [(900, True), (1001, False)])
def test_a_lack_of_descriptors_names_a_host_that_holds_half_of_them(used, is_named):
    hosts = [ClientHost("a", 500, 0, 0)]
    vitals = with_n3(open_files=used, open_files_max=1100, client_hosts=hosts)
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert ("client at a holds 500 connections" in finding.evidence) == is_named


def test_a_machine_that_loses_packets_to_all_others_explains_its_losses_to_clients():
    nodes = [member(f"n{k}", machine=name) for k, name in enumerate("abcc", 1)]
    links = [LinkVitals(peer, 1, 100, 10 * (peer != "n4")) for peer in ("n1", "n2", "n4")]
    vitals = [*with_n3(links=links, client_hosts=[ClientHost("h", 1, 100, 10)]), report("n4")]
    assert lines(nodes, vitals) == "warning lossy_link: network of n3"


@pytest.mark.parametrize(
    ("distances", "longest_ms", "region"),
    [
        ([("us", 400, 80)], 410, "us"),
        ([("us", 400, 80)], 300, None),
        ([("us", 200, 80)], 1200, None),
        ([("us", 400, 300)], 410, None),
        pytest.param([("us", 0, 0)], 310, None, id="behind a proxy"),
        pytest.param([("uk", 130, 20), ("us", 300, 300)], 310, None, id="another is farther"),
    ],
)
def test_a_slower_link_between_regions_explains_only_delays_that_fit(distances, longest_ms, region):
    (problem,) = suffered("delayed", [1], "put", longest_ms=longest_ms).problems
    found = slower_link(problem, [RegionTrip(*each) for each in distances])
    assert (found and found.region) == region


@pytest.mark.parametrize(("uptime_ms", "culprit"), [(20_000, "node n1"), (100_000, "cluster")])
def test_a_restart_explains_no_problems_that_began_long_after_it(uptime_ms, culprit):
    slow, down = suffered("slow", [50, 50]), [outages_of("n1", 1, 110_000)]
    others = [report(name, clients=slow, outages=down) for name in ("n2", "n3")]
    vitals = [report("n1", clients=slow, uptime_ms=uptime_ms), *others]
    assert lines(THREE, vitals) == f"warning requests_slow: {culprit}"


@pytest.mark.parametrize(("kind", "is_unknown"), [("QuorumNotMet", False), ("slow", True)])
def test_a_past_outage_is_the_known_cause_only_of_missed_quorums(kind, is_unknown):
    seen = {"clients": suffered(kind, [50, 50]), "outages": [outages_of("n1", 1)]}
    vitals = [report("n1"), report("n2", **seen), report("n3", **seen)]
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert "node n1 stands out, because it went down 20 s ago" in finding.evidence
    assert ("the cause is unknown" in finding.evidence) == is_unknown


def test_repeated_outages_are_not_presumed_to_be_crashes():
    down = [outages_of("n3", 2)]
    vitals = [report("n1", outages=down), report("n2", outages=down), report("n3")]
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert finding.remedy == "look for the cause of each outage in the log of n3"


def test_a_node_that_has_joined_after_the_failures_is_not_blamed_for_them():
    clients = suffered("DeadlineExceeded", [3, 0, 0], is_reported=True)
    vitals = [report("n1", clients=clients), report("n2"), report("n3", uptime_ms=6000)]
    assert lines(THREE, vitals) == f"warning requests_failing: {ANN}"


def test_a_lossy_client_explains_only_the_problems_that_it_has_reported():
    lossy = [ClientHost("h", 1, 100, 10)]
    for fields, count in (({}, 1), ({"host": "other"}, 2), ({"is_reported": False}, 2)):
        clients = suffered("slow", [50, 50], **{"is_reported": True, **fields})
        findings = diagnose(Situation(STATUS, vitals=with_n3(clients=clients, client_hosts=lossy)))
        assert len(findings) == count
        assert findings[0].culprit == "network between n3 and client at h"


def test_an_expired_cursor_names_both_limits_of_the_change_log():
    (finding,) = diagnose(Situation(STATUS, vitals=with_n3(clients=suffered("CursorExpired", [1]))))
    assert "without its cursor" in finding.remedy


def test_stalls_are_remembered_for_three_minutes_unless_the_process_has_paused():
    durations, lag = Histogram(), LoopLag()
    meter = CommitStalls(durations, lag, 0)
    durations.count_all([0.9, 2, 60])
    meter.sample(10)
    meter.sample(40)
    durations.count(3)
    lag.record(3, 45)
    assert meter.recent(50) == (2, 40_000)
    assert meter.recent(10 + RECENT_S) == (0, 0)


def test_a_rejection_is_blamed_on_its_node_or_its_key_and_a_denial_on_its_client():
    activity = traffic(load("ann", "b", 100), load("ann", "other", 100))
    read_only = with_n3(clients=suffered("HTTP 403", [50], user="", bucket=""))
    assert lines(THREE, read_only, activity) == "warning requests_rejected: node n3"
    for kind, culprit in (("InvalidRequest", "key b/secret"), ("PermissionDenied", ANN)):
        vitals = with_n3(clients=suffered(kind, [50], key=b"b\0secret"))
        (finding,) = diagnose(Situation(STATUS, vitals=vitals, activity=activity))
        assert finding.culprit == culprit
        assert ("secret" in finding.evidence) == ("secret" in culprit)


@pytest.mark.parametrize(
    ("bucket", "ignored", "is_explained"),
    [
        ("b", [], True),
        ("a", [], False),
        ("b", ["tombstone_scans"], False),
        ("b", ["bucket b"], False),
    ],
)
def test_a_warning_takes_over_only_the_failures_that_it_visibly_explains(
    bucket, ignored, is_explained
):
    vitals = everywhere(suffered("Overloaded", [50]))
    activity = traffic(load("ann", bucket, 0, tombstones=1000))
    findings = diagnose(Situation(STATUS, vitals=vitals, activity=activity, ignored=ignored))
    codes = ["tombstone_scans"] + ["requests_failing"] * (not is_explained)
    assert [each.code for each in findings] == codes
    assert "150 requests (get) failed with Overloaded" in findings[-1].evidence


@pytest.mark.parametrize(("kind", "count"), [("QuorumNotMet", 1), ("HTTP 503", 2)])
def test_a_bad_node_does_not_explain_the_own_errors_of_another(kind, count):
    vitals = [report("n1", clients=suffered(kind, [50])), *with_n3(disk=DiskVitals(400))[1:]]
    assert len(diagnose(Situation(STATUS, vitals=vitals))) == count


@pytest.mark.parametrize("ignored", [[], ["node_pauses"]])
def test_an_ignored_cause_hides_no_other_finding(ignored):
    vitals = with_n3(pauses=Pauses(1, 3000, 3000, 10_000))
    found = Situation(STATUS, vitals=vitals, unusable={"n3": "refused"}, ignored=ignored)
    assert ("unusable_address" in [each.code for each in diagnose(found)]) == bool(ignored)


@pytest.mark.parametrize(
    ("metric", "is_setting"),
    [("client_connections_refused_total", True), ("http_connections_closed_total", False)],
)
def test_only_refusals_of_the_client_port_advise_its_setting(metric, is_setting):
    recent = RecentProblems(lambda: 0.0)
    ConnectionProblems(recent).sample({metric: 3})
    (finding,) = diagnose(Situation(STATUS, vitals=with_n3(clients=recent.report(0))))
    assert ("client_connections_max" in finding.remedy) == is_setting


@pytest.mark.parametrize(
    ("others_ms", "own_ms", "lag_ms", "is_slow"),
    [(2, 200, 0, True), (2, 199, 0, False), (160, 600, 0, False), (2, 600, 150, False)],
)
def test_a_client_address_is_slow_if_neither_distance_nor_lag_explains_it(
    others_ms, own_ms, lag_ms, is_slow
):
    trips_ms = {"n1": others_ms, "n2": others_ms, "n3": own_ms}
    found = Situation(STATUS, vitals=with_n3(lag_ms=lag_ms), round_trips_ms=trips_ms)
    assert [each.culprit for each in diagnose(found)] == ["node n3"] * is_slow


def test_the_finding_admits_that_it_knows_no_cause_and_the_inputs_keep_no_message():
    clients = suffered("QuorumNotMet", [50], example="`no` quorum for secret")
    found = Situation(STATUS, vitals=with_n3(clients=clients))
    assert diagnose(found)[0].facts == (
        "50 requests (get) failed with QuorumNotMet, most recently 7 s ago",
        "on n3, from user ann at h, in bucket b",
        "'no' quorum for secret",
        "the cause is unknown, and node n3 stands out, because it has most of these requests",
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


@pytest.mark.parametrize(("periods", "expected"), [(2, ""), (3, "warning node_pauses: node n3")])
def test_pauses_that_make_requests_slow_are_a_warning_if_they_recur(periods, expected):
    lag = LoopLag()
    for period in range(periods):
        lag.record(1.0, 30 * period)
    assert lines(THREE, with_n3(pauses=recent_pauses(lag, 100))) == expected


@pytest.mark.parametrize(("steps", "is_warning"), [((0, 0, 1), False), ((0, 2, 4), True)])
def test_stalls_of_several_nodes_are_one_stall_only_if_they_coincide(steps, is_warning):
    vitals = [
        report(node.name, clients=suffered("slow", [30] + [0] * step, longest_ms=1800))
        for node, step in zip(THREE, steps, strict=True)
    ]
    assert bool(lines(THREE, vitals)) == is_warning


def outages_of(peer, count, age_ms=20_000, *, first_age_ms=0):
    return Outages(peer, count, age_ms, max(age_ms, first_age_ms))


@pytest.mark.parametrize(("outages", "expected"), [(1, ""), (2, "warning node_flapping: node n3")])
def test_a_node_flaps_only_if_most_others_have_seen_it_go_down_twice(outages, expected):
    of_n3 = outages_of("n3", outages)
    cut_off = report("n3", outages=[outages_of("n1", 5), outages_of("n2", 5)])
    vitals = [report("n1", outages=[of_n3]), report("n2", outages=[of_n3]), cut_off]
    assert lines(THREE, vitals) == expected


@pytest.mark.parametrize(
    ("of_n1", "fields", "expected"),
    [
        (2, {}, "node_flapping: network between the nodes"),
        (2, {"uptime_ms": 15_000}, "node_flapping: node n1"),
        (2, {"uptime_ms": 45_000}, "node_flapping: node n1"),
        (1, {"clients": suffered("slow", [500])}, "requests_slow: network between the nodes"),
    ],
)
def test_outages_of_most_nodes_without_a_restart_are_blamed_on_the_network(of_n1, fields, expected):
    n1 = outages_of("n1", of_n1, first_age_ms=50_000)
    n2, n3 = outages_of("n2", 1), outages_of("n3", 1)
    seen = {"n1": [], "n2": [n1, n3], "n3": [n1, n2]}
    vitals = [report(name, outages=outages, **fields) for name, outages in seen.items()]
    assert lines(THREE, vitals) == f"warning {expected}"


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


def test_a_note_about_a_leaving_member_does_not_hide_that_no_node_answers():
    status = Status("c", 1, "", True, [*THREE, member("n4", membership="leaving")], [], 32, 3)
    found = diagnose(Situation(status, vitals=with_n3(), unanswered=["GetSync"]))
    assert ("not_examined", Severity.WARNING, "cluster") in [each[:3] for each in found]


@pytest.mark.parametrize(("others_ms", "severity"), [(60_000, "note"), (2000, "warning")])
def test_a_member_without_an_address_is_new_unless_the_replying_node_is(others_ms, severity):
    nodes = [replace(each, state_ms=others_ms) for each in THREE]
    nodes.append(member("n4", state="down", keys=-1, state_ms=2000))
    vitals = [each._replace(unreachable=("n4",)) for each in with_n3()]
    code = "not_examined" if severity == "note" else "node_down"
    assert lines(nodes, vitals) == f"{severity} {code}: node n4"


@pytest.mark.parametrize(
    ("counted", "own", "shown"), [(20, 30, {20}), (20, 50, {20, 50}), (3, 4, {4})]
)
def test_the_counts_of_a_node_and_of_its_client_are_never_added(counted, own, shown):
    answered, problems = suffered("DeadlineExceeded", [counted])
    problems += suffered("DeadlineExceeded", [own], is_reported=True).problems
    vitals = with_n3(clients=ClientProblems(answered, problems))
    findings = diagnose(Situation(STATUS, vitals=vitals))
    assert {int(each.evidence.split()[0]) for each in findings} == shown


@pytest.mark.parametrize("kind", ["slow", "delayed"])
@pytest.mark.parametrize("count", [1, 30, 10_000])
def test_a_report_neither_hides_nor_changes_what_the_nodes_have_seen(kind, count):
    answered, problems = suffered("slow", [10], longest_ms=3000)
    (alone,) = diagnose(
        Situation(STATUS, vitals=with_n3(clients=ClientProblems(answered, problems)))
    )
    for node in ("n1", "n2", ""):
        problems += suffered(kind, [count], is_reported=True, node=node).problems
    assert alone in diagnose(
        Situation(STATUS, vitals=with_n3(clients=ClientProblems(answered, problems)))
    )


@pytest.mark.parametrize("kind", ["DiskFull", "SyncFailed", "Damaged"])
def test_an_error_of_a_disk_that_has_recovered_is_no_unknown_cause(kind):
    vitals = with_n3(clients=suffered(kind, [7], "put", example="its message"))
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert (finding.code, finding.culprit) == ("requests_failing", "node n3")
    assert finding.facts[-1] == "its message"
    assert "disk" in finding.remedy


def test_a_tiny_cpu_quota_explains_slow_requests():
    vitals = with_n3(clients=suffered("slow", [10, 10]), machine=MachineVitals(2, 5, 9, 1, 3))
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert finding.code == "node_busy"
    assert finding.facts[1].startswith("meanwhile, 20 requests")
