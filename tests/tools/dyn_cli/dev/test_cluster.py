"""`dyn-cli dev` without node processes: the cluster's state file, node arguments and logs."""

from __future__ import annotations

import json
from itertools import pairwise

import msgspec
import pytest

from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.processes import ProcessState
from dyn_cli.dev.up import open_or_create
from dyn_cli.framework.failures import Refused
from dyn_cli.main import run


@pytest.fixture
def cluster(tmp_path):
    return open_or_create(tmp_path / "dev")


def found(cluster: DevCluster) -> None:
    cluster._save(msgspec.structs.replace(cluster._entry, is_founded=True))


def seeds(cluster: DevCluster, number: int) -> list[str]:
    arguments = cluster._arguments(cluster.node(number))
    return [value for name, value in pairwise(arguments) if name == "--seed"]


def test_a_new_cluster_has_three_stopped_nodes_on_the_default_ports(cluster):
    assert cluster.addresses == ("127.0.0.1:7700", "127.0.0.1:7710", "127.0.0.1:7720")
    assert [cluster.state(n) for n in (1, 2, 3)] == [ProcessState.STOPPED] * 3


def test_node_1_is_the_seed_of_a_new_cluster_and_later_each_node_has_all_others(cluster):
    assert [seeds(cluster, n) for n in (1, 2, 3)] == [[], ["127.0.0.1:7701"], ["127.0.0.1:7701"]]
    found(cluster)
    assert seeds(cluster, 1) == ["127.0.0.1:7711", "127.0.0.1:7721"]
    assert seeds(cluster, 3) == ["127.0.0.1:7701", "127.0.0.1:7711"]


def test_a_node_is_started_with_the_options_of_its_cluster(tmp_path):
    created = open_or_create(tmp_path, nodes=2, base_port=9000, partitions=8, replicas=2)
    arguments = " ".join(created._arguments(created.node(2)))
    assert f"--name n2 --data {tmp_path / 'n2'}" in arguments
    assert "--listen 127.0.0.1:9010 --peer-listen 127.0.0.1:9011 --http 127.0.0.1:9012" in arguments
    assert "--cluster dev --partitions 8 --replicas 2" in arguments


def test_an_added_node_keeps_its_zone_and_weight(cluster):
    cluster._save(cluster._entry.with_new_node(zone="cellar", weight=3))
    again = DevCluster.open(cluster.directory.path)
    assert "--weight 3 --zone cellar" in " ".join(again._arguments(again.node(4)))
    assert "--zone" not in again._arguments(again.node(3))


def test_an_existing_cluster_is_opened_and_refuses_other_options(tmp_path, cluster):
    again = open_or_create(tmp_path / "dev", nodes=3, base_port=7700)
    assert again.addresses == cluster.addresses
    for name, other in (("nodes", 5), ("base_port", 9000), ("partitions", 8), ("replicas", 2)):
        with pytest.raises(Refused, match=f"has --{name.replace('_', '-')} "):
            open_or_create(tmp_path / "dev", **{name: other})


def test_a_stopped_node_cannot_be_killed_stopped_paused_or_resumed(tmp_path, cluster, capsys):
    for action in ("kill", "stop", "pause", "resume"):
        assert run(["dev", action, "n2", "--dir", str(tmp_path / "dev")]) == 5
        assert capsys.readouterr().err == f"dyn-cli: cannot {action} n2: it is stopped\n"


def test_an_unknown_node_is_a_usage_error(tmp_path, cluster, capsys):
    for action in ("kill", "stop", "start", "pause", "resume", "logs"):
        assert run(["dev", action, "4", "--dir", str(tmp_path / "dev")]) == 2
        assert "there is no node 4: the cluster has 3 nodes" in capsys.readouterr().err


