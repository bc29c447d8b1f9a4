"""`--machine` names exactly one machine, and never takes effect together with a node."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from dyn_cli.main import run
from dynamo_py.wire.client.members import Changed, Drained, Loss


@pytest.mark.parametrize("command", ["check", "cluster drain", "cluster leave", "cluster remove"])
def test_an_unclear_choice_is_a_usage_error(admin, command):
    for words in (["--machine="], ["--machine=a", "--machine=b"], ["a", "--machine=a"]):
        assert run([*command.split(), *words]) == 2
    assert run([*command.split(), "--machine", "--json"]) == 2
    assert admin.asked == []


@pytest.mark.parametrize(
    "line",
    ["drain", "leave", "remove", "replace a", "replace --machine a", "replace --machine a b c"],
)
def test_a_missing_or_extra_name_is_a_usage_error(admin, line):
    assert run(["cluster", *line.split()]) == 2
    assert admin.asked == []


@pytest.mark.parametrize(("kind", "names"), [("leave", "c"), ("remove", "c"), ("replace", "cd")])
def test_a_change_of_a_machine_is_one_request(admin, kind, names):
    admin.answers[f"{kind}_machine"] = [Changed([], [])]
    assert run(["cluster", kind, "--machine", *names, "--stage"]) == 0
    assert admin.asked == [(f"{kind}_machine", tuple(names), {"staged": True, "force": False})]


def test_a_forced_removal_first_reports_the_loss_of_the_whole_machine(admin):
    nodes = [SimpleNamespace(id=n, region="main", machine=n[0]) for n in ("b1", "c1", "c2")]
    admin.answers["status"] = [SimpleNamespace(nodes=nodes)]
    admin.answers["loss"] = [Loss([], 8, 0, 0, 0)]
    admin.answers["remove_machine"] = [Changed([], [])]
    assert run(["cluster", "remove", "--machine", "c", "--force"]) == 0
    assert [call[:2] for call in admin.asked[1:]] == [
        ("loss", ("c1", "c2")),
        ("remove_machine", ("c",)),
    ]


def test_the_document_of_a_drain_names_the_drained_and_the_dead_nodes(admin, capsys):
    admin.answers["drain_machine"] = [{"c": Drained(False, 0, []), "c-2": None}]
    assert run(["cluster", "drain", "--machine", "c", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "machine": "c",
        "already": False,
        "nodes": [{"node": "c", "already": False, "left": []}],
        "down": ["c-2"],
    }


@pytest.mark.parametrize("command", ["drain", "leave", "remove", "replace"])
@pytest.mark.parametrize(("name", "is_noted"), [("c", True), ("c-2", False), ("d", False)])
def test_a_node_with_the_name_of_its_machine_gets_a_note(admin, capsys, command, name, is_noted):
    nodes = [SimpleNamespace(name=each, machine=each[0]) for each in ("c", "c-2", "d")]
    admin.answers["ring"] = [SimpleNamespace(nodes=nodes)]
    admin.answers[command] = [Drained(False, 0, []) if command == "drain" else Changed([], [])]
    assert run(["cluster", command, name, *(["e"] if command == "replace" else [])]) == 0
    assert ("--machine" in capsys.readouterr().err) is is_noted
