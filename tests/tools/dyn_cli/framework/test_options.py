"""The options that every command has: before it, after it, and from the environment."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner

from dyn_cli.framework.command import CommandGroup
from dyn_cli.framework.options import DEFAULT_NODE, Settings


@click.group(cls=CommandGroup)
def program():
    """A program."""


@program.group("inner")
def inner():
    """A group in it."""


seen: list[Settings] = []


@inner.command("leaf")
@click.option("--nodes", type=int, help="An option of its own with a similar name.")
def leaf(settings, nodes):
    """A command."""
    seen.append(settings)


def settings_for(*arguments: str, nodes: str | None = None) -> Settings:
    seen.clear()
    done = CliRunner(env={"DYN_NODES": nodes}).invoke(program, arguments)
    assert done.exit_code == 0, done.output
    return seen.pop()


@pytest.mark.parametrize(
    "arguments",
    [
        ("--json", "--timeout", "2", "--node", "h:1", "inner", "leaf"),
        ("inner", "--json", "--timeout", "2", "--node", "h:1", "leaf"),
        ("inner", "leaf", "--json", "--timeout", "2", "--node", "h:1"),
        ("--json", "inner", "--timeout", "2", "leaf", "--node", "h:1"),
        ("--timeout", "9", "inner", "leaf", "--timeout", "2", "--json", "--node", "h:1"),
    ],
)
def test_common_options_may_stand_at_every_level_and_the_last_one_counts(arguments):
    assert settings_for(*arguments) == Settings(("h:1",), True, 2.0)


def test_nodes_add_up_without_repeats():
    settings = settings_for("--node", "a:1", "inner", "leaf", "--node", "b:2", "--node", "a:1")
    assert settings.nodes == ("a:1", "b:2")


def test_nodes_come_from_node_else_from_dyn_nodes_else_the_first_dev_node():
    assert settings_for("inner", "leaf", "--node", "c:3", nodes="a:1").nodes == ("c:3",)
    assert settings_for("inner", "leaf", nodes="a:1, b:2,").nodes == ("a:1", "b:2")
    assert settings_for("inner", "leaf") == Settings((DEFAULT_NODE,), False, None)


def test_an_option_with_a_similar_name_is_not_mistaken_for_a_common_one():
    assert settings_for("inner", "leaf", "--nodes", "3", nodes="a:1").nodes == ("a:1",)


@pytest.mark.parametrize(
    "arguments",
    [
        ("--node", "localhost"),
        ("--node", ":7700"),
        ("--node", "h:http"),
        ("--node", "h:65536"),
        ("--timeout", "0"),
        ("--timeout", "-1"),
        ("--timeout", "nan"),
        ("--timeout", "inf"),
        ("--timeout", "soon"),
    ],
)
def test_a_wrong_common_option_is_a_usage_error(arguments):
    done = CliRunner().invoke(program, ["inner", "leaf", *arguments])
    assert done.exit_code == 2
    assert "Invalid value" in done.output


@pytest.mark.parametrize("text", ["a:1,b:2", "a:1 b:2", "a:1\nb:2\n", " a:1 , b:2 ,"])
def test_commas_spaces_and_lines_separate_addresses(text):
    assert settings_for("inner", "leaf", nodes=text).nodes == ("a:1", "b:2")
    assert settings_for("inner", "leaf", "--node", text).nodes == ("a:1", "b:2")


@pytest.mark.parametrize(
    ("nodes", "said"),
    [
        ("a:1,b", "'b' is not an address: the port is missing: write b:PORT"),
        ("[::1]", "write [::1]:PORT"),
        ("7700", "the host is missing, as in 127.0.0.1:7700"),
        ("a:99999", "a port is at most 65535"),
        ("http://a:7702", "without http://"),
        (",", "names no node"),
    ],
)
def test_a_wrong_dyn_nodes_is_a_usage_error_that_says_what_to_write(nodes, said):
    done = CliRunner(env={"DYN_NODES": nodes}).invoke(program, ["inner", "leaf"])
    assert done.exit_code == 2
    assert "DYN_NODES: " in done.output
    assert said in done.output


def test_help_lists_the_common_options_in_their_own_section():
    shown = CliRunner().invoke(program, ["inner", "leaf", "--help"]).output
    own, common = shown.split("Common options:")
    assert "--nodes" in own
    assert all(name in common for name in ("--node ", "--json", "--timeout"))
