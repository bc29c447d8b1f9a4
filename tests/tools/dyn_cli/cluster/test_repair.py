"""`repair`, `check` and `cluster wait --for sync`."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import trio

from dyn_cli.main import run
from dynamo_py.wire.client.cluster import NodeStatus, PairSync, Ring, RingNode, Status, Sync
from dynamo_py.wire.client.regions import Region


class FakeCluster:
    """Nodes n1, n2 and n3, which compare all pairs again when they are asked to hurry."""

    remote_target = 0

    def __init__(self) -> None:
        self.compared_at: dict[tuple[int, str, str], float] = {}
        self.problems: dict[tuple[int, str, str], str] = {}
        self.hurry_takes_s = 1.0
        self.silent: list[str] = []
        self.states = {"n1": "up", "n2": "up", "n3": "up"}
        self.hint_counts = dict.fromkeys(self.states, 0)
        self.incomplete = dict.fromkeys(self.states, 0)
        self.machines: dict[str, str] = {}
        self.replicas = 3
        self.remote: list[NodeStatus] = []
        self.remote_replicas = 1
        self.hurried_at: float | None = None
        for partition in (0, 1):
            for pair in (("n1", "n2"), ("n1", "n3"), ("n2", "n3")):
                self.compared_at[(partition, *pair)] = -5.0

    async def status(self, **named):
        await trio.lowlevel.checkpoint()
        nodes = [
            NodeStatus(
                name, "00", "h:1", "", 1, "member", state, 1, 0, 0, self.hint_counts[name],
                self.incomplete[name], machine=self.machines.get(name, ""),
            )
            for name, state in self.states.items()
        ]  # fmt: skip
        return Status("dev", 7, "ab", True, nodes + self.remote, [], 2, self.replicas)

    async def regions(self):
        await trio.lowlevel.checkpoint()
        return [Region("us", "active", [], [], self.remote_replicas, self.remote_target)]

    def add_remote(self, name, state="up"):
        node = NodeStatus(name, "00", "h:1", "", 1, "member", state, 1, 0, 0, 0, region="us")
        self.remote.append(node)

    async def sync(self, *, compare=False, **named):
        await trio.lowlevel.checkpoint()
        now = trio.current_time()
        if self.hurried_at is not None and now >= self.hurried_at + self.hurry_takes_s:
            for place in self.compared_at:
                self.compared_at[place] = self.hurried_at + self.hurry_takes_s
        if compare and (self.hurried_at is None or now > self.hurried_at + self.hurry_takes_s):
            self.hurried_at = now
        return Sync(
            [
                PairSync(*place, int((now - at) * 1000), 0, self.problems.get(place, ""))
                for place, at in self.compared_at.items()
            ],
            self.silent,
        )


@pytest.fixture
def cluster(use_store):
    """A cluster whose replicas are equal, unless a test changes it."""
    fake = FakeCluster()
    use_store(SimpleNamespace(admin=fake))
    return fake


def test_wait_for_sync_ends_when_all_pairs_were_compared_after_its_start(cluster, capsys):
    assert run(["cluster", "wait", "--for", "sync"]) == 0
    shown = capsys.readouterr()
    assert shown.out == "all replicas are equal\n"
    assert "waiting: 0 of 6 pairs of copies compared" in shown.err


def test_repair_shows_its_progress_and_what_differs(cluster, capsys):
    cluster.problems[1, "n1", "n3"] = "7 keys differed"
    cluster.hurry_takes_s = 2.0
    assert run(["repair", "--timeout", "5"]) == 4
    err = capsys.readouterr().err
    assert "5 of 6 pairs of copies compared, about 1 s left" in err
    assert "partition 1 on n1 and n3: 7 keys differed" in err
    assert run(["repair", "--partition", "0"]) == 0
    assert capsys.readouterr().out.startswith("3 pairs of copies compared in ")


def test_repair_with_json_prints_one_document(cluster, capsys):
    assert run(["repair", "--bucket", "b", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["in_sync"], found["pairs"]) == (True, 6)


def test_repair_of_a_partition_without_two_replicas_is_status_1(cluster):
    assert run(["repair", "--partition", "77"]) == 1


def test_check_is_status_0_if_all_replicas_are_equal(cluster, capsys):
    assert run(["check", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "in_sync": True,
        "partitions": [],
        "silent": [],
    }


def test_check_is_status_1_and_names_the_partitions_that_differ(cluster, capsys):
    cluster.problems[1, "n1", "n3"] = "7 keys differed"
    assert run(["check", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert not found["in_sync"]
    assert found["partitions"] == [
        {"partition": 1, "problems": ["partition 1 on n1 and n3: 7 keys differed"]}
    ]


def test_check_shows_one_line_for_all_partitions_with_the_same_problem(cluster, capsys):
    cluster.silent = ["n2"]
    cluster.problems = dict.fromkeys([(0, "n1", "n2"), (1, "n1", "n2")], "n2 is down")
    assert run(["check"]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "not all replicas are equal:",
        "  n2 does not answer",
        "  2 partitions on n1 and n2: n2 is down",
    ]


def test_a_node_can_be_stopped_if_the_others_have_all_that_it_has(cluster, capsys):
    assert run(["check", "n1", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["node"], found["safe_to_stop"], found["reasons"]) == ("n1", True, [])


def spoil_hints(cluster):
    cluster.hint_counts["n1"] = 3


def spoil_state(cluster):
    cluster.states["n3"] = "down"


def spoil_copies(cluster):
    cluster.incomplete["n2"] = 4


def spoil_pair(cluster):
    cluster.problems[0, "n1", "n2"] = "1 keys differed"


def spoil_number(cluster):
    for place in [place for place in cluster.compared_at if "n3" in place]:
        del cluster.compared_at[place]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (spoil_hints, "n1 holds 3 hints for other nodes"),
        (spoil_state, "n3 is already down"),
        (spoil_copies, "n2 is still copying 4 partitions"),
        (spoil_pair, "1 partition of n1 differs from other replicas"),
        (spoil_number, "some keys would have fewer than 2 replicas to answer"),
    ],
)
def test_a_node_should_not_be_stopped_for_each_of_these_reasons(cluster, capsys, spoil, reason):
    spoil(cluster)
    assert run(["check", "n1"]) == 1
    assert f"  {reason}" in capsys.readouterr().out.splitlines()


def test_a_node_with_the_only_replica_should_not_be_stopped(cluster, capsys):
    cluster.replicas, cluster.compared_at = 1, {}
    assert run(["check", "n1"]) == 1
    assert "n1 has the only replica of some keys" in capsys.readouterr().out


@pytest.mark.parametrize(("replicas", "reason"), [(1, "only replica"), (5, "fewer than 3")])
def test_check_counts_the_nodes_and_replicas_of_the_nodes_region(cluster, capsys, replicas, reason):
    cluster.remote_replicas = replicas
    for name in ("n4", "n5", "n6"):
        cluster.add_remote(name)
    assert run(["check", "n4"]) == 1
    assert reason in capsys.readouterr().out


def test_a_node_can_be_stopped_during_an_outage_in_another_region(cluster):
    cluster.add_remote("n4")
    cluster.add_remote("n5", "down")
    cluster.silent = ["n5"]
    cluster.compared_at[0, "n4", "n5"] = -5.0
    cluster.problems[0, "n4", "n5"] = "n5 is down"
    assert run(["check", "n1"]) == 0
    assert run(["check"]) == 1


def test_no_node_should_be_stopped_while_n_is_being_lowered(cluster, capsys):
    cluster.remote_replicas, cluster.remote_target = 3, 2
    for name in ("n4", "n5", "n6"):
        cluster.add_remote(name)
    assert run(["check", "n4"]) == 1
    assert "being lowered to 2" in capsys.readouterr().out


def test_check_of_an_unknown_node_is_status_1(cluster):
    assert run(["check", "n9"]) == 1


def enlarge(cluster, dead, owners=lambda: range(13)):
    async def ring():
        states = cluster.states.items()
        nodes = [RingNode(name.encode().ljust(16), name, "", "", state) for name, state in states]
        return Ring("dev", bytes(16), 3, 1, nodes, [*owners(), 12, 12, 12])

    async def hints():
        kept = SimpleNamespace(holder="n1", target=dead, hints=1, eta_s=-1)
        return SimpleNamespace(kept=[kept], silent=[dead], counting=[])

    cluster.states = {f"n{k}": "up" for k in range(1, 14)} | {dead: "down"}
    cluster.incomplete = dict.fromkeys(cluster.states, 0)
    cluster.hint_counts = cluster.incomplete | {"n1": 1}
    cluster.ring, cluster.hints, cluster.silent = ring, hints, [dead]
    cluster.compared_at[5, "n6", dead], cluster.problems[5, "n6", dead] = -5.0, "is down"


def test_check_notices_that_a_transfer_has_put_the_node_beside_a_dead_node(cluster, capsys):
    enlarge(
        cluster, "n7", lambda: range(13) if cluster.hurried_at is None else [0, 6, *range(2, 13)]
    )
    assert run(["check", "n1"]) == 1
    assert "n7 is already down" in capsys.readouterr().out


@pytest.mark.parametrize("condition", ["hints", "sync"])
def test_wait_ignores_a_node_only_while_it_is_down(cluster, condition):
    enlarge(cluster, "n7")
    cluster.states["n7"] = "up"
    assert run(["cluster", "wait", "--for", condition, "--timeout", "5", "--ignore", "n7"]) == 4


@pytest.mark.parametrize(("dead", "status"), [("n7", 0), ("n12", 1)])
def test_a_large_cluster_can_be_restarted_around_a_dead_node(cluster, capsys, dead, status):
    enlarge(cluster, dead)
    assert run(["check", "n1"]) == status
    assert (f"{dead} is already down" in capsys.readouterr().out) == bool(status)
    assert run(["cluster", "wait", "--for", "hints,sync", "--timeout", "5"]) != 0
    assert run(["cluster", "wait", "--for", "hints,sync", "--timeout", "5", "--ignore", dead]) == 0


@pytest.mark.parametrize(("machine", "status"), [("c", 0), ("d", 4)])
def test_wait_ignores_the_dead_nodes_of_a_machine(cluster, machine, status):
    enlarge(cluster, "n7")
    cluster.machines = {"n7": "c", "n8": "d"}
    assert run(["cluster", "wait", "--for=hints", "--timeout=5", "--ignore", machine]) == status


def test_check_of_a_first_node_points_out_the_rest_of_its_machine(cluster, capsys):
    cluster.machines = {"n1": "n1", "n2": "n1"}
    assert run(["check", "n1"]) == 0
    assert "--machine n1" in capsys.readouterr().err