def test_status_json_has_every_field(tmp_path, cluster, capsys):
    assert run(["dev", "status", "--json", "--dir", str(tmp_path / "dev")]) == 0
    first, *others = json.loads(capsys.readouterr().out)["nodes"]
    assert len(others) == 2
    assert first == {
        "number": 1,
        "name": "n1",
        "region": "main",
        "pid": None,
        "client": "127.0.0.1:7700",
        "peer": "127.0.0.1:7701",
        "http": "127.0.0.1:7702",
        "state": "stopped",
    }


@pytest.mark.parametrize("action", ["status", "down", "add", "kill 1", "logs 1"])
def test_without_a_cluster_every_command_says_how_to_create_one(tmp_path, capsys, action):
    directory = tmp_path / "none"
    assert run(["dev", *action.split(), "--dir", str(directory)]) == 5
    assert f"create one with dyn-cli dev up --dir {directory}" in capsys.readouterr().err
    assert not directory.exists()


def test_the_directory_that_contains_a_cluster_is_answered_with_the_right_one(tmp_path, capsys):
    open_or_create(tmp_path / ".dev")
    assert run(["dev", "status", "--dir", str(tmp_path)]) == 5
    assert f"say --dir {tmp_path / '.dev'}" in capsys.readouterr().err


def test_purge_deletes_the_cluster_and_no_other_files(tmp_path):
    open_or_create(tmp_path, nodes=1, replicas=1)
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1.log").write_text("hello\n")
    (tmp_path / "mine").write_text("keep")
    assert run(["dev", "down", "--purge", "--dir", str(tmp_path)]) == 0
    assert [each.name for each in tmp_path.iterdir()] == ["mine"]


def test_logs_prints_the_last_lines(tmp_path, cluster, capsys):
    directory = str(tmp_path / "dev")
    assert run(["dev", "logs", "1", "--dir", directory]) == 5
    assert "it was never started" in capsys.readouterr().err
    cluster.directory.log_of(cluster.node(1)).write_text("one\ntwo\nthree\nunfinished")
    assert run(["dev", "logs", "1", "--lines", "2", "--dir", directory]) == 0
    assert capsys.readouterr().out == "two\nthree\nunfinished\n"
    assert run(["dev", "logs", "1", "--lines", "1", "--json", "--dir", directory]) == 0
    first, _ = capsys.readouterr().out.splitlines()
    assert json.loads(first) == {"node": "n1", "line": "three"}


def test_the_quoted_end_of_a_log_begins_at_the_last_start(cluster):
    log = cluster.directory.log_of(cluster.node(1))
    log.write_text("an earlier run\n")
    cluster._log_starts[1] = log.stat().st_size
    assert cluster.tail(1, 5) == []
    with log.open("a") as file:
        file.write("one\ntwo\n")
    assert cluster.tail(1, 1) == ["two"]


def test_a_wait_fails_only_if_a_node_that_it_waits_for_has_ended(cluster):
    """Node 2 was killed on purpose, which is no reason to give up on node 1."""
    cluster._log_starts |= {2: 0, 3: 0}
    cluster._check_alive((1,))
    with pytest.raises(Refused, match="n3 did not start"):
        cluster._check_alive((3,))


def test_a_node_is_added_only_while_another_one_runs(tmp_path, cluster, capsys):
    assert run(["dev", "add", "--dir", str(tmp_path / "dev")]) == 5
    assert "no node is running" in capsys.readouterr().err
    assert len(DevCluster.open(tmp_path / "dev").nodes) == 3


def test_a_node_that_has_left_is_not_started_again_with_the_others(cluster):
    found(cluster)
    log = cluster.directory.log_of(cluster.node(3))
    log.write_text("dyn-cli: node n3 is removed from cluster 'dev', which is final: start it\n")
    cluster._log_starts |= {3: 0}
    with pytest.raises(Refused, match="n3 did not start: node n3 is removed"):
        cluster._check_alive((3,))
    cluster._check_alive((2, 3))
    again = DevCluster.open(cluster.directory.path)
    assert again.node(3).is_gone
    assert again.addresses == ("127.0.0.1:7700", "127.0.0.1:7710")
    assert seeds(again, 1) == ["127.0.0.1:7711"]
