"""Each rule on both sides of its limit."""

from __future__ import annotations

import shlex

import pytest
from msgspec.structs import replace

from dynamo_py.node.vitals.disk import steady_fall
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import key_command
from dynamo_py.wire.client.activity import (
    BucketUsage,
    ClientLoad,
    HeldLock,
    KeyClient,
    KeyFigure,
    NodeActivity,
)
from dynamo_py.wire.client.cluster import LostMajority, NodeStatus, Status
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.client.vitals import (
    DiskVitals,
    ExpiringCertificate,
    LinkVitals,
    MachineVitals,
    NodeVitals,
)
from dynamo_py.wire.locks import LOCK_PREFIX

DAY_S = 86_400
MIB = 2**20


def member(name, **fields):
    return replace(NodeStatus(name, "", "", "", 1, "member", "up", 8, 0, 0, 0), **fields)


def report(name, **fields):
    return NodeVitals(name, 10**8, settings={"durability": '"commit"'})._replace(**fields)


def lines(nodes, vitals, activity=(), **fields):
    status = Status("c", 1, "", True, nodes, [], 8 * len(nodes), 3, **fields)
    found = diagnose(Situation(status, vitals=vitals, activity=activity))
    return "; ".join(f"{f.severity.name.lower()} {f.code}: {f.culprit}" for f in found)


THREE = [member("n1"), member("n2"), member("n3")]


@pytest.mark.parametrize(
    ("of_n3", "expected"),
    [
        ({"disk": DiskVitals(400)}, "warning slow_disk: disk of n3"),
        ({"disk": DiskVitals(400), "lag_ms": 200}, ""),
        ({"disk": DiskVitals(400, 9000), "why_not_serving": "x"}, "critical hung_disk: disk of n3"),
        ({"disk": DiskVitals(1, 0, 90, 10)}, "warning disk_filling: disk of n3"),
        ({"disk": DiskVitals(1, 0, 80, 20)}, ""),
        ({"disk": DiskVitals(1, 0, 60, 40, 600)}, "critical disk_filling: disk of n3"),
        ({"disk": DiskVitals(failure="EIO")}, "critical disk_failed: disk of n3"),
        ({"damage": ["bad"], "damage_found": 1}, "critical damage: disk of n3"),
        ({"was_rolled_back": True, "uptime_ms": 60_000}, "warning rolled_back: disk of n3"),
        ({"was_rolled_back": True}, ""),
        ({"machine": MachineVitals(2, 100, 9, 1)}, ""),
        ({"machine": MachineVitals(2, 5, 9, 1, 3)}, "warning node_busy: node n3"),
        ({"machine": MachineVitals(2, 5, 9, 1, 50)}, "note node_busy: node n3"),
        ({"damage_found": 1}, "note damage_repaired: disk of n3"),
        ({"why_not_serving": "out of memory"}, "warning not_serving: node n3"),
        ({"why_not_serving": "starting", "uptime_ms": 900}, "note not_serving: node n3"),
        (
            {"why_not_serving": "out of memory", "uptime_ms": 900, "has_started": True},
            "warning not_serving: node n3",
        ),
        ({"disk": DiskVitals(stalls=9)}, "note slow_disk: disk of n3"),
        ({"links": [LinkVitals("n1", 1, 100, 9)]}, "warning lossy_link: link between n1 and n3"),
        ({"links": [LinkVitals("n1", 1, 10_000, 9)]}, ""),
        ({"links": [LinkVitals("n1", 300, 9, 0)], "lag_ms": 300}, "note node_busy: node n3"),
        ({"unreachable": ["n1"], "uptime_ms": 100}, ""),
        ({"unreachable": ["has left"]}, ""),
        ({"stalled_ms": 90_000, "obstacles": ["x"]}, "warning stuck_change: node n3"),
        ({"stalled_ms": 90_000}, ""),
        ({"open_files": 800, "open_files_max": 1024}, ""),
        ({"open_files": 900, "open_files_max": 1024}, "warning file_limit: node n3"),
        ({"open_files": 960, "open_files_max": 1024}, "critical file_limit: node n3"),
        ({"open_files": 5, "open_files_max": 11}, "warning file_limit: node n3"),
        ({"purge_overdue_s": DAY_S}, "warning purge_backlog: node n3"),
        ({"purge_overdue_s": DAY_S, "uptime_ms": 9000}, ""),
        ({"settings": {"durability": '"none"', "new": "1"}}, "warning settings_differ: node n3"),
        (
            {"certificates": [ExpiringCertificate("node.crt", "n", 5 * DAY_S, "a: b")]},
            "critical certificate_expiring: node n3",
        ),
        (
            {"certificates": [ExpiringCertificate("", "bob", 5 * DAY_S, "a: b")]},
            "warning certificate_expiring: user bob",
        ),
    ],
)
def test_vitals(of_n3, expected):
    assert lines(THREE, [report("n1"), report("n2"), report("n3", **of_n3)]) == expected


