"""`hints`."""

from __future__ import annotations

import json

from dyn_cli.main import run
from dynamo_py.wire.client.cluster import HintFigures, HintsKept

KEPT = [
    HintsKept("n4", "n1", 1200, 98_304, 3_661_000, 600, 120),
    HintsKept("n5", "n2", 3, 512, 500, 0, -1),
]


def test_json_has_every_figure_and_null_for_an_unknown_eta(admin, capsys):
    admin.answers["hints"] = [HintFigures(KEPT, 2, ["n3"], ["n6"])]
    assert run(["hints", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "hints": [
            {
                "holder": "n4",
                "target": "n1",
                "count": 1200,
                "bytes": 98_304,
                "age_s": 3661.0,
                "per_minute": 600,
                "eta_s": 120,
            },
            {
                "holder": "n5",
                "target": "n2",
                "count": 3,
                "bytes": 512,
                "age_s": 0.5,
                "per_minute": 0,
                "eta_s": None,
            },
        ],
        "damaged": 2,
        "counting": ["n3"],
        "silent": ["n6"],
    }


def test_text_is_a_table_with_notes_on_nodes_whose_hints_are_not_known(admin, capsys):
    admin.answers["hints"] = [HintFigures(KEPT, 2, ["n3"], ["n6"])]
    assert run(["hints"]) == 0
    columns, first, second, counting, silent, damaged = capsys.readouterr().out.splitlines()
    assert columns.split()[:4] == ["holder", "for", "hints", "size"]
    assert " ".join(first.split()) == "n4 n1 1200 96.0 KiB 1 h 1 min 600 2 min"
    assert " ".join(second.split()) == "n5 n2 3 512 B 0 s 0 ?"
    assert "n3 has not counted" in counting
    assert "n6 does not answer" in silent
    assert "2 hints could not be read" in damaged


def test_without_hints_the_command_says_so(admin, capsys):
    admin.answers["hints"] = [HintFigures([], 0, [], [])]
    assert run(["hints"]) == 0
    assert capsys.readouterr().out == "no node holds hints\n"
