"""No option is silently ignored, and an empty value never widens an action silently.

The tests walk the command trees, so they also cover every command and option that is added later.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from inspect import signature
from pathlib import Path

import click
import pytest

from dyn_cli.framework.command import Command, CommandGroup
from dyn_cli.framework.options import FormerlySingle
from dyn_cli.framework.rules import RULES
from dyn_cli.main import TASKS, cli, run
from dynamo_py.client.admin import Admin
from dynamo_py.config import SETTINGS
from shopping_cart.main import cli as shopping_cart


def commands_below(command: click.Command, *path: str) -> Iterator[tuple[str, click.Command]]:
    yield " ".join(path), command
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from commands_below(below, *path, name)


EVERYTHING = [*commands_below(cli, "dyn-cli"), *commands_below(shopping_cart, "shopping-cart")]
COMMANDS = {path: each for path, each in EVERYTHING if isinstance(each, Command)}

MAY_BE_EMPTY = {
    *("set value", "put value", "sadd members", "srem members", "lock program"),
    *("find value", "find to", "find --from", "find --to", "dev add --zone"),
    *("node run --zone", "node run --machine", "node run --region"),
    *("import --value", "repair --bucket"),
}
"""The only parameters that may be empty. An empty value of these never selects more."""
WARN_IF_EMPTY = {
    *("scan start_of_keys", "scan --prefix", "scan --start", "count prefix"),
    *("changes --prefix", "find --prefix", "scan --stop"),
    *("scan --cursor", "find --cursor", "changes --cursor"),
    *("config get node", "doctor --ignore", "cluster wait --ignore", "dev add --region"),
    *("backup --prefix", "export --prefix", "restore --prefix", "import --key", "get --from"),
    *("scrub node", "cluster join seed"),
    *("salvage damaged_dir", "salvage new_dir"),
    *(f"security {name} directory" for name in ("init", "renew", "revoke-certificate")),
}
"""Filters, directories, and values whose absence is harmless. So are --dir and --data."""
REJECTED_IF_REPEATED = {
    *("backup --prefix", "export --bucket", "check --machine"),
    *(f"cluster {name} --machine" for name in ("leave", "remove", "replace", "drain")),
    *(f"security {name} --bucket" for name in ("grant", "revoke")),
    *(f"security {name} --prefix" for name in ("grant", "revoke")),
    *(f"security {name} --role" for name in ("grant", "revoke")),
}
"""The options whose last value alone would give a wrong result."""


def options_of(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option)]


def with_values(command: click.Command) -> list[click.Option]:
    return [each for each in options_of(command) if not each.is_flag]


def written(option: click.Option, value: str) -> list[str]:
    return [option.opts[0], *[value] * option.nargs]


@pytest.fixture
def verdict(monkeypatch, capsys):
    """Check words for a command, and return the error or the warnings. Nothing is run."""
    monkeypatch.setattr(click.Command, "parse_args", lambda self, ctx, args: [])

    def check(command: click.Command, words: list[str]) -> str:
        try:
            command.make_context("command", words)
        except click.UsageError as error:
            return f"rejected: {error.format_message()}"
        return capsys.readouterr().err

    return check


def test_every_option_has_a_declared_rule():
    missing = [
        (path, option.opts[0])
        for path, command in EVERYTHING
        for option in options_of(command)
        if option.opts[0] not in command.rules
    ]
    assert missing == [], "add the option to framework/rules.py"


def test_every_rule_belongs_to_a_parameter():
    names = {each.opts[0] for _, command in EVERYTHING for each in command.params}
    assert set(RULES) - names == set()


def test_a_second_value_is_used_or_reported_unless_the_option_only_tunes(verdict):
    rejected = set()
    for path, command in COMMANDS.items():
        for option in with_values(command):
            name = option.opts[0]
            rule = command.rules[name]
            said = verdict(command, [*written(option, "1"), *written(option, "2")])
            if option.multiple or not (rule.selects or rule.warns_if_overridden):
                assert said == "", (path, name)
            else:
                assert f"{name} has several values" in said, (path, name)
                assert said.startswith("rejected") is rule.selects, (path, name)
                if rule.selects:
                    rejected.add(f"{path.partition(' ')[2]} {name}")
    assert rejected == REJECTED_IF_REPEATED


def test_the_same_value_may_be_repeated(verdict):
    for path, command in COMMANDS.items():
        words = [word for each in with_values(command) for word in written(each, "1")]
        assert verdict(command, words * 2) == "", path


def test_an_empty_value_is_reported_unless_it_is_content(verdict):
    accepted, warned = set(), set()
    for path, command in COMMANDS.items():
        lines = {each.opts[0]: written(each, "") for each in with_values(command)}
        arguments = [each for each in command.params if isinstance(each, click.Argument)]
        lines |= {each.name: ["1"] * number + [""] for number, each in enumerate(arguments)}
        for name, words in lines.items():
            said, label = verdict(command, words), f"{path.partition(' ')[2]} {name}"
            if " is empty" not in said:
                accepted.add(label)
            elif name in ("--dir", "--data") and label != "node run --data":
                assert "names the working directory" in said, label
            elif not said.startswith("rejected"):
                warned.add(label)
    assert (accepted, warned) == (MAY_BE_EMPTY, WARN_IF_EMPTY)


def test_an_empty_value_that_a_later_one_overrides_only_warns(verdict):
    for path, command in COMMANDS.items():
        for option in with_values(command):
            name, empty = option.opts[0], written(option, "")
            said = verdict(command, [*empty, *written(option, "1")])
            if option.multiple and not isinstance(option, FormerlySingle):
                assert said == verdict(command, empty), (path, name)
            else:
                assert said.startswith(f"dyn-cli: {name} is empty, so it has no"), (path, name)
            if verdict(command, empty).startswith("rejected"):
                said = verdict(command, [*empty, *written(option, "1"), *empty])
                assert said.startswith("rejected"), (path, name)


def test_a_blank_value_is_rejected_unless_it_is_literal(verdict):
    for path, command in COMMANDS.items():
        for option in with_values(command):
            is_rejected = " is blank" in verdict(command, written(option, " \t"))
            assert is_rejected is not command.rules[option.opts[0]].may_be_blank, path


def test_an_option_is_never_taken_as_the_value_of_another(verdict):
    for path, command in COMMANDS.items():
        for option in with_values(command):
            said = verdict(command, written(option, "--timeuot"))
            assert "has no value before --timeuot" in said, (path, option.name)


def test_a_misspelled_option_is_never_taken_as_an_argument():
    for command in COMMANDS.values():
        with pytest.raises(click.NoSuchOption):
            command.make_context("command", ["--timeuot"])


def test_an_unknown_option_is_never_taken_as_the_end_of_a_range():
    with pytest.raises(click.NoSuchOption):
        COMMANDS["dyn-cli find"].make_context("find", ["city", "Paris", "--desc"])


@pytest.mark.parametrize(
    ("line", "values", "warning"),
    [
        ("backup d --prefix ''", {"prefix": ""}, "--prefix is empty"),
        ("restore d --prefix '' --prefix a", {"prefixes": ("a",)}, "it has no effect"),
        ("restore d --prefix a --prefix ''", {"prefixes": ("",)}, "it excludes no key"),
        ("scan --prefix '' --prefix a", {"prefix": "a"}, "it has no effect"),
        ("find name --prefix ''", {"prefix": ""}, "every text, but no other value"),
        ("backup d --prefix --x", {"prefix": "--x"}, "--x is taken as the value of --prefix"),
        ("incr --x", {"key": b"--x"}, "--x is taken as an argument"),
        ("find name -x", {"value": "-x"}, "-x is taken as an argument"),
        ("get k --bucket a --bucket b", {"bucket": "b"}, "only the last one"),
        ("lock a job --node h:1 b", {"program": ("job", "b")}, "does not receive --node"),
        ("lock a job --timeout 3", {"program": ("job",)}, "does not receive --timeout"),
        ("node run --data a --data b", {"data_dir": "b"}, "only the last one"),
        ("node run --name a --name b", {"name": "b"}, "only the last one"),
        ("node run --data '' --data e", {"data_dir": "e"}, "it has no effect"),
        ("node run --name '' --name n", {"name": "n"}, "it has no effect"),
        ("node run --name ' ' --name n", {"name": "n"}, "only the last one"),
        ("backup d --prefix '' --prefix a", {"prefix": "a"}, "it has no effect"),
        ("export f --prefix '' --prefix a", {"prefixes": ("a",)}, "it has no effect"),
        ("cluster wait --for '' --for hints", {"conditions": ("hints",)}, "it has no effect"),
        ("dev up --regions '' --regions eu,us", {"regions": ("eu", "us")}, "it has no effect"),
        ("repair --partition '' --partition 2", {"partitions": (2,)}, "it has no effect"),
        ("security user remove u --token '' --token ab", {"tokens": ("ab",)}, "it has no effect"),
        ("dev status --dir ''", {"directory": Path()}, "--dir is empty"),
        ("bucket set b index=", {"properties": {"index": None}}, "removes the indexes"),
        ("bucket set b ttl=1 ttl=2", {"properties": {"ttl": 2}}, "only the last one"),
    ],
)
def test_a_doubtful_line_of_release_0_5_works_with_a_warning(line, values, warning, capsys):
    test_a_valid_line_keeps_all_its_values(line, values)
    assert warning in capsys.readouterr().err


def test_an_option_without_a_rule_gets_the_strictest_one(verdict):
    command = Command("new", params=[click.Option(["--new"])], callback=print)
    assert "--new" not in RULES
    assert verdict(command, ["--new", "a", "--new=b"]).startswith("rejected")
    assert verdict(command, ["--new="]).startswith("rejected")


@pytest.mark.parametrize(
    ("line", "values"),
    [
        ("incr stock -3", {"key": b"stock", "amount": -3}),
        ("incr --minimum -5 -- --odd -3", {"key": b"--odd", "amount": -3, "minimum": -5}),
        ("find balance -1e3 -0.5", {"value": "-1e3", "to": "-0.5"}),
        ("scan --prefix=--odd --limit 1 --limit 2", {"prefix": "--odd", "limit": 2}),
        ("scan --prefix -", {"prefix": "-"}),
        ("set ' ' ''", {"key": b" ", "value": b""}),
        ("lock a -- b --ttl --ttl ''", {"program": ("b", "--ttl", "--ttl", "")}),
        ("restore d --prefix b --prefix a --prefix ab", {"prefixes": ("a", "b")}),
        ("repair --partition 1 --partition 2", {"partitions": (1, 2)}),
        ("cluster wait --for hints --for sync,hints", {"conditions": ("hints", "sync")}),
        ("dev up --regions eu,us --regions asia", {"regions": ("eu", "us", "asia")}),
    ],
)
def test_a_valid_line_keeps_all_its_values(line, values):
    words = shlex.split(line)
    length = next(n for n in (1, 2, 3) if " ".join(["dyn-cli", *words[:n]]) in COMMANDS)
    command = COMMANDS[" ".join(["dyn-cli", *words[:length]])]
    assert command.make_context("command", words[length:]).params.items() >= values.items()


def test_a_value_before_the_command_counts_as_the_first(capsys, tmp_path):
    assert run(["--data", f"{tmp_path}/a", "get", "k", "--data", f"{tmp_path}/b"]) == 5
    warning, error = capsys.readouterr().err.splitlines()
    assert "--data has several values" in warning
    assert f"{tmp_path}/b" in error


@pytest.mark.parametrize("other", ["d/", "./d", "{}/d", "~/d", "link"])
def test_two_spellings_of_a_path_are_one_value(other, verdict, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "link").symlink_to("d")
    for path, name in (("get", "--data"), ("node run", "--data"), ("dev status", "--dir")):
        words = [name, "d", name, other.format(tmp_path)]
        assert verdict(COMMANDS[f"dyn-cli {path}"], words) == "", path
    assert "several values" in verdict(COMMANDS["dyn-cli get"], ["--bucket=d", "--bucket=d/"])


def test_a_setting_whose_default_is_empty_may_be_empty(verdict):
    for setting in SETTINGS.values():
        if setting.option and setting.default == "":
            assert verdict(COMMANDS["dyn-cli node run"], [setting.option, ""]) == ""


def test_lock_takes_no_option_away_from_its_job_silently(verdict):
    lock = COMMANDS["dyn-cli lock"]
    for option in [*options_of(lock), click.Option(["--help"], is_flag=True)]:
        words = option.opts[:1] if option.is_flag else written(option, "1")
        said = verdict(lock, ["name", "job", *words, "file"])
        if words[0] != "--help":
            assert said.startswith(f"dyn-cli: the command does not receive {words[0]}"), said
        else:
            assert said.startswith(f"rejected: {words[0]} could be meant for dyn-cli"), said
        assert verdict(lock, ["name", *words, "job", "file"]) == ""
        assert verdict(lock, ["name", "--", "job", *words, "--"]) == ""


@pytest.mark.parametrize(
    ("line", "lost"), [("name ls -- -l", "--"), ("name job --ttl 5 -- file", "--ttl and --")]
)
def test_lock_warns_of_dashes_in_the_middle_of_its_job(line, lost, verdict):
    said = verdict(COMMANDS["dyn-cli lock"], line.split())
    assert said.startswith(f"dyn-cli: the command does not receive {lost}: write")


def test_a_property_or_setting_is_not_taken_for_an_omitted_name(verdict):
    properties = set(signature(Admin.set_bucket).parameters) - {"self", "bucket", "timeout"}
    assert "ttl" in properties
    for group, noun, names in (("bucket", "bucket", properties), ("config", "node", SETTINGS)):
        command = COMMANDS[f"dyn-cli {group} set"]
        for name in names:
            said = verdict(command, ["--timeout", "1", f"{name}=1", "r=1"])
            assert said.startswith(f"rejected: name the {noun} first"), name
            assert verdict(command, ["--", f"{name}=1", "r=1"]) == ""


def test_any_other_bucket_name_with_an_equals_sign_gets_a_warning(verdict):
    said = verdict(COMMANDS["dyn-cli bucket set"], ["tenant=42", "r=1"])
    assert said.startswith("dyn-cli: tenant=42 is taken as the bucket's name")


def test_help_is_shown_whatever_else_is_wrong(capsys):
    assert run(["get", "", "--bucket=a", "--bucket=b", "--help"]) == 0
    assert capsys.readouterr().out.startswith("Usage:")


def test_a_tilde_that_no_shell_has_expanded_is_the_home_directory(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    context = COMMANDS["dyn-cli dev status"].make_context("status", ["--dir=~/dev"])
    assert context.params["directory"] == tmp_path / "dev"


def test_the_help_lists_every_command_under_one_task(capsys):
    assert sorted(" ".join(TASKS.values()).split()) == sorted(cli.commands)
    assert run(["--help"]) == 0
    assert "  Back up and move data:\n    backup " in capsys.readouterr().out


# --- the connection options -----------------------------------------------------------------------

LOCAL = {path: command for path, command in COMMANDS.items() if command.acts_on}
WORDS = {
    "backup": "new",
    "bench load": "--records 1",
    "bucket drop": "b --force",
    "bucket set": "b r=1",
    "cluster drain": "n",
    "cluster leave": "n",
    "cluster remove": "n",
    "cluster replace": "n m",
    "cluster wait": "--for hints",
    "config set": "n log_level=info",
    "expire": "k 1",
    "export": "new.csv",
    "import": "rows.csv --key id",
    "put": "k v",
    "restore": str(Path(__file__).parents[3] / "released" / "backup-2"),
    "security grant": "u read --all",
    "security revoke": "u read --all",
    "security revoke-certificate": "d rows.csv",
    "security user add": "u --token",
    "security user password": "u",
    "set": "k v",
    "transaction": "keys.json",
}
"""Valid words for the commands for which a 1 for each required argument is not enough."""


@pytest.fixture
def run_with(monkeypatch, tmp_path):
    """Run a valid line for a command in a new directory, with further words before its name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dyn_cli.security.users._new_password", lambda *_: "password")
    Path("rows.csv").write_text("id\n1\n")
    Path("keys.json").write_text('{"keys": [{"bucket": "strong/b", "key": "k", "value": 1}]}')

    def run_command(path: str, *words: str) -> int:
        program, _, name = path.partition(" ")
        required = [each for each in COMMANDS[path].params if each.required]
        line = shlex.split(WORDS[name]) if name in WORDS else ["1"] * len(required)
        group: CommandGroup = cli if program == "dyn-cli" else shopping_cart
        return run([*words, *name.split(), *line], group, program)

    return run_command


@pytest.mark.slow
def test_a_command_connects_to_the_named_node_unless_it_declares_another_target(
    run_with, unused_address, capsys
):
    for path in sorted(COMMANDS.keys() - LOCAL.keys()):
        assert run_with(path, "--node", unused_address, "--timeout", "0.05") == 3, path
        assert unused_address in capsys.readouterr().err, path


@pytest.mark.parametrize(
    ("name", "value"), [("--node", "127.0.0.1:1"), ("--data", "d"), ("--timeout", "1")]
)
def test_a_command_that_does_not_connect_reports_a_connection_option(
    name, value, run_with, monkeypatch, capsys
):
    calls = []
    for path, command in LOCAL.items():
        if (path, name) != ("dyn-cli node run", "--data"):  # That is the node's own directory.
            monkeypatch.setattr(command, "_function", lambda settings, **_: calls.append(settings))
            calls.clear()
            assert (run_with(path, name, value), len(calls)) == (0, 1), path
            assert f"{name} has no effect" in capsys.readouterr().err, path
            assert f"  {name} " not in command.get_help(click.Context(command))
