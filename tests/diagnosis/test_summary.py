"""Tests of the console's summary sentence for each state of the cluster."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.summary import Summary, Tone, starting, summarize
from dynamo_py.wire.client.cluster import (
    HintFigures,
    HintsKept,
    NodeStatus,
    PairSync,
    Status,
    Sync,
    TransferFigures,
    Transfers,
)
from dynamo_py.wire.client.members import Loss
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.client.vitals import Concern, DiskVitals, NodeVitals

MIB = 1024 * 1024


def node(name: str, **fields: Any) -> NodeStatus:
    """Return the status of a healthy member, with ``fields`` overridden."""
    usual = NodeStatus(name, "", f"{name}:1", "", 1, "member", "up", 8, 0, 0, 0, state_ms=240_000)
    return msgspec.structs.replace(usual, **fields)


def summary_of(*nodes: NodeStatus, waiting=(), exposure="", **fields: Any) -> Summary:
    """Return the summary of a cluster that keeps 3 replicas of each key."""
    status = Status("c", 1, "", True, list(nodes), list(waiting), 64, 3)
    vitals = [
        NodeVitals(each.name, 240_000, disk=DiskVitals(is_full=each.disk_full), exposure=exposure)
        for each in nodes
        if each.state != "down"
    ]
    return summarize(Situation(status, vitals=vitals, **fields))


def five(**third: Any) -> list[NodeStatus]:
    """Return five healthy members, with the fields in ``third`` overridden for n3."""
    return [node(f"n{i}", **(third if i == 3 else {})) for i in range(1, 6)]


def hints_for(*targets: str) -> HintFigures:
    return HintFigures([HintsKept("n4", name, 156, 9, 9, 0, -1) for name in targets], 0, [], [])


def test_a_cluster_at_rest_asks_for_nothing():
    text = "5 of 5 nodes are up, every key has 3 replicas, no data is moving"
    assert summary_of(*five()) == Summary(Tone.GOOD, text)


def test_a_node_that_is_down_is_to_be_checked():
    loss = Loss(["n3"], 64, 0, 0, 38)
    found = summary_of(*five(state="down"), loss=loss, hints=hints_for("n3"))
    assert found.text == (
        "4 of 5 nodes are up (n3 down for 4 min), 59 % of the keys are missing a replica,"
        " 156 writes are waiting for n3"
    )
    (remedy,) = found.todo
    assert remedy.startswith("check whether the host of n3 is up")
    assert found.tone is Tone.WARNING


def test_a_node_that_went_down_just_now_is_no_warning():
    found = summary_of(*five(state="down", state_ms=5000))
    assert (found.tone, found.todo) == (Tone.BUSY, [])


def test_a_suspected_node_is_named_without_an_alarm():
    found = summary_of(*five(state="suspect"))
    assert found.text.startswith("5 of 5 nodes are up (n3 just stopped responding), ")
    assert (found.tone, found.todo) == (Tone.BUSY, [])


@pytest.mark.parametrize("state", ["up", "suspect", "down"])
def test_a_member_that_is_still_starting_does_not_count_as_up(state):
    nodes = five(state=state, state_ms=2000, address="")
    vitals = [NodeVitals(each.name, 240_000) for each in nodes if each.address]
    found = summarize(Situation(Status("c", 1, "", True, nodes, [], 64, 3), vitals=vitals))
    assert found.text.startswith("4 of 5 nodes are up (n3 starting), ")
    assert found.tone is not Tone.WARNING


def test_a_minority_does_not_claim_that_the_others_are_down():
    gone = [node(f"n{i}", state="down") for i in (2, 3, 4, 5)]
    found = summary_of(node("n1"), *gone, loss=Loss([], 64, 16, 48, 0))
    assert found.tone is Tone.DANGER
    assert found.text.startswith(
        "1 of 5 nodes is up (n2, n3, n4 and 1 more unreachable from here for 4 min), 25 % of the"
        " keys have no reachable replica"
    )
    assert found.todo[0].startswith("run `doctor` locally")


def test_keys_with_most_replicas_unreachable_are_a_danger():
    down = [node(name, state="down", state_ms=9000) for name in ("n1", "n2")]
    found = summary_of(*down, *five()[2:], loss=Loss([], 64, 0, 6, 50))
    assert "9 % of the keys have most of their 3 replicas on nodes that are down" in found.text
    assert (found.tone, len(found.todo)) == (Tone.DANGER, 1)


def test_a_leaving_node_says_what_is_left_and_for_how_long():
    transfers = Transfers(
        [TransferFigures(1, "n3", "n1", 5, 9, 20 * MIB, 60 * MIB, 10_000, "copying")], [], [], []
    )
    found = summary_of(*five(membership="leaving"), transfers=transfers)
    assert found.text.endswith(
        "every key has 3 replicas, 40 MiB are left to move from n3, in about 20 s"
    )
    assert (found.tone, found.todo) == (Tone.BUSY, [])


def test_a_node_that_cannot_leave_says_for_whom_it_waits():
    nodes = [node("n1", state="down"), *five(membership="leaving")[1:]]
    copied = TransferFigures(1, "n3", "n2", 5, 5, 9, 9, 1000, "copied")
    found = summary_of(*nodes, transfers=Transfers([copied], [("n3", 1)], [], []))
    assert found.text.endswith(", n3 can leave once n1 is up")


def test_a_node_that_is_bootstrapping_is_no_warning():
    found = summary_of(*five(incomplete=12))
    assert "n3 is bootstrapping" in found.text
    assert (found.tone, found.todo) == (Tone.BUSY, [])


@pytest.mark.parametrize(
    ("pair", "text"),
    [
        (PairSync(1, "n1", "n2", 9, 4, "4 keys differed"), "replicas of 4 keys differ"),
        (PairSync(1, "n1", "n2", -1, 0, "not compared yet"), "replicas are still being compared"),
    ],
)
def test_replicas_that_differ_are_not_called_equal(pair, text):
    found = summary_of(*five(), sync=Sync([pair], []))
    assert text in found.text
    assert (found.tone, found.todo) == (Tone.BUSY, [])


@pytest.mark.parametrize(
    ("fields", "tone", "todo"),
    [
        (
            {"disk_full": True},
            Tone.DANGER,
            "free up disk space on n3, but delete no file in its data directory",
        ),
        (
            {"ahead_ms": -40_000},
            Tone.WARNING,
            "correct the clock of n3, which is 40 s behind: `timedatectl set-ntp true`",
        ),
        (
            {"state": "drained"},
            Tone.WARNING,
            "restart n3, which will not serve clients until then",
        ),
    ],
)
def test_the_need_of_a_node_is_a_task_for_operators(fields, tone, todo):
    found = summary_of(*five(**fields))
    assert (found.tone, found.todo) == (tone, [todo])


def test_the_state_names_all_nodes_that_need_something():
    nodes = [node("n1", state="down"), node("n2", disk_full=True), node("n3")]
    text = "2 of 3 nodes are up (n1 down for 4 min; n2 out of disk space), "
    assert summary_of(*nodes).text.startswith(text)


def test_a_planned_change_is_to_be_committed_or_discarded():
    staged = "n3 is staged to leave: `dyn-cli cluster plan`, then `commit`"
    found = summary_of(*five(), waiting=[staged])
    assert found.todo == ["review the planned membership change with `dyn-cli cluster plan`"]


def test_fewer_nodes_than_replicas_ask_for_more():
    found = summary_of(node("n1"))
    assert found.text == "1 of 1 node is up, every key has 1 replica, no data is moving"
    assert found.todo == ["add 2 nodes so that every key can have 3 replicas"]


def test_the_most_urgent_comes_first():
    found = summary_of(node("n1", ahead_ms=60_000), node("n2", disk_full=True), node("n3"))
    assert [each.split()[0] for each in found.todo] == ["free", "correct"]


def test_a_node_without_a_cluster_says_what_it_waits_for():
    assert starting("n2", "this node waits for a seed: n1 does not answer") == Summary(
        Tone.BUSY, "this node waits for a seed: n1 does not answer"
    )


def test_an_open_cluster_asks_operators_to_restrict_access():
    exposure = "whoever reaches this node can read and write everything: make certificates"
    found = summary_of(*five(), exposure=exposure)
    assert found.tone is Tone.WARNING
    assert found.todo == starting("n1", "", Concern(*exposure.split(": "))).todo
    assert found.todo[0].startswith("restrict access to this cluster")


@pytest.mark.parametrize(
    ("down", "remote", "tone", "task"),
    [
        ("", {}, Tone.GOOD, ""),
        ("", {"state": "leaving"}, Tone.BUSY, ""),
        ("", {"lag_seconds": 600}, Tone.WARNING, "us, which is 10 min behind"),
        ("xyz", {}, Tone.WARNING, "ask in region us"),
        ("xy", {"is_home": True}, Tone.DANGER, '"Losing a region" in the manual'),
        ("ab", {}, Tone.DANGER, '"Lost nodes" in the manual'),
    ],
)
def test_each_region_is_judged_separately(down, remote, tone, task):
    regions = [
        Region("eu", "active", list("abc"), is_local=True),
        Region("us", "active", list("xyz"))._replace(**remote),
    ]
    nodes = [
        node(name, region=region.name, state="down" if name in down else "up")
        for region in regions
        for name in region.nodes
    ]
    silent = [name for name in down if name in "xyz"]
    found = summary_of(*nodes, regions=regions, sync=Sync([], silent))
    assert (found.tone, len(found.todo)) == (tone, bool(task))
    assert task in "".join(found.todo)
    assert "3 replicas in eu" in found.text


def test_hints_are_blamed_only_on_the_node_that_they_wait_for():
    nodes = [node("n1", disk_full=True), *five(state="down")[1:]]
    full, down = summary_of(*nodes, hints=hints_for("n3")).findings
    assert "156 hinted writes" in down.evidence
    assert "hinted" not in full.evidence