@pytest.mark.parametrize(
    ("machines", "with_port", "used", "is_warning"),
    [
        ("abc", "ab", "ab", True),
        ("aabbcc", "ab", "ab", True),
        ("abc", "abc", "ab", False),
        ("abc", "ab", "", False),
        ("abc", "ab", "a", False),
        ("abc", "a", "a", False),
        ("abcde", "ab", "ab", False),
        ("aaab", "a", "a", False),
    ],
)
def test_a_missing_http_port_matters_only_if_applications_use_it_on_most_machines(
    machines, with_port, used, is_warning
):
    nodes = [
        member(f"n{k}", machine=name, address=f"{name}:{k}", http="h:1" * (name in with_port))
        for k, name in enumerate(machines, 1)
    ]
    vitals = [report(each.name, has_http_clients=each.machine in used) for each in nodes]
    culprit = "n3" if machines == "abc" else "machine c"
    assert lines(nodes, vitals) == f"warning settings_differ: HTTP port of {culprit}" * is_warning


def test_partitions_that_regain_their_majority_by_themselves_are_only_a_note():
    lost = [LostMajority("main", 2, [], ["n2", "n3"])]
    vitals = [report(node.name) for node in THREE]
    assert lines(THREE, vitals, lost_majorities=lost) == "note no_majority: nodes n2 and n3"


def requests(user, **fields):
    return ClientLoad(user, "h", "b", *[0] * 8)._replace(**fields)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"gets": [(9, 900)], "hot": [KeyFigure(b"b\0k", 800)]}, "warning hot_key: key b/k"),
        ({"gets": [(9, 9000)], "hot": [KeyFigure(b"b\0k", 800)]}, ""),
        ({"gets": [(9, 9)], "hot": [KeyFigure(b"b\0k", 9)], "window_ms": 1}, ""),
        (
            {
                "puts": [(9, 900)],
                "hot": [KeyFigure(b"b\0k", 800)],
                "siblings": [KeyFigure(b"b\0k", 40)],
                "sibling_writers": [KeyClient(b"b\0k", "bob", "h", 40)],
            },
            "warning siblings: key b/k, written by user bob at h",
        ),
        ({"siblings": [KeyFigure(b"b\0k", 3)]}, ""),
        ({"large_groups": [KeyFigure(b"s\0g", 12_000)]}, "note large_group: group s/g"),
        ({"large_groups": [KeyFigure(b"s\0g", 10**6)]}, "warning large_group: group s/g"),
        (
            {"clients": [requests("bob", scans=9, rows=6010, tombstones=6000)]},
            "warning tombstone_scans: bucket b",
        ),
        ({"clients": [requests("bob", scans=9, rows=6010, tombstones=6000, background=9)]}, ""),
        ({"clients": [requests("bob", puts=9, busy_ms=10**6)]}, "note noisy_client: user bob at h"),
        (
            {"clients": [requests("bob", scans=9, busy_ms=60_000), requests("al", busy_ms=900)]},
            "warning noisy_client: user bob at h",
        ),
        ({"clients": [requests(user, puts=9, busy_ms=10**6) for user in "ab"]}, ""),
        ({"buckets": [BucketUsage("b", 9 * MIB, 4 * MIB, 9000)]}, "note growing_bucket: bucket b"),
        ({"buckets": [BucketUsage("b", 10**6 * MIB, 4 * MIB, 9000)]}, ""),
        ({"locks": [HeldLock(LOCK_PREFIX + b"j", "h", 10**6, 1, 9)]}, "warning stuck_lock: lock j"),
        ({"locks": [HeldLock(LOCK_PREFIX + b"j", "h", 10**6, 0, 0)]}, ""),
        ({"held_keys": [KeyFigure(b"s\0k", 600)]}, ""),
        ({"held_keys": [KeyFigure(b"s\0k", 11_000)]}, "warning held_key: key s/k"),
        ({"commits": [(9, 9000)], "conflict_keys": [KeyFigure(b"s\0k", 90)]}, ""),
        (
            {"commits": [(9, 20)], "conflict_keys": [KeyFigure(b"s\0k", 9)]},
            "note contended_key: key s/k",
        ),
        (
            {
                "gets": [(9, 400)],
                "hot": [KeyFigure(b"s\0k", 200)],
                "commits": [(9, 200)],
                "conflict_keys": [KeyFigure(b"s\0k", 90)],
            },
            "warning contended_key: key s/k",
        ),
    ],
)
def test_activity(fields, expected):
    activity = NodeActivity("n1", 1000, [], [], 0, [], [], [], [], [])._replace(**fields)
    assert lines(THREE, [report(node.name) for node in THREE], [activity]) == expected


def test_an_older_node_is_judged_by_its_status():
    nodes = [*THREE[:2], member("n3", release="0.4", disk_full=True)]
    found = lines(nodes, [report("n1"), report("n2")])
    assert found == "critical disk_full: disk of n3; warning not_examined: node n3"


