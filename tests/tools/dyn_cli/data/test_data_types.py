"""`incr`, `sadd`, `srem`, and `get` of what they have made."""

from __future__ import annotations

import json

import pytest

from dyn_cli.main import run
from dynamo_py import sync


@pytest.fixture(autouse=True)
def node(tmp_path, monkeypatch):
    with sync.open_node(data_dir=tmp_path / "n", partitions=1, listen="127.0.0.1:0") as node:
        monkeypatch.setenv("DYN_NODES", node.addresses["client"])
        yield node


def test_counters_and_sets_are_changed_and_shown(capsys):
    for line in ("incr hits", "incr hits -5", "sadd tags red green", "srem tags red", "get tags"):
        assert run(line.split()) == 0
    assert capsys.readouterr().out.split("\n") == [
        *("1", "-4", "added red, green", "removed red", "green", "")
    ]
    assert run(["--json", "get", "hits"]) == 0
    assert json.loads(capsys.readouterr().out)["values"] == [-4]


def test_a_map_is_shown_as_json(node, capsys):
    with node.store.bucket("default").map("alice").change() as fields:
        fields.set_of("tags").add("x", b"\xff")
        fields.register("name").assign("Al")
    assert run(["get", "alice"]) == 0
    expected = {"tags": [{"base64": "/w=="}, "x"], "name": "Al"}
    assert json.loads(capsys.readouterr().out) == expected


@pytest.mark.parametrize("line", ["get m", "get m --json", "scan --values --json"])
def test_nan_and_infinity_are_shown_as_strings(line, node, capsys):
    with node.store.bucket("default").map("m").change() as fields:
        fields.register("mean").assign(float("nan"))
        fields.register("lowest").assign(float("-inf"))
        fields.register("note").assign('a "NaN"')
    assert run(line.split()) == 0
    document = json.loads(capsys.readouterr().out, parse_constant=pytest.fail)
    expected = {"mean": "NaN", "lowest": "-Infinity", "note": 'a "NaN"'}
    assert document.get("values", [document]) == [expected]


def test_another_type_is_refused_with_the_reason(capsys):
    assert run(["incr", "hits"]) == 0
    assert run(["sadd", "hits", "x"]) == 5
    assert "holds a counter, not a set" in capsys.readouterr().err
    assert run(["incr", "hits", "many"]) == 2


def test_a_counter_stays_within_its_bounds(capsys):
    assert run(["incr", "tea", "3", "--maximum", "3", "--bucket", "strong/stock"]) == 0
    assert run(["incr", "tea", "-4", "--minimum", "0", "--bucket", "strong/stock"]) != 0
    assert "would be -1, below the minimum of 0" in capsys.readouterr().err


def test_a_ttl_is_shown_and_changed_and_keys_are_counted(capsys):
    assert (run(["ttl", "hits"]), run(["expire", "hits", "5"])) == (1, 1)
    assert (run(["expire", "hits"]), run(["expire", "hits", "5", "--never"])) == (2, 2)
    for line in ("incr hits", "expire hits 5000", "--json ttl hits", "expire hits --never"):
        assert run(line.split()) == 0
    for line in ("ttl hits", "count", "count x"):
        assert run(line.split()) == 0
    _, changed, document, *rest = capsys.readouterr().out.splitlines()
    assert changed == "expires in 5000 s"
    assert 4000 < json.loads(document)["ttl"] < 6000
    assert rest == ["never expires", "never", "1", "0"]
