"""`cluster transfers` and `cluster wait --for transfers`."""

from __future__ import annotations

import json

import msgspec
import pytest

from dyn_cli.main import run
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.client.cluster import JobFigures, NodeStatus, Status, TransferFigures, Transfers
from dynamo_py.wire.client.members import Plan, PlanMove

MOVE = TransferFigures(7, "n1", "n4", 10, 40, 1024, 4096, 2000, "copying")
MOVED = MOVE._replace(keys=40, bytes=4096, age_ms=8000, state="copied")
BUSY = Transfers([MOVE], [("n1", 3)], [("n2", 1)], [])
NEARLY = Transfers([MOVED], [], [], [])
IDLE = Transfers([], [], [], [])


def status(**membership: str) -> Status:
    nodes = [
        NodeStatus(name, "00" * 16, "h:1", "z", 1, state, "up", 2, 0, 0, 0)
        for name, state in membership.items()
    ]
    return Status("dev", 7, "ab", True, nodes, [], 64, 3)


def plan(moves: int = 0, *, staged: bool = False) -> Plan:
    made = [PlanMove(token, "n1", "n4", -1) for token in range(moves)]
    return Plan(["n5 joins"] if staged else [], [], made, 0, 0, 0, 64, 3, 3, 64, "", [])


@pytest.fixture
def cluster(admin):
    """A cluster without transfers, unless a test replaces its answers."""
    admin.answers = {"transfers": [IDLE], "status": [status(n1="member")], "plan": [plan()]}
    return admin


def test_a_running_transfer_is_shown_with_its_rate_and_the_time_left(cluster, capsys):
    cluster.answers["transfers"] = [BUSY]
    assert run(["cluster", "transfers"]) == 0
    _, row, *rest = capsys.readouterr().out.splitlines()
    shown = "7 n1 n4 10 of 40 1.0 KiB of 4.0 KiB 512 B/s 6 s copying"
    assert " ".join(row.split()) == shown
    assert rest == ["n1 has 3 tokens to hand over", "n2 has 1 old partition to delete"]


def test_waiting_for_transfers_includes_copies_that_do_not_vote_yet(cluster, capsys):
    done = status(n1="member")
    filling = [msgspec.structs.replace(node, incomplete=3) for node in done.nodes]
    cluster.answers["status"] = [*[msgspec.structs.replace(done, nodes=filling)] * 2, done]
    assert run(["cluster", "wait", "--for", "transfers"]) == 0
    assert "n1 is still copying 3 partitions" in capsys.readouterr().err


