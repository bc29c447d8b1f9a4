"""`config get` and `config set`."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from dyn_cli.main import run
from dynamo_py.client.users import Grant, User
from dynamo_py.wire.client.settings import Config, SettingInForce

LEVEL = SettingInForce("log_level", '"debug"', '"info"', "config set", "now", "set X=debug")
HTTP = SettingInForce("http_listen", "null", "null", "", "restart")

MODE = SettingInForce("security.mode", '"optional"', "null", "", "now")
REQUIRED = ("config", "set", "n1", "security.mode=required")


def test_get_shows_the_settings_of_the_node_that_is_named(admin, capsys):
    admin.answers["config"] = [Config("n2", [LEVEL, HTTP])]
    assert run(["config", "get", "n2"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "node n2"
    assert lines[2].split() == ["log_level", '"debug"', '"info"', "config", "set", "now"]
    assert lines[3].split() == ["http_listen", "restart"]
    assert run(["config", "get", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["settings"]["http_listen"]["value"] is None
    assert document["settings"]["log_level"]["value"] == "debug"
    assert [arguments for _, arguments, _ in admin.asked] == [("n2",), ("",)]


def test_set_sends_all_changes_and_says_how_long_they_last(admin, capsys):
    admin.answers["set_config"] = [Config("n1", [LEVEL])]
    assert run(["config", "set", "n1", "log_level=debug", "zone=a=b"]) == 0
    assert capsys.readouterr().out == (
        'log_level is "debug" until n1 restarts. To keep it, set X=debug\n'
    )
    assert admin.asked == [("set_config", ("n1", {"log_level": "debug", "zone": "a=b"}), {})]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["log_level=debug"], "name the node first: config set NODE log_level=debug"),
        (["n1"], "name the settings to change: NAME=VALUE"),
        (["n1", "log_level"], "log_level has no value"),
        (["n1", "a=1", "a=2"], "a is given twice"),
    ],
)
def test_an_incomplete_command_says_what_is_missing(admin, capsys, arguments, said):
    assert run(["config", "set", *arguments]) == 2
    assert said in capsys.readouterr().err
    assert not admin.asked


def people(*admins: str) -> dict[str, User]:
    """The user ann, and admins, who have a role."""
    users = [User("ann", True, (), (), (Grant("write", "carts"),))]
    users += [User(name, False, (), ("ops",), ()) for name in admins]
    return {each.name: each for each in [*users, User("ops", False, (), (), (Grant("admin"),))]}


@pytest.fixture
def converting(admin):
    """A cluster whose nodes take connections without certificates, too."""
    nodes = [SimpleNamespace(name="n1", state="up"), SimpleNamespace(name="x1", state="down")]
    admin.answers |= {
        "config": [Config("n1", [MODE])],
        "status": [SimpleNamespace(nodes=nodes)],
        "users": [{"root": User("root", False, (), (), (Grant("admin"),))}],
        "set_config": [Config("n1", [MODE])],
    }
    return admin


def is_changed(admin) -> bool:
    return "set_config" in [name for name, _, _ in admin.asked]


@pytest.mark.parametrize("answer", [True, False])
def test_before_security_is_required_a_person_sees_who_can_enter(
    converting, capsys, monkeypatch, answer
):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("click.confirm", lambda question, **options: answer)
    converting.answers["users"] = [people("mallory")]
    assert run([*REQUIRED]) == (0 if answer else 5)
    lines = [line.split(maxsplit=1) for line in capsys.readouterr().err.splitlines()[1:4]]
    assert lines == [["admins", "mallory, ops"], ["users", "ann"], ["members", "n1, x1 (down)"]]
    assert is_changed(converting) is answer


def test_a_script_requires_security_with_one_admin_and_is_stopped_by_further_ones(
    converting, capsys
):
    assert run([*REQUIRED]) == 0
    converting.asked.clear()
    converting.answers["users"] = [people("root", "mallory")]
    assert run([*REQUIRED]) == 2
    assert "root, mallory, ops may do everything: if that is right, add --force" in (
        capsys.readouterr().err
    )
    assert not is_changed(converting)
    assert run([*REQUIRED, "--force"]) == 0
    converting.answers["config"] = [Config("n1", [MODE._replace(value='"required"')])]
    assert run([*REQUIRED]) == 0, "a step that was taken before"
