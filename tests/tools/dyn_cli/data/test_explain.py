"""`explain`."""

from __future__ import annotations

import json

import pytest

from dyn_cli.main import run
from dynamo_py.wire.client.activity import Activity, KeyFigure, NodeActivity
from dynamo_py.wire.client.cluster import Explanation, Holding

FOUND = Explanation(
    2**63,
    32,
    ["n1", "n2"],
    ["n3"],
    [
        Holding("n1", "primary", "up", "record", True, ["a.1:2"], 1, False, []),
        Holding("n2", "primary", "up", "record", True, ["a.1:3"], 1, True, []),
        Holding("n3", "fallback", "up", "hint", False, ["a.1:2"], 1, False, ["n2"]),
    ],
    ["1.0 ms  get: n2 answered"],
    is_held=True,
)


@pytest.fixture(autouse=True)
def _answer(admin):
    admin.answers["explain"] = [FOUND]


def test_json_has_every_fact(admin, capsys):
    assert run(["explain", "k", "--bucket", "b", "--json"]) == 0
    assert admin.asked == [("explain", ("b", b"k"), {})]
    found = json.loads(capsys.readouterr().out)
    assert (found["bucket"], found["key"]) == ("b", "k")
    assert (found["position"], found["partition"]) == (2**63, 32)
    assert (found["primaries"], found["fallbacks"]) == (["n1", "n2"], ["n3"])
    assert found["holdings"][2] == {
        "node": "n3",
        "role": "fallback",
        "state": "up",
        "answer": "hint",
        "complete": False,
        "dots": ["a.1:2"],
        "siblings": 1,
        "tombstone": False,
        "hinted_for": ["n2"],
    }
    assert found["slow"] == ["1.0 ms  get: n2 answered"]


def test_text_shows_each_node_and_the_slow_request(capsys):
    assert run(["explain", "k", "--bucket", "b"]) == 0
    shown = capsys.readouterr().out
    assert "k in bucket b" in shown
    assert "held       by an unfinished transaction" in shown
    assert "0x8000000000000000, partition 32" in shown
    lines = [line.split() for line in shown.splitlines()]
    assert ["n2", "primary", "up", "tombstone", "yes", "1", "a.1:3"] in lines
    assert ["n3", "fallback", "up", "hint", "no", "1", "a.1:2", "n2"] in lines
    assert "1.0 ms  get: n2 answered" in shown


def test_the_group_of_a_key_is_shown_with_its_size_and_load(admin, capsys):
    place = b"sorted/orders\0ann"
    busy = NodeActivity(
        *("n1", 2000, [], [], 0, [], [], [], [], []),
        hot_groups=[KeyFigure(place, 6)],
        large_groups=[KeyFigure(place, 1_000_192)],
    )
    admin.answers["activity"] = [Activity([busy], [])]
    asked = ["explain", "ann/1", "--bucket", "sorted/orders"]
    assert run(asked) == 0
    assert "group      ann, about 1,000,192 keys, 3.0 requests/s\n" in capsys.readouterr().out
    assert run([*asked, "--json"]) == 0
    group = json.loads(capsys.readouterr().out)["group"]
    assert group == {"name": "ann", "keys": 1_000_192, "per_second": 3.0}
