"""Further nodes of a machine are counted on from the first one."""

from __future__ import annotations

import os
import re

import pytest

from dynamo_py.config import NodeConfig
from dynamo_py.errors import InvalidRequest
from dynamo_py.node.process_configs import (
    configs_of,
    directories_on_other_disks,
    sisters_of,
    surplus_numbers,
)
from dynamo_py.storage.directory import NODE_FILE, NodeIdentity, write_identity


def config(**fields) -> NodeConfig:
    return NodeConfig(**{"name": "n1", "data_dir": "/d/data", "processes": 3, **fields}).checked()


def test_the_first_node_is_what_it_would_be_alone():
    alone = config(seeds=("a:1", "b:1"), expect=2, http_listen="h:3")
    assert configs_of(alone)[0] == alone
    assert configs_of(config(processes=1)) == [config(processes=1)]


def test_names_directories_and_ports_are_counted_on():
    first = config(
        listen="0.0.0.0:7700",
        peer_listen="[::]:7701",
        http_listen="h:0",
        advertise="a.example:7700",
        peer_advertise="a.example:17701",
        zone="rack",
        weight=2,
    )
    _, second, third = configs_of(first)
    assert (second.name, second.data_dir) == ("n1-2", "/d/data-2")
    assert (third.name, third.data_dir) == ("n1-3", "/d/data-3")
    assert (second.listen, third.listen) == ("0.0.0.0:7710", "0.0.0.0:7720")
    assert (second.peer_listen, second.peer_advertise) == ("[::]:7711", "a.example:17711")
    assert (second.advertise, second.http_listen) == ("a.example:7710", "h:0")
    assert (second.zone, second.weight) == ("rack", 2)


def test_further_nodes_join_the_first_ones_cluster_and_share_its_machine():
    alone, waiting = config(), config(seeds=("a:1", "b:1", "c:1"), expect=3, machine="host-7")
    for second in configs_of(alone)[1:]:
        assert (second.seeds, second.machine) == (("127.0.0.1:7701",), "n1")
    for second in configs_of(waiting)[1:]:
        assert (second.seeds, second.expect) == (waiting.seeds, 0)
        assert second.machine == "host-7"


def test_further_nodes_know_that_one_name_stands_for_the_first_nodes_of_all_machines():
    for second in configs_of(config(seeds=("store:1",), expect=3))[1:]:
        assert (second.seeds, second.expect) == (("store:1",), 3)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"http_listen": "127.0.0.1:7711"}, "peer_listen of n1-2 and http_listen of n1 would"),
        ({"http_listen": "0.0.0.0:7720"}, "would both have port 7720"),
        ({"listen": "127.0.0.1:65530"}, "listen: 127.0.0.1:65530 leaves no port for node 2 of 3"),
        ({"peer_listen": "127.0.0.1:0"}, "peer_listen: with several processes it needs a port"),
        ({"peer_listen": None}, "peer_listen: with several processes it needs a port"),
        ({"name": "n" * 64}, "name: 1 to 64"),
    ],
)
def test_what_cannot_be_counted_on_is_refused(wrong, why):
    with pytest.raises(InvalidRequest) as refused:
        configs_of(config(**wrong))
    assert re.search(why, refused.value.message)


def test_nodes_that_were_started_with_more_processes_are_found(tmp_path):
    for number in (2, 3, 5):
        (tmp_path / f"data-{number}").mkdir()
        (tmp_path / f"data-{number}" / "node.json").touch()
    now = config(data_dir=str(tmp_path / "data"), processes=1)
    assert surplus_numbers(now) == [2, 3, 5]
    first, fifth = configs_of(now, [5])
    assert first == now
    assert (fifth.name, fifth.listen, fifth.machine) == ("n1-5", "127.0.0.1:7740", "n1")
    assert sisters_of(now, [5]).names == ("n1", "n1-5")


def test_only_intact_directories_tell_the_ids_of_a_machines_nodes(tmp_path):
    sisters = sisters_of(NodeConfig(name="a", data_dir=str(tmp_path / "a"), processes=3))
    assert sisters.read_ids() == ()
    for name in ("a-2", "a-3"):
        (tmp_path / name).mkdir()
    (tmp_path / "a-2" / NODE_FILE).write_text("damaged")
    write_identity(tmp_path / "a-3", NodeIdentity(1, "ab" * 16, None, "dynamo", 0))
    assert sisters.read_ids() == (b"\xab" * 16,)


def test_directories_beside_a_mount_point_are_on_another_disk(monkeypatch):
    monkeypatch.setattr(os.path, "ismount", {"/disk", "/disk-3"}.__contains__)
    for data_dir, expected in ("/disk", ["/disk-2", "/disk-4"]), ("/disk/node", []):
        config = NodeConfig(name="n1", data_dir=data_dir, processes=4)
        assert directories_on_other_disks(config) == expected
