"""What a command of `dyn-cli` is: its common options, what it is called with, how it answers.

    @command("hints")
    async def hints(store: Store, timeout_s: float) -> Answer:
        \"\"\"Show writes held for nodes that were down.\"\"\"

A coroutine is given the store that it asks, and the time for its requests; any other function
`Settings`. Either returns an `Answer`, which is printed as ``--json`` asks, or an exit status.

``--node``, ``--json`` and ``--timeout`` may stand before a command or after it. They are accepted
at every level and collected in `click.Context.meta`, which all levels share. Where one is given
twice the later one counts; ``--node`` adds up.
"""

from __future__ import annotations

import os
from collections import UserDict
from collections.abc import Callable
from functools import partial
from importlib import import_module
from inspect import iscoroutinefunction
from itertools import chain
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dyn_cli.framework.options import (
    ADDRESSES,
    DEFAULT_NODE,
    REQUEST_TIMEOUT_S,
    SECONDS,
    Settings,
    addresses,
)
from dyn_cli.framework.output import Answer, print_answer
from dyn_cli.framework.suggestions import suggestion_for

_COLLECTED = "dyn_cli.framework.command"
_SHOWN = int, float, str, tuple, Path
"""The types of defaults that help texts show."""


def settings_of(ctx: click.Context) -> Settings:
    """The values of the common options, at whatever level they were given."""
    collected = ctx.meta.get(_COLLECTED, {})
    return Settings(
        tuple(dict.fromkeys(collected.get("asked_nodes") or _nodes_of_environment(ctx))),
        bool(collected.get("is_json", False)),
        collected.get("timeout_s"),
    )


def _nodes_of_environment(ctx: click.Context) -> tuple[str, ...]:
    listed = os.environ.get("DYN_NODES", "")
    if not listed.strip():
        return (DEFAULT_NODE,)
    try:
        return addresses(listed)
    except ValueError as error:
        raise click.UsageError(f"DYN_NODES: {error}", ctx) from None


def usage_error(why: str) -> click.UsageError:
    """The error for a command line that makes no sense."""
    return click.UsageError(why, click.get_current_context(silent=True))


def _collect(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    assert param.name is not None
    if ctx.get_parameter_source(param.name) is ParameterSource.COMMANDLINE:
        collected = ctx.meta.setdefault(_COLLECTED, {})
        if param.multiple:
            value = (*collected.get(param.name, ()), *chain.from_iterable(value))
        collected[param.name] = value
    return value


def _common_options() -> list[click.Parameter]:
    """New option objects at each call: click binds them to their command."""
    option = partial(click.Option, expose_value=False, callback=_collect)
    return [
        option(
            ["--node", "asked_nodes"],
            type=ADDRESSES,
            multiple=True,
            help="Address of a node to ask; may be repeated. Without it: the addresses in"
            f" DYN_NODES, separated by commas, or {DEFAULT_NODE}.",
        ),
        option(
            ["--json", "is_json"],
            is_flag=True,
            help="Print JSON: one document, or one per line for lists and --follow.",
        ),
        option(
            ["--timeout", "timeout_s"],
            type=SECONDS,
            help=f"Give up after this time. Without it, most commands give up after"
            f" {REQUEST_TIMEOUT_S:g} s, and those that wait or follow never.",
        ),
    ]


class _WithCommonOptions(click.Command):
    """A command that has the common options, and lists them in a section of their own."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        for each in self.params:
            if isinstance(each, click.Option) and isinstance(each.default, _SHOWN):
                each.show_default = each.default not in ("", False)
        self._common = _common_options()
        self.params = [*self.params, *self._common]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command's own options, then the common ones."""
        sections: dict[str, list[tuple[str, str]]] = {"Options": [], "Options of all commands": []}
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx)
            if record is not None and not isinstance(param, click.Argument):
                is_common = param in self._common
                sections["Options of all commands" if is_common else "Options"].append(record)
        for title, records in sections.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)


class Command(_WithCommonOptions):
    """A command of `dyn-cli`."""

    def __init__(
        self,
        *arguments: Any,
        callback: Callable[..., Any],
        timeout_s: float = REQUEST_TIMEOUT_S,
        **named: Any,
    ) -> None:
        """``timeout_s`` is for a coroutine where the user gives no ``--timeout``."""
        super().__init__(*arguments, callback=self._run, **named)
        self._function = callback
        self._timeout_s = timeout_s

    def _run(self, **parameters: Any) -> int | None:
        settings, function = settings_of(click.get_current_context()), self._function
        if iscoroutinefunction(function):
            from dyn_cli.framework.connection import ask

            found = ask(settings, partial(function, **parameters), timeout_s=self._timeout_s)
        else:
            found = function(settings, **parameters)
        return print_answer(found, settings.is_json) if isinstance(found, Answer) else found


class CommandGroup(_WithCommonOptions, click.Group):
    """A command that has subcommands."""

    command_class = Command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """The command that ``args`` begin with; a usage error names the right one if it can."""
        answer = None if args[0] in self.commands else suggestion_for(args[0], ctx)
        if answer is not None:
            raise click.UsageError(f"no command `{args[0]}`: {answer}")
        return super().resolve_command(ctx, args)


CommandGroup.group_class = CommandGroup
command = partial(click.command, cls=Command)


class LazyCommands(UserDict[str, Any]):
    """The commands of a `CommandGroup` by name: each is ``MODULE:COMMAND`` until it is looked up.

    So none waits for the modules of the others. Help texts, completion and suggestions look up all.
    """

    def __getitem__(self, name: str) -> click.Command:
        found = self.data[name]
        if isinstance(found, str):
            module, _, variable = found.partition(":")
            found = self.data[name] = getattr(import_module(module), variable)
        assert isinstance(found, click.Command)
        return found
