"""`cluster ring`."""

from __future__ import annotations

import json

from dyn_cli.main import run
from dynamo_py.wire.client.cluster import Ring, RingNode

NODES = [
    RingNode(b"2" * 16, "n2", "h:2", "west", "down"),
    RingNode(b"1" * 16, "n1", "h:1", "east", "up"),
]
RING = Ring("dev", b"c" * 16, 2, 7, NODES, [1, 0, 1, -1])


def test_text_is_a_table_of_nodes_and_a_letter_for_each_token(admin, capsys):
    admin.answers["ring"] = [RING]
    assert run(["cluster", "ring"]) == 0
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "cluster dev: 4 tokens, each key on 2 nodes",
        "name zone state tokens share",
        "A n1 east up 2 50.0%",
        "B n2 west down 1 25.0%",
        "",
        "0 A B A ?",
    ]


def test_a_line_has_32_tokens(admin, capsys):
    admin.answers["ring"] = [Ring("dev", b"c" * 16, 2, 7, NODES, [0, 1] * 32)]
    assert run(["cluster", "ring"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [
        " 0  " + " ".join("BA" * 16),
        "32  " + " ".join("BA" * 16),
    ]


def test_with_more_nodes_than_letters_there_is_only_the_table(admin, capsys):
    nodes = [RingNode(bytes([n]) * 16, f"n{n:03}", "h:1", "", "up") for n in range(64)]
    admin.answers["ring"] = [Ring("dev", b"c" * 16, 2, 7, nodes, list(range(64)))]
    assert run(["cluster", "ring"]) == 0
    assert capsys.readouterr().out.splitlines()[-1].split()[:2] == ["n063", "up"]


def test_json_has_the_tokens_of_each_node_and_the_owner_of_each_token(admin, capsys):
    admin.answers["ring"] = [RING]
    assert run(["cluster", "ring", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["cluster"], found["partitions"], found["replicas"]) == ("dev", 4, 2)
    assert [node["name"] for node in found["nodes"]] == ["n1", "n2"]
    assert found["nodes"][0] == {
        "name": "n1",
        "id": (b"1" * 16).hex(),
        "zone": "east",
        "state": "up",
        "tokens": [0, 2],
    }
    assert found["owners"] == ["n1", "n2", "n1", None]
