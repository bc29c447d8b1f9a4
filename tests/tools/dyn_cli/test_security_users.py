"""`security user`, `grant` and `revoke`: what they ask of a cluster, and how they refuse."""

from __future__ import annotations

import io
import json

import pytest

from dyn_cli.main import run
from dynamo_py.client.users import Grant, User
from dynamo_py.errors import WrongState

ANN = User("ann", True, ("ab12",), ("editors",), (Grant("read", "carts", "a b"), Grant("admin")))


def security(*arguments: str) -> int:
    return run(["security", *arguments])


@pytest.fixture(autouse=True)
def quiet_admin(admin):
    for name in ("add_user", "set_password", "remove_user", "remove_token"):
        admin.answers[name] = [None]
    for name in ("grant", "revoke", "give_role", "take_role"):
        admin.answers[name] = [None]
    admin.answers |= {"users": [{"ann": ANN}], "add_token": ["t0ken"]}


def test_a_password_is_read_from_standard_input(admin, capsys, monkeypatch):
    for command, call in (("add", "add_user"), ("password", "set_password")):
        monkeypatch.setattr("sys.stdin", io.StringIO("s3cret\n"))
        assert security("user", command, "bob") == 0
        name, arguments, named = admin.asked.pop()
        assert name == call
        assert "s3cret" in (*arguments, *named.values())
    printed = capsys.readouterr()
    assert "s3cret" not in printed.out + printed.err


@pytest.mark.parametrize("end", ["", "\n", "\r\nmore\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_the_encoding_of_a_password_does_not_change_it(admin, monkeypatch, encoding, end):
    password = "pass wörd \u010a"  # In UTF-16, the last character has the byte of a line feed.
    saved = io.BytesIO((password + end).encode(encoding))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(saved))
    assert security("user", "password", "bob") == 0
    assert admin.asked.pop()[1] == ("bob", password)


def test_a_password_in_an_unknown_encoding_is_rejected(admin, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("wörd\n".encode("cp1252"))))
    assert security("user", "password", "bob") == 2
    assert "save the file as UTF-8" in capsys.readouterr().err
    assert not admin.asked


def test_without_a_password_there_is_a_usage_error(admin, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(""))
    assert security("user", "add", "bob") == 2
    assert "pass it on standard input, or use --token" in capsys.readouterr().err
    assert not admin.asked


def test_without_a_name_the_password_is_that_of_the_user_who_asks(admin, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("s3cret\n"))
    monkeypatch.setenv("DYN_CREDENTIAL", "bob:former")
    assert security("user", "password") == 0
    assert admin.asked.pop()[1][0] == "bob"
    monkeypatch.setenv("DYN_CREDENTIAL", "token:ab12")
    assert security("user", "password") == 2
    assert "say whose password" in capsys.readouterr().err


def test_a_token_is_printed_alone_and_adds_the_user_if_there_is_none(admin, capsys):
    assert security("user", "add", "bob", "--token") == 0
    assert capsys.readouterr().out == "token:t0ken\n"
    assert [name for name, _, _ in admin.asked] == ["users", "add_user", "add_token"]
    admin.asked.clear()
    assert security("user", "add", "ann", "--token", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"user": "ann", "credential": "token:t0ken"}
    assert [name for name, _, _ in admin.asked] == ["users", "add_token"]


def test_the_list_shows_how_users_log_in_and_what_they_may(capsys):
    assert security("user", "list") == 0
    line = capsys.readouterr().out.splitlines()[1]
    assert " ".join(line.split()) == (
        "ann password, token ab12 read on carts, keys 'a b'…, admin on everything, role editors"
    )
    assert security("user", "list", "--json") == 0
    (document,) = json.loads(capsys.readouterr().out)["users"]
    assert document["grants"][0] == {"right": "read", "bucket": "carts", "prefix": "a b"}


@pytest.mark.parametrize(("command", "call"), [("grant", "grant"), ("revoke", "revoke")])
def test_a_right_is_sent_with_its_scope(admin, command, call):
    assert security(command, "ann", "write", "--bucket", "carts", "--prefix", "a/") == 0
    assert security(command, "ann", "read", "--all") == 0
    changes = [each for each in admin.asked if each[0] != "users"]
    scopes = [(named["bucket"], named["prefix"], named["everything"]) for _, _, named in changes]
    assert scopes == [("carts", "a/", False), (None, "", True)]
    assert {name for name, _, _ in changes} == {call}


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["write"], "say what it is for: --all, or --bucket BUCKET"),
        (["write", "--all", "--bucket", "b"], "say what it is for"),
        (["write", "--all", "--prefix", "p"], "--prefix needs --bucket"),
        (["--all"], "say which right: read, write, admin"),
        (["read", "--role", "editors"], "--role goes without a right"),
        (["own", "--all"], "is not one of"),
    ],
)
def test_an_unclear_grant_is_refused_and_says_what_is_missing(admin, capsys, arguments, said):
    assert security("grant", "ann", *arguments) == 2
    assert said in capsys.readouterr().err
    assert not admin.asked


def test_a_misspelt_user_is_answered_with_the_nearest_one(admin, capsys):
    admin.answers["grant"] = [WrongState("there is no user 'anm'")]
    assert security("grant", "anm", "read", "--all") == 5
    assert "Did you mean ann?" in capsys.readouterr().err