def test_one_isolated_node_among_300_is_one_finding():
    names = [f"n{number}" for number in range(300)]
    vitals = [report(name, unreachable=["n0"]) for name in names[1:]]
    vitals.append(report("n0", unreachable=names[1:]))
    assert lines(list(map(member, names)), vitals) == "warning broken_link: network of n0"


@pytest.mark.parametrize(
    ("free", "rate"),
    [([900, 780, 660, 540], 2), ([900, 900, 100, 100], 0), ([1, 2, 3, 4], 0), ([900, 0], 0)],
)
def test_only_a_steady_fall_of_the_free_space_is_a_trend(free, rate):
    assert steady_fall([(60 * minute, each) for minute, each in enumerate(free)]) == rate


@pytest.mark.parametrize("key", ["a b", "$(reboot)", "it's; rm x", "--force"])
def test_a_key_cannot_change_the_command_of_a_remedy(key):
    words = shlex.split(key_command("get", b"b\0" + key.encode())[1:-1])
    bucket = ["--bucket", "b"]
    assert words[2:] == ([*bucket, "--", key] if key.startswith("-") else [key, *bucket])


@pytest.mark.parametrize(
    ("sides", "expected"),
    [
        (["ab", "cde"], "critical broken_link: network from a and b to c, d and e"),
        (["ab", "cd"], "critical broken_link: network from a and b to c and d"),
        (["a", "b", "c"], "critical broken_link: network between a, b and c"),
        (["a", "bcde"], "warning broken_link: network of a"),
        (
            ["a", "b", "cde"],
            "critical broken_link: network of a; warning broken_link: network of b",
        ),
        (
            ["abcdefg", "hijklmnop"],
            "critical broken_link: network from a, b, c and 4 more to h, i, j and 6 more",
        ),
    ],
)
def test_a_network_partition_is_one_finding_and_critical_if_it_strands_two_nodes(sides, expected):
    names = "".join(sides)
    vitals = [report(n, unreachable=sorted({*names} - {*side})) for side in sides for n in side]
    assert lines(list(map(member, names)), vitals) == expected


def test_a_network_partition_names_the_side_without_a_majority():
    vitals = [report(name, unreachable=list("cde" if name in "ab" else "ab")) for name in "abcde"]
    status = Status("c", 1, "", True, list(map(member, "abcde")), [], 40, 3)
    (finding,) = diagnose(Situation(status, vitals=vitals))
    assert finding.facts[-1] == "a and b reach no majority, so strong requests can fail"


def test_a_bucket_that_has_grown_is_not_said_to_be_growing_still():
    buckets = [BucketUsage("b", 9 * MIB, 4 * MIB, 600_000)]
    activity = NodeActivity("n1", 1000, [], [], 0, [], [], [], [], [])._replace(buckets=buckets)
    status, vitals = Status("c", 1, "", True, THREE, [], 24, 3), [report(n.name) for n in THREE]
    (finding,) = diagnose(Situation(status, vitals=vitals, activity=[activity]))
    assert finding.summary == "Data has grown quickly in bucket b"
    assert "have recently gained 4.0 MiB, and now take about 9.0 MiB" in finding.evidence
    assert finding.remedy == "watch with `dyn-cli top` whether the size of b keeps rising"


def test_the_warning_of_an_older_node_is_not_reduced_to_a_note():
    nodes = [*THREE[:2], member("n3", release="0.4")]
    found = lines(nodes, [report("n1"), report("n2")], warnings=["n3: fsync failed"])
    assert found == "warning node_warning: node n3; warning not_examined: node n3"


def test_the_old_locks_of_leaders_do_not_hide_a_stuck_lock():
    locks = [HeldLock(LOCK_PREFIX + b"leader%d" % number, "h", 10**9, 1, 9) for number in range(3)]
    locks.append(HeldLock(LOCK_PREFIX + b"job", "h", 10**6, 1, 9))
    activity = NodeActivity("n1", 1000, [], [], 0, [], [], [], [], [], locks=locks)
    assert "warning stuck_lock: lock job" in lines(THREE, [], [activity])


@pytest.mark.parametrize(
    ("lag_s", "lost", "codes"),
    [(20, 0, []), (90, 0, ["region_behind"]), (1, 9, ["lossy_link"]), (20, 9, ["region_behind"])],
)
def test_a_lagging_region_and_its_bad_link_are_one_finding(lag_s, lost, codes):
    nodes = [member("a", region="eu"), member("x", region="us")]
    status = Status("c", 1, "", True, nodes, [], 8, 1)
    regions = [
        Region("eu", "active", ["a"], is_local=True),
        Region("us", "active", ["x"], lag_seconds=lag_s),
    ]
    vitals = [report("a", links=[LinkVitals("x", 150, 100, lost)]), report("x")]
    assert [f.code for f in diagnose(Situation(status, regions=regions, vitals=vitals))] == codes
