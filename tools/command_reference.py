"""Generates docs/reference/commands.md from the click declarations of `dyn-cli`.

    python tools/command_reference.py

tests/docs/test_reference.py fails if the page is out of date.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from inspect import cleandoc
from pathlib import Path

import click

from dyn_cli.main import TASKS, cli

TARGET = Path(__file__).resolve().parent.parent / "docs/reference/commands.md"
INTRODUCTION = """# Commands of dyn-cli

This page is generated from the commands' `--help` by `python tools/command_reference.py`. Do not
edit it. [The command line](command-line.md) describes the options that all commands share, the exit
statuses, and further details of some commands.
"""
CODE = re.compile(r"`[^`]+`|(?P<bare>(?<![\w-])--\w[\w-]*|\$'.*?')")
"""Matches code in backticks, and the options and shell quoting that `--help` leaves bare."""


def written() -> str:
    """Return the text of the page, with the commands grouped as in ``dyn-cli --help``."""
    parts = [INTRODUCTION]
    for task, names in TASKS.items():
        parts.append(f"## {task}\n")
        for name in names.split():
            parts += _sections(name, cli.commands[name])
    return "\n".join(parts)


def _sections(path: str, command: click.Command) -> Iterator[str]:
    """Yield the Markdown for the command that is typed as ``path``, and for its subcommands."""
    context = click.Context(command)
    # The first piece of the usage is "[OPTIONS]".
    arguments = [] if isinstance(command, click.Group) else command.collect_usage_pieces(context)
    yield f"### {' '.join([path, *arguments[1:]])}\n"
    for paragraph in cleandoc(command.help or "").split("\n\n"):
        # In click, "\b" marks a paragraph that must not be wrapped.
        is_verbatim = paragraph.startswith("\b")
        yield f"```text{paragraph[1:]}\n```\n" if is_verbatim else f"{_markdown(paragraph)}\n"
    if rows := list(_rows(command, context)):
        yield "| option | meaning |\n|---|---|\n" + "".join(rows)
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from _sections(f"{path} {name}", subcommand)


def _rows(command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield a table row for each option that is not common to all commands."""
    common = {option.name for option in cli.params}
    for option in command.params:
        is_own = isinstance(option, click.Option) and option.name not in common
        if is_own and (record := option.get_help_record(context)):
            usage, meaning = (" ".join(cell.split()).replace("|", r"\|") for cell in record)
            yield f"| `{usage}` | {_markdown(meaning)} |\n"


def _markdown(text: str) -> str:
    """Convert the plain text of ``--help`` to Markdown."""
    text = CODE.sub(lambda code: f"`{code[0]}`" if code["bare"] else code[0], text)
    return text.replace("<=", "≤").replace(">=", "≥")


if __name__ == "__main__":
    TARGET.write_text(written(), encoding="utf-8")
