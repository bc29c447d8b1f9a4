"""Notes say what a command has left undone, and advice fits the command line that caused it."""

from __future__ import annotations

import json
import shlex
from types import SimpleNamespace

import pytest

from dyn_cli.framework.failures import message_of
from dyn_cli.framework.suggestions import for_same_store
from dyn_cli.main import run
from dynamo_py.client.users import Grant, User
from dynamo_py.errors import DeadlineExceeded, WrongState
from dynamo_py.runtime.observability.shell import command
from dynamo_py.sync import open_node
from dynamo_py.wire.client.members import Changed
from dynamo_py.wire.reasons.advice import cursor_expired

NODE = "--node 127.0.0.1:1"


def test_advice_in_a_json_error_keeps_the_store_and_the_stage(admin, capsys):
    admin.answers["replace_machine"] = [WrongState("use `dyn-cli cluster remove --machine n3`")]
    admin.answers["status"] = [SimpleNamespace(nodes=[])]
    assert run(f"{NODE} --json cluster replace --machine n3 n2 --stage".split()) == 5
    message = json.loads(capsys.readouterr().out)["error"]["message"]
    assert message == f"use `dyn-cli {NODE} cluster remove --stage --machine n3`"


def test_advice_in_a_json_answer_keeps_the_store(admin, capsys):
    line = "n4 is staged to join: `dyn-cli cluster plan`, then `commit`"
    admin.answers["join"] = [Changed([line], [])]
    assert run(f"{NODE} --json cluster join n4 --stage".split()) == 0
    assert f"`dyn-cli {NODE} cluster plan`" in json.loads(capsys.readouterr().out)["done"][0]


@pytest.mark.parametrize(
    ("line", "advice", "expected"),
    [
        ("cluster remove a --stage", "cluster leave ID", "cluster leave --stage ID"),
        ("cluster remove a --stage", "cluster leave a --stage", "cluster leave a --stage"),
        ("cluster remove a --stage", "cluster status", "cluster status"),
        ("cluster remove -- --stage", "cluster leave ID", "cluster leave ID"),
        ("node run --stage", "cluster leave ID", "cluster leave ID"),
        ("get k --data d", "scrub --data d", "scrub --data d"),
    ],
)
def test_advice_gets_only_the_options_that_it_lacks(line, advice, expected):
    assert for_same_store(f"`dyn-cli {advice}`", line.split()) == f"`dyn-cli {expected}`"


@pytest.mark.parametrize("name", ["a --node b", "--data", "it's --data d", "'\n --node b"])
def test_a_name_in_advice_is_not_taken_for_an_option(name):
    assert for_same_store(command("get", name), ["--data", "d"]).startswith("`dyn-cli --data d get")


def test_only_python_callers_are_told_to_pass_none_as_the_cursor():
    error = cursor_expired("it is old")
    assert "without a cursor (cursor=None), or use" in error.message
    assert "without a cursor, or use" in message_of(error)


def user(name: str, *grants: Grant, roles: tuple[str, ...] = ()) -> dict[str, User]:
    return {name: User(name, False, (), roles, grants)}


SEATS = Grant("write", "strong/seats")
ROLE = user("staff", SEATS)


@pytest.mark.parametrize(
    ("users", "notes"),
    [
        (user("ann", Grant("write", "strong/")), ["this access through write on strong/"]),
        (user("ann", Grant("admin")), ["this access through admin on everything"]),
        (
            user("ann", Grant("write", "strong/seats", "a")),
            ["part of this access through write on strong/seats, keys a…"],
        ),
        (
            user("ann", roles=("staff",)) | ROLE,
            ["this access through the role staff, which has write on strong/seats"],
        ),
        (user("ann", Grant("read"), Grant("write", "strong/seat"), SEATS), []),
        (user("ann", roles=("outer",)) | user("outer", roles=("staff",)) | ROLE, []),
        (user("ann", roles=("hidden",)), []),
        (user("caller", Grant("admin", "strong/")), []),
        (DeadlineExceeded("too late"), []),
    ],
)
def test_revoke_names_the_rights_that_still_give_the_access(users, notes, admin, capsys):
    admin.answers |= {"revoke": [None], "users": [users]}
    assert run(f"{NODE} security revoke ann write --bucket strong/seats".split()) == 0
    expected = [f"dyn-cli: ann still has {each}" for each in notes]
    assert capsys.readouterr().err.splitlines() == expected


def test_revoking_a_role_names_the_rights_that_replace_it(admin, capsys):
    users = user("ann", Grant("admin"), roles=("staff",)) | ROLE
    admin.answers |= {"take_role": [None], "users": [users]}
    assert run(f"{NODE} security revoke ann --role staff".split()) == 0
    expected = "dyn-cli: ann still has this access through admin on everything\n"
    assert capsys.readouterr().err == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "unknown"),
    [
        ("doctor --ignore no_backup --ignore 'disk of n1' --ignore 'disk of n9'", "'disk of n9'"),
        ("cluster wait --for hints --ignore n9", "n9"),
    ],
)
def test_an_unknown_name_to_ignore_gets_a_warning(line, unknown, tmp_path, capsys):
    with open_node(data_dir=tmp_path, name="n1", partitions=4, listen="127.0.0.1:0") as node:
        words = [*shlex.split(line), "--ignore", "n1", "--ignore", ""]
        assert run(["--node", node.addresses["client"], *words]) in (0, 1)
    notes = [each for each in capsys.readouterr().err.splitlines() if "--ignore" in each]
    assert len(notes) == 2
    assert "--ignore is empty" in notes[0]
    assert f"--ignore {unknown} names no " in notes[1]


@pytest.mark.slow
def test_an_empty_region_is_not_reported_as_an_ignored_setting(tmp_path, caplog):
    open_node(data_dir=tmp_path, partitions=4, region="eu", zone="a").close()
    open_node(data_dir=tmp_path, region="", zone="b").close()
    assert "zone is a, not b" in caplog.text
    assert "region is eu" not in caplog.text
