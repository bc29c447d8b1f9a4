"""`top`."""

from __future__ import annotations

import json

import pytest

from dyn_cli.main import run
from dynamo_py.errors import NodeUnavailable, PermissionDenied
from dynamo_py.wire.client.activity import (
    Activity,
    BucketUsage,
    ClientLoad,
    ErrorCount,
    HeldLock,
    KeyClient,
    KeyFigure,
    NodeActivity,
    SlowRequest,
)

SLOW = SlowRequest("put", b"carts\0new\nline", 4000, [("stored here", 2000), ("on disk", 61_000)])
BUSY = NodeActivity(
    *("n1", 2000, [(900, 7), (12_000, 1)], [], 3, []),
    hot=[KeyFigure(b"carts\0alice", 8)],
    large=[KeyFigure(b"carts\0\xff", 4096)],
    siblings=[],
    slow=[SLOW],
    hot_groups=[KeyFigure(b"sorted/orders\0ann", 6)],
    large_groups=[KeyFigure(b"sorted/orders\0bob", 1_000_192)],
    clients=[ClientLoad("ann", "web1", "jobs", 8, 0, 40, 2000, 1800, 5000, 0, 0, 60)],
    hot_clients=[KeyClient(b"carts\0alice", "ann", "web1", 8)],
    locks=[HeldLock(b"strong/locks\0job", "web1:7", 9000, 2, 4000)],
    buckets=[BucketUsage("jobs", 900, -120, 60_000)],
    commits=[(5000, 60)],
    conflicts=24,
    conflict_keys=[KeyFigure(b"strong/a\0k", 22)],
    held_keys=[KeyFigure(b"strong/a\0h", 7000)],
    swept=2,
)
IDLE = NodeActivity("n2", 0, [], [], 0, [], [], [], [], [])


@pytest.fixture(autouse=True)
def answers(admin):
    admin.answers["activity"] = [Activity([IDLE], []), Activity([BUSY, IDLE], ["n3"])]


def test_it_prints_once_what_was_measured_since_the_first_question(capsys):
    assert run(["top"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[2].split() == ["n1", "4.0", "0.9", "ms", "12", "ms", "0", "-", "-", "3"]
    assert lines[3].split() == ["n2", "?", "-", "-", "?", "-", "-", "0"]
    assert lines[5].split() == ["n3", "no", "answer"]
    assert "4.0         carts   alice  ann@web1" in lines
    rows = [" ".join(line.split()) for line in lines]
    assert "ann@web1 jobs 4.0 0 30 20 1000 900 2.5" in rows
    assert {"n1 30 5.0 ms 5.0 ms 12 2", "11 strong/a k", "7 s strong/a h"} <= set(rows)
    assert "job web1:7 9 s 2 4 s" in rows
    assert "900 B -120 B jobs" in rows
    assert "3.0         sorted/orders  ann" in lines
    assert "1,000,192  sorted/orders  bob" in lines
    assert lines[-1].startswith("63 ms  4 s  n1    put      carts   $'new\\nline'  on disk, 61 ms")


def test_on_a_terminal_it_goes_on_also_while_no_node_answers(admin, capsys, monkeypatch):
    monkeypatch.setattr("dyn_cli.cluster.top.is_terminal", lambda stream: True)
    monkeypatch.setenv("FORCE_COLOR", "1")
    found = admin.answers["activity"]
    admin.answers["activity"] = [
        *found,
        NodeUnavailable("all down"),
        found[1],
        PermissionDenied(""),
    ]
    assert run(["top"]) == 5
    assert len(admin.asked) == 5
    assert "busiest keys" in capsys.readouterr().out


def test_json_has_every_figure_and_null_for_what_is_not_known(capsys):
    assert run(["top", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    unknown = {"per_second": None, "p50_ms": None, "p99_ms": None}
    busy = {"per_second": 4.0, "p50_ms": 0.9, "p99_ms": 12.0}
    idle = {**unknown, "per_second": 0.0}
    assert found == {
        "errors": [],
        "nodes": [
            {"name": "n1", "in_flight": 3, "gets": busy, "puts": idle},
            {"name": "n2", "in_flight": 0, "gets": unknown, "puts": unknown},
        ],
        "busiest": [{"bucket": "carts", "key": "alice", "per_second": 4.0}],
        "largest": [{"bucket": "carts", "key": {"base64": "/w=="}, "bytes": 4096}],
        "siblings": [],
        "busiest_groups": [{"bucket": "sorted/orders", "group": "ann", "per_second": 3.0}],
        "largest_groups": [{"bucket": "sorted/orders", "group": "bob", "keys": 1_000_192}],
        "slow": [
            {
                "node": "n1",
                "what": "put",
                "bucket": "carts",
                "key": "new\nline",
                "ms": 63.0,
                "age_s": 4.0,
                "stages": [{"stage": "stored here", "ms": 2.0}, {"stage": "on disk", "ms": 61.0}],
            }
        ],
        "clients": [
            {
                "user": "ann",
                "host": "web1",
                "bucket": "jobs",
                "gets_per_second": 4,
                "puts_per_second": 0,
                "commits_per_second": 30,
                "scans_per_second": 20,
                "rows_per_second": 1000,
                "tombstones_per_second": 900,
                "in_flight": 2.5,
            }
        ],
        "key_clients": [{"bucket": "carts", "key": "alice", "user": "ann", "host": "web1"}],
        "sibling_writers": [],
        "locks": [
            {"name": "job", "holder": "web1:7", "age_s": 9, "waiters": 2, "longest_wait_s": 4}
        ],
        "buckets": [{"bucket": "jobs", "bytes": 900, "growth_bytes_per_second": -2}],
        "transactions": {
            "nodes": [
                {
                    "name": "n1",
                    "commits": {"per_second": 30, "p50_ms": 5, "p99_ms": 5},
                    "conflicts_per_second": 12,
                    "swept": 2,
                }
            ],
            "conflict_keys": [{"bucket": "strong/a", "key": "k", "per_second": 11}],
            "held_keys": [{"bucket": "strong/a", "key": "h", "age_s": 7}],
        },
        "silent": ["n3"],
    }


def test_a_large_cluster_shows_its_busiest_and_its_slowest_nodes(admin, capsys):
    nodes = [NodeActivity(f"n{k}", 2000, [(900, k)], [], 0, [], [], [], [], []) for k in range(99)]
    nodes[3] = nodes[3]._replace(puts=[(90_000, 1)])
    admin.answers["activity"] = [Activity(nodes, [])] * 4
    assert run(["top", "--interval", "0.001"]) == 0
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[2:]]
    assert (len(names), names[0], names[5], names[-1]) == (11, "n98", "n3", "all")
    assert run(["top", "--interval", "0.001", "--all"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2 + 99 + 1


def test_it_shows_the_clients_errors_with_the_latest_first(admin, capsys):
    errors = [ErrorCount("Overloaded", 3, "busy", 9000), ErrorCount("DiskFull", 1, "", 2000)]
    admin.answers["activity"] = [Activity([IDLE._replace(errors=errors)], [])] * 4
    assert run(["top"]) == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert rows[-2:] == ["1 2 s n2 DiskFull -", "3 9 s n2 Overloaded busy"]
    assert run(["top", "--json"]) == 0
    last = json.loads(capsys.readouterr().out)["errors"][-1]
    assert last == {"node": "n2", "kind": "Overloaded", "errors": 3, "age_s": 9, "last": "busy"}