def test_a_transfer_that_has_just_begun_has_no_rate_and_no_eta(cluster, capsys):
    begun = MOVE._replace(bytes=0, keys=0)
    cluster.answers["transfers"] = [Transfers([begun], [], [], ["n3"])]
    assert run(["cluster", "transfers", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    (transfer,) = found["transfers"]
    assert (transfer["bytes_per_second"], transfer["eta_s"]) == (None, None)
    assert found["silent"] == ["n3"]


def test_without_transfers_the_command_says_so(cluster, capsys):
    assert run(["cluster", "transfers"]) == 0
    assert capsys.readouterr().out == "no transfers are running\n"


def test_json_has_every_figure_of_a_transfer(cluster, capsys):
    cluster.answers["transfers"] = [BUSY]
    assert run(["cluster", "transfers", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "transfers": [
            {
                "partition": 7,
                "from": "n1",
                "to": "n4",
                "keys": 10,
                "keys_total": 40,
                "bytes": 1024,
                "bytes_total": 4096,
                "age_s": 2.0,
                "bytes_per_second": 512,
                "eta_s": 6.0,
                "state": "copying",
            }
        ],
        "tokens_left": {"n1": 3},
        "partitions_to_clean": {"n2": 1},
        "silent": [],
    }


def test_follow_without_a_terminal_prints_a_line_for_each_change(cluster, capsys):
    cluster.answers["transfers"] = [BUSY, BUSY, NodeUnavailable("a moment"), NEARLY, IDLE]
    assert run(["cluster", "transfers", "--follow"]) == 0
    first = "partition 7 from n1 to n4: 10 of 40 keys, 1.0 KiB of 4.0 KiB, copying"
    last = "partition 7 from n1 to n4: 40 of 40 keys, 4.0 KiB of 4.0 KiB, copied"
    assert capsys.readouterr().out.splitlines() == [
        first,
        "waiting: copying 1 partition",
        "waiting: n1 has 3 tokens to hand over",
        "waiting: n2 has 1 old partition to delete",
        last,
        "no transfers are running",
    ]


def test_follow_with_json_prints_a_document_for_each_change(cluster, capsys):
    cluster.answers["transfers"] = [BUSY, BUSY, IDLE]
    assert run(["cluster", "transfers", "--follow", "--json"]) == 0
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [len(document["transfers"]) for document in documents] == [1, 0]


def test_follow_goes_on_if_a_change_is_committed_but_has_not_begun(cluster, capsys):
    cluster.answers["plan"] = [plan(2), plan()]
    assert run(["cluster", "transfers", "--follow"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "waiting: 2 tokens to move",
        "no transfers are running",
    ]


def test_follow_goes_on_until_a_leaving_node_has_left(cluster, capsys):
    cluster.answers["status"] = [status(n1="member", n2="leaving"), status(n1="member")]
    assert run(["cluster", "transfers", "--follow"]) == 0
    assert "waiting: n2 is leaving" in capsys.readouterr().out


def test_follow_does_not_wait_for_staged_changes(cluster, capsys):
    cluster.answers["status"] = [status(n1="member", n5="joining")]
    cluster.answers["plan"] = [plan(2, staged=True)]
    assert run(["cluster", "transfers", "--follow"]) == 0
    assert capsys.readouterr().out == "no transfers are running\n"


def test_waiting_for_transfers_includes_nodes_that_wait_to_join(cluster, capsys):
    cluster.answers["transfers"] = [BUSY, IDLE]
    cluster.answers["status"] = [
        status(n1="member"),
        status(n1="member", n5="joining"),
        status(n1="member"),
    ]
    assert run(["cluster", "wait", "--for", "transfers"]) == 0
    shown = capsys.readouterr()
    assert shown.out == "no transfers are running\n"
    assert "copying 1 partition; n1 has 3 tokens to hand over" in shown.err
    assert "n5 is waiting to join" in shown.err


def test_follow_on_a_terminal_shows_the_table_again_and_again(cluster, capsys, monkeypatch):
    monkeypatch.setattr("dyn_cli.cluster.transfers.is_terminal", lambda stream: True)
    monkeypatch.setenv("FORCE_COLOR", "1")
    cluster.answers["transfers"] = [BUSY, NEARLY, IDLE]
    assert run(["cluster", "transfers", "--follow"]) == 0
    shown = capsys.readouterr().out
    assert "waiting: n1 has 3 tokens to hand over" in shown
    assert "4.0 KiB of 4.0 KiB" in shown
    assert shown.endswith("no transfers are running\n")


@pytest.mark.parametrize("is_terminal", [False, True])
def test_follow_shows_the_rate_and_the_time_left(cluster, capsys, monkeypatch, is_terminal):
    monkeypatch.setattr("dyn_cli.cluster.transfers.is_terminal", lambda stream: is_terminal)
    monkeypatch.setenv("FORCE_COLOR", "1")
    job = JobFigures("transfer", "partition", left=30, per_hour=600, eta_s=180)
    nodes = cluster.answers["status"][0].nodes
    nodes[0] = msgspec.structs.replace(nodes[0], jobs=[job])
    cluster.answers["transfers"] = [BUSY, IDLE]
    assert run(["cluster", "transfers", "--follow"]) == 0
    assert "10 partitions/min, about 3" in capsys.readouterr().out
