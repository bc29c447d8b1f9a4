"""Whole command lines: what goes to stdout, what to stderr, and the exit status."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import click
import pytest

from dyn_cli import main
from dyn_cli.framework.failures import (
    AnswerIsNo,
    OutputClosed,
    OutputFailed,
    Refused,
    SeveralValues,
    TimedOut,
    status_of,
)
from dyn_cli.framework.suggestions import SUGGESTIONS
from dyn_cli.main import error_document, run
from dynamo_py import errors
from dynamo_py.client.backends.on_threads import ThreadRuntime
from dynamo_py.client.routing.attempts import no_node_answered

HELP_CHARACTERS_MAX = 62
"""What `dyn-cli --help` shows of a command on 80 columns."""


@pytest.fixture
def fail_with(monkeypatch):
    """Make commands that connect raise an exception."""

    def arm(error: BaseException) -> None:
        def raise_it(*arguments, **named):
            raise error

        # Of the class: a module that is first imported now would keep a function put in its place.
        monkeypatch.setattr(ThreadRuntime, "connect", raise_it)

    return arm


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (AnswerIsNo("no"), 1),
        (SeveralValues("two"), 1),
        (errors.SiblingsFound("two", count=2), 1),
        (click.UsageError("what?"), 2),
        (click.BadParameter("what?"), 2),
        (errors.NodeUnavailable("nobody"), 3),
        (errors.ProtocolError("another language"), 3),
        (errors.QuorumNotMet("few", required=2), 4),
        (errors.DeadlineExceeded("late"), 4),
        (TimedOut("late"), 4),
        (errors.InvalidRequest("never"), 5),
        (errors.Overloaded("later"), 5),
        (errors.PermissionDenied("not you"), 5),
        (errors.TooManySiblings("many", count=101, limit=100), 5),
        (errors.WrongState("not now"), 5),
        (errors.DiskFull("no room"), 5),
        (Refused("not now"), 5),
        (KeyError("x"), 70),
        (OSError(28, "No space left on device"), 74),
        (OutputFailed("the disk is full"), 74),
        (click.Abort(), 130),
        (KeyboardInterrupt(), 130),
        (OutputClosed(), 141),
    ],
)
def test_each_error_has_its_exit_status(error, status):
    assert status_of(error) == status


def test_an_error_is_one_line_on_stderr(fail_with, capsys):
    fail_with(Refused("not\nnow"))
    assert run(["cluster", "status"]) == 5
    assert capsys.readouterr() == ("", "dyn-cli: not now\n")


@pytest.mark.parametrize(
    "arguments", [["--json", "cluster", "status"], ["cluster", "status", "--json"]]
)
def test_with_json_an_error_is_one_document_on_stdout(fail_with, capsys, arguments):
    fail_with(Refused("not now"))
    assert run(arguments) == 5
    shown = capsys.readouterr()
    assert json.loads(shown.out) == {"error": {"type": "WrongState", "message": "not now"}}
    assert shown.err == ""


def test_the_error_document_an_error_from_the_store_has_its_facts():
    error = errors.QuorumNotMet("1 of 2 have it", required=2, acked=("n1",))
    assert error_document(error) == {
        "error": {
            "type": "QuorumNotMet",
            "message": "1 of 2 have it",
            "retryable": True,
            "outcome": "unknown",
            "required": 2,
            "acked": ["n1"],
            "down": [],
        }
    }


def test_where_nothing_listens_the_advice_is_to_start_a_node(fail_with, capsys, monkeypatch):
    monkeypatch.delenv("DYN_NODES", raising=False)
    reasons = {"h:2": "connection refused", "h:1": "connection refused"}
    fail_with(no_node_answered(reasons))
    assert run(["cluster", "status"]) == 3
    said = capsys.readouterr().err
    assert "no node answered at h:1, h:2: connection refused (start nodes here with" in said
    monkeypatch.setenv("DYN_NODES", "h:1,h:2")
    run(["cluster", "status"])
    assert "DYN_NODES names them" in capsys.readouterr().err


def test_where_something_else_listens_the_advice_is_its_own(fail_with, capsys):
    reasons = {"h:1": "this port speaks HTTP"}
    fail_with(no_node_answered(reasons))
    run(["cluster", "status"])
    assert capsys.readouterr().err == "dyn-cli: no node answered at h:1: this port speaks HTTP\n"


def test_nodes_with_the_same_problem_are_named_together(fail_with, capsys):
    reasons = {each: f"the certificate of {each} has expired" for each in ("h:1", "h:2")}
    fail_with(no_node_answered(reasons))
    assert run(["get", "k"]) == 3
    said = "dyn-cli: no node answered at h:1, h:2: the certificate of the node has expired\n"
    assert capsys.readouterr().err == said


@pytest.mark.parametrize(
    ("arguments", "status"), [(["--help"], 74), (["node", "frob", "--json"], 2)]
)
def test_where_the_output_cannot_be_written_one_line_on_stderr_says_what_has_failed(
    arguments, status
):
    command = [sys.executable, "-m", "dyn_cli", *arguments]
    with open("/dev/full", "wb") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == status
    assert done.stderr.startswith("dyn-cli: ")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["set", "a", "two", "words"], "write dyn-cli set [OPTIONS] KEY [VALUE], with quotes"),
        (["GET", "a"], "no command `GET`: write it in small letters, `dyn-cli get`"),
        (["KEYS", "*"], "`dyn-cli scan` lists keys"),
        (
            ["scan", "a", "users"],
            "unexpected extra argument (users): write dyn-cli scan [OPTIONS] [PREFIX]",
        ),
        (["get"], "Missing argument 'KEY': write dyn-cli get [OPTIONS] KEY"),
        (["set", "a", "b", "--ex", "9"], "no option --ex: --ttl SECONDS"),
        (["get", "a", "--port", "1"], "no option --port: --node HOST:PORT"),
        (["node", "run", "--port", "1"], "no option --port: --listen HOST:PORT"),
        (["get", "a", "--password", "b"], "DYN_CREDENTIAL=user:password"),
        (["cluster", "wait"], "(see dyn-cli cluster wait --help)"),
        (["security", "user", "delete", "a"], "`dyn-cli security user remove`"),
        (["security", "add", "a"], "use `dyn-cli security user add`\n"),
        (["security", "user", "add", "a", "--password", "b"], "read from standard input"),
        (["security", "grant", "a", "READ", "carts"], "--bucket BUCKET for a bucket"),
        (["security", "init", "d", "--host", "https://a"], "is no host: write a name"),
        (["security", "renew", "d", "--host", "*.nodes"], "name each node (n1.nodes)"),
    ],
)
def test_a_wrong_command_line_is_answered_with_the_right_one(arguments, said, capsys):
    assert run(arguments) == 2
    assert said in capsys.readouterr().err


def test_what_begins_with_a_dash_is_said_to_go_after_two(capsys):
    assert run(["get", "-x"]) == 2
    assert "dyn-cli get -- -x" in capsys.readouterr().err


def test_a_bug_is_one_line_and_with_dyn_debug_a_traceback(fail_with, capsys, monkeypatch):
    monkeypatch.delenv("DYN_DEBUG", raising=False)
    fail_with(KeyError("x"))
    assert run(["cluster", "status"]) == 70
    assert capsys.readouterr().err.startswith("dyn-cli: a bug in dyn-cli: KeyError: 'x' (set ")
    monkeypatch.setenv("DYN_DEBUG", "1")
    run(["cluster", "status"])
    assert "Traceback" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (BaseExceptionGroup("tasks", [KeyboardInterrupt(), ValueError()]), 130),
        (ExceptionGroup("tasks", [Refused("not now")]), 5),
        (ExceptionGroup("tasks", [Refused("not now"), ValueError()]), 70),
    ],
)
def test_a_group_counts_as_the_interruption_or_only_error_in_it(fail_with, error, status):
    fail_with(error)
    assert run(["cluster", "status"]) == status


def test_a_command_whose_output_nobody_reads_ends_silently(fail_with, capsys, monkeypatch):
    monkeypatch.setattr(main, "close_output", lambda: None)
    fail_with(OutputClosed())
    assert run(["cluster", "status"]) == 141
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["get"],
        ["get", "a", "--nope"],
        ["get", ""],
        ["get", "a", "--r", "0"],
        ["get", "a", "--r", "many"],
        ["get", "a", "--sibling", "0"],
        ["get", "a", "--bucket", ""],
        ["get", "a", "b"],
        ["get", "***", "--key-base64"],
        ["put"],
        ["put", "a", "v", "--context", "***"],
        ["put", "a", "v", "--context", ""],
        ["put", "a", "v", "--file", "/dev/null"],
        ["put", "a", "--file", "/does/not/exist"],
        ["put", "a", "v", "--ttl", "0"],
        ["scan", "--limit", "0"],
        ["scan", "a", "--prefix", "a"],
        ["cluster", "wait"],
        ["cluster", "wait", "--for", "rain"],
        ["dev", "start"],
        ["dev", "start", "x"],
        ["dev", "up", "--nodes", "0"],
        ["dev", "up", "--base-port", "65530"],
        ["dev", "up", "--partitions", "63"],
        ["dev", "up", "--replicas", "0"],
        ["node", "run"],
        ["node", "run", "--name", "n"],
        ["node", "run", "--name", "n", "--data", "d", "--listen", "nowhere"],
        ["node", "run", "--config", "/does/not/exist"],
    ],
)
def test_a_wrong_command_line_is_one_line_and_status_2(arguments, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert run(arguments) == 2
    shown = capsys.readouterr()
    assert shown.out == ""
    assert shown.err.startswith("dyn-cli: ")
    assert shown.err.count("\n") == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_words_of_other_programs_are_answered_with_commands_that_exist(capsys):
    for word, answer in SUGGESTIONS.items():
        assert run([*word.split("/"), "k"]) in (2, 0), word
        said = capsys.readouterr().err
        if said:
            assert said == f"dyn-cli: no command `{word.rpartition('/')[2]}`: {answer}\n"
        for command in re.findall(r"`dyn-cli ([^`]*)`", answer):
            words = [each for each in command.split() if each.islower() and each[0] != "-"]
            assert run([*words, "--help"]) == 0, command
            assert all(
                each in capsys.readouterr().out for each in command.split() if each[:2] == "--"
            )


def test_a_command_without_its_group_is_answered_with_the_whole_one(capsys):
    assert run(["ring"]) == 2
    assert "use `dyn-cli cluster ring`" in capsys.readouterr().err
    assert run(["cluster", "logs"]) == 2
    assert "use `dyn-cli dev logs`" in capsys.readouterr().err


def test_a_wrong_command_line_with_json_is_a_document_too(capsys):
    assert run(["get", "a", "--nope", "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["type"] == "UsageError"
    assert run(["get", "--nope", "--", "--json"]) == 2
    assert capsys.readouterr().out == "", "after two dashes --json is a key"


def test_without_a_command_the_help_is_shown_and_the_status_is_2(capsys):
    assert run([]) == 2
    assert "Commands:" in capsys.readouterr().err


def test_help_and_version_succeed(capsys):
    assert run(["--help"]) == 0
    assert run(["--version"]) == 0
    assert "dyn-cli, version" in capsys.readouterr().out


def every_command(command: click.Command, path: tuple[str, ...] = ()):
    yield path, command
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from every_command(below, (*path, name))


def test_every_command_has_the_name_that_its_group_finds_it_by():
    for path, command in every_command(main.cli):
        assert not path or path[-1] == command.name


def test_every_command_has_common_options_and_a_help_line_that_fits():
    for path, command in every_command(main.cli):
        line = command.get_short_help_str(HELP_CHARACTERS_MAX)
        assert line.endswith("."), path
        assert not line.endswith("..."), path
        names = {option for param in command.params for option in param.opts}
        assert {"--node", "--json", "--timeout"} <= names, path


def test_no_group_truncates_the_summary_of_a_command():
    for path, command in every_command(main.cli):
        if isinstance(command, click.Group):
            listing = command.get_help(click.Context(command, terminal_width=78))
            assert "..." not in listing.partition("Commands:")[2], path


def test_every_option_has_help():
    for path, command in every_command(main.cli):
        for param in command.params:
            if isinstance(param, click.Option):
                assert param.help, (path, param.name)
