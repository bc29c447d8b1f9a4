"""`cluster join`, `leave`, `remove`, `replace`, `plan`, `commit` and `clear`."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from dyn_cli.main import run
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.members import Changed, Loss, Plan, PlanMove, PlanNode

PLAN = Plan(
    ["n4 joins"],
    [
        PlanNode("n1", "east", 1, "member", "member", 4, 2, 2048, -1),
        PlanNode("n4", "west", 2, "joining", "member", 0, 2, 0, 1024),
    ],
    [PlanMove(1, "n1", "n4", 512), PlanMove(3, "n1", "n4", -1)],
    3,
    1536,
    1,
    4,
    2,
    2,
    3,
    "",
    ["n3"],
)


@pytest.mark.parametrize(
    ("arguments", "asked"),
    [
        (["join", "n4"], ("join", ("n4",), {"staged": False})),
        (["join", "n4", "127.0.0.1:7701", "--stage"], ("join", ("n4",), {"staged": True})),
        (["leave", "n2"], ("leave", ("n2",), {"staged": False, "force": False})),
        (["remove", "n2", "--force"], ("remove", ("n2",), {"staged": False, "force": True})),
        (
            ["replace", "n2", "n4", "--stage"],
            ("replace", ("n2", "n4"), {"staged": True, "force": False}),
        ),
        (["commit"], ("commit", (), {"force": False})),
        (["clear"], ("clear", (), {})),
    ],
)
def test_a_change_is_requested_and_its_result_is_shown(admin, capsys, arguments, asked):
    admin.answers[arguments[0]] = [Changed(["n2 leaves"], [])]
    admin.answers["loss"] = [Loss([], 8, 0, 0, 0)]
    assert run(["cluster", *arguments]) == 0
    assert admin.asked[-1] == asked
    assert capsys.readouterr().out.splitlines() == [
        "n2 leaves",
        "next: dyn-cli cluster transfers --follow",
    ]
    assert run(["cluster", *arguments, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"done": ["n2 leaves"], "staged": []}


def test_a_staged_change_is_shown_with_the_others_and_the_next_step(admin, capsys):
    admin.answers["leave"] = [Changed(["staged: n2 leaves"], ["n2 leaves", "n4 joins"])]
    assert run(["cluster", "leave", "n2", "--stage"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "staged: n2 leaves",
        "also staged: n4 joins",
        "next: dyn-cli cluster plan, then dyn-cli cluster commit or clear",
    ]


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        (["join", "n4"], "n4 is already a member"),
        (["join", "n4", "--stage"], "n4 is already staged or a member"),
        (["clear"], "nothing was staged"),
    ],
)
def test_a_change_that_was_not_needed_says_so(admin, capsys, arguments, shown):
    admin.answers[arguments[0]] = [Changed([], [])]
    assert run(["cluster", *arguments]) == 0
    assert capsys.readouterr().out == f"{shown}\n"


def test_a_refused_change_is_status_5_with_the_reason(admin, capsys):
    admin.answers["remove"] = [WrongState("n2 is up: let it leave")]
    admin.answers["loss"] = [Loss([], 8, 0, 0, 0)]
    assert run(["cluster", "remove", "n2"]) == 5
    assert capsys.readouterr().err == "dyn-cli: n2 is up: let it leave\n"
    assert run(["cluster", "remove", "n2", "--json"]) == 5
    assert json.loads(capsys.readouterr().out)["error"]["type"] == "WrongState"


LOSS = [
    "dyn-cli: lost with n2, n3: all copies of 25% of the keys, but for hints that others hold",
    "dyn-cli: may be lost with n2, n3: the newest writes of 50% of the keys",
    "dyn-cli: may be lost with n2, n3: of 12% of the keys, writes with a small w, and those made"
    " while other nodes were away",
]


def test_a_forced_removal_says_first_what_may_be_lost(admin, capsys):
    admin.answers["loss"] = [Loss(["n2", "n3"], 8, 2, 4, 1)]
    admin.answers["ring"] = [SimpleNamespace(has_other_regions=True, nodes=[])]
    admin.answers["remove"] = [Changed(["n2 is removed"], [])]
    assert run(["cluster", "remove", "n2", "--force"]) == 0
    assert [name for name, *_ in admin.asked] == ["ring", "loss", "ring", "remove"]
    *lines, last = capsys.readouterr().err.splitlines()
    assert lines == LOSS
    assert "another region" in last


def test_a_refused_removal_says_what_may_be_lost_by_force(admin, capsys):
    admin.answers["loss"] = [Loss(["n2", "n3"], 8, 2, 4, 1)]
    admin.answers["ring"] = [SimpleNamespace(has_other_regions=False)]
    admin.answers["commit"] = [WrongState("too few would be left, or --force")]
    assert run(["cluster", "commit"]) == 5
    assert capsys.readouterr().err.splitlines() == [
        *LOSS,
        "dyn-cli: too few would be left, or --force",
    ]


@pytest.mark.parametrize("arguments", [["leave"], ["replace", "n1"], ["join"], ["commit", "n1"]])
def test_a_wrong_number_of_nodes_is_a_usage_error(admin, arguments):
    assert run(["cluster", *arguments]) == 2
    assert admin.asked == []


def test_the_plan_shows_nodes_moves_copies_zones_and_the_next_step(admin, capsys):
    admin.answers["plan"] = [PLAN]
    assert run(["cluster", "plan"]) == 0
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "staged: n4 joins",
        "node zone weight membership tokens size of replicas",
        "n1 east 1 member 4 → 2 2.0 KiB → ?",
        "n4 west 2 joining → member 0 → 2 0 B → 1.0 KiB",
        "2 tokens to move:",
        "from to tokens size",
        "n1 n4 2 ?",
        "3 partition copies to make: 1.5 KiB, plus 1 of unknown size",
        "3 of 4 partitions have their 2 replicas in different zones (2 zones in all)",
        "n3 does not answer: the size of its data is not known",
        "next: dyn-cli cluster commit or clear",
    ]


def test_a_plan_that_would_be_refused_shows_the_reason_instead_of_the_next_step(admin, capsys):
    fields = {name: getattr(PLAN, name) for name in PLAN.__struct_fields__}
    admin.answers["plan"] = [Plan(**{**fields, "problem": "n3 is up"})]
    assert run(["cluster", "plan"]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "a commit would be refused now: n3 is up"


def test_an_empty_plan_says_so(admin, capsys):
    admin.answers["plan"] = [Plan([], [], [], 0, 0, 0, 4, 3, 3, 4, "", [])]
    assert run(["cluster", "plan"]) == 0
    first, *_, last = capsys.readouterr().out.splitlines()
    assert first == "nothing is staged; nothing has to move"
    assert last == "4 of 4 partitions have their 3 replicas in different zones (3 zones in all)"


def test_the_plan_as_json_has_every_move_and_null_for_unknown_sizes(admin, capsys):
    admin.answers["plan"] = [PLAN]
    assert run(["cluster", "plan", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["staged"] == ["n4 joins"]
    assert found["problem"] is None
    assert found["nodes"][0]["bytes_after"] is None
    assert found["moves"] == [
        {"token": 1, "from": "n1", "to": "n4", "bytes": 512},
        {"token": 3, "from": "n1", "to": "n4", "bytes": None},
    ]
    figures = ("copies", "bytes", "unsized", "partitions", "replicas", "zones", "in_distinct_zones")
    assert [found[name] for name in figures] == [3, 1536, 1, 4, 2, 2, 3]
