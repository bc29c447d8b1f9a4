"""The benchmarks share their options, and the manual's commands use only options that exist."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from importlib import import_module

import click
import pytest

from bench.__main__ import WORKLOADS
from bench.cli import SharedOption
from bench.tables import ROOT

pytestmark = pytest.mark.slow  # Importing all benchmarks takes a second.


@pytest.fixture(scope="module")
def commands() -> dict[str, click.Command]:
    return {name: import_module(f"bench.{module}").main for name, (module, _) in WORKLOADS.items()}


@pytest.fixture(scope="module")
def options(commands) -> dict[str, list[click.Parameter]]:
    """The parameters of all benchmarks, by flag."""
    found = defaultdict(list)
    for command in commands.values():
        for option in command.params:
            found[option.opts[0]].append(option)
    return found


def is_shared(option: click.Parameter) -> bool:
    return isinstance(option, SharedOption)


def test_an_option_that_two_benchmarks_have_is_declared_in_the_shared_module(options):
    repeated = [flag for flag, uses in options.items() if len(uses) > 1]
    assert [flag for flag in repeated if not all(map(is_shared, options[flag]))] == []


def commands_in_the_manual() -> list[tuple[str, str]]:
    """Return the name and the arguments of each benchmark that a page mentions."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = dict(re.findall(r"^(bench[\w-]*):.*\n.*-m bench ([\w-]+)", makefile, re.M))
    found = []
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        page = path.read_text(encoding="utf-8")
        assert not re.search(r"(?:`|-m )bench\.[a-z]", page), f"{path} names a module"
        found += re.findall(r"python -m bench ([a-z][\w-]*)([^`#\n]*)", page)
        for target, arguments in re.findall(r"make (bench[\w-]*)(?: OPTIONS='([^']*)')?", page):
            found.append((targets[target], arguments))
    return found


def test_each_command_in_the_manual_is_valid(commands, tmp_path):
    mentioned = commands_in_the_manual()
    assert any(arguments for _, arguments in mentioned)
    for name, arguments in mentioned:
        assert name in commands
        words = shlex.split(arguments.replace("DIR", str(tmp_path)))
        if words not in ([], ["--help"]):
            commands[name].make_context(name, words)  # Raises `click.UsageError`.
