"""Base classes for the commands of `dyn-cli`, and the options that all commands share.

    @command("hints")
    async def hints(store: Store, timeout_s: float) -> Answer:
        \"\"\"Show writes held for nodes that were down.\"\"\"

An async command is called with a connected store and the timeout for its requests. A synchronous
command is called with `Settings`. Both return either an exit status or an `Answer`, which is
printed as text or, with ``--json``, as JSON.

``--node``, ``--data``, ``--json`` and ``--timeout`` may appear before or after a command's name.
Every group and command accepts them and saves them in `click.Context.meta`, which all levels share.

Every option needs a rule in `dyn_cli.framework.rules`. If a command does not use an option in some
combination, it calls `dyn_cli.framework.checks.without_effect` first.
"""

from __future__ import annotations

import os
import re
from collections import UserDict
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from inspect import iscoroutinefunction
from itertools import chain
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dyn_cli.framework.checks import check_words, without_effect
from dyn_cli.framework.options import (
    ADDRESSES,
    DEFAULT_NODE,
    REQUEST_TIMEOUT_S,
    SECONDS,
    PathText,
    Settings,
    UserPath,
    addresses,
)
from dyn_cli.framework.output import Answer, TextTable, print_answer
from dyn_cli.framework.rules import RULES, SELECTS, Rule
from dyn_cli.framework.suggestions import for_same_store, suggestion_for

_META_KEY = "dyn_cli.framework.command"
_SHOWN_DEFAULT_TYPES = int, float, str, tuple, Path
"""``--help`` shows an option's default if it has one of these types."""
_CONNECTION_OPTIONS = "--node", "--data", "--timeout"
_STORE_URL = re.compile(r"(file|:?memory|dynamos?):", re.IGNORECASE)
_PATH_PARAMETER = re.compile(r"FILE|DIR|PARENT")
"""Matches the upper-case placeholder or name of a parameter that may be a path."""


def settings_of(ctx: click.Context) -> Settings:
    """Return the values of the common options, wherever they appeared on the command line."""
    collected = ctx.meta.get(_META_KEY, {})
    nodes, named = collected.get("asked_nodes"), collected.get("data_directory")
    data = None if named is None else Path(named)
    if data is not None:
        if nodes:
            raise click.UsageError("give either --data or --node, not both", ctx)
        # The path takes the place of the addresses, so that no command can reach a cluster.
        nodes = (str(data),)
    settings = Settings(
        tuple(dict.fromkeys(nodes or _nodes_of_environment(ctx))),
        bool(collected.get("is_json", False)),
        collected.get("timeout_s"),
        data,
        data_problem="" if named is None else _data_problem(named),
    )
    if not nodes and os.environ.get("DYN_URL", "").strip():
        return _at_url(settings)
    return settings


def _data_problem(named: str) -> str:
    if not named:
        return "--data is empty: give a directory, or . for the working directory"
    if _STORE_URL.match(named):
        return (
            "--data takes a directory, not a URL: give only the path, or put the URL in DYN_URL."
            " If the directory really has this name, start it with ./"
        )
    return ""


def _at_url(settings: Settings) -> Settings:
    """Point the settings at the store in ``DYN_URL``, or record why that is not possible."""
    from dynamo_py.client.urls import ClusterUrl, chosen_store
    from dynamo_py.errors import InvalidRequest

    try:
        url = chosen_store(None, os.environ)
    except InvalidRequest as error:
        return settings._replace(nodes=(), url_problem=error.message)
    shares_a_node = isinstance(url, ClusterUrl) and set(url.addresses) & set(settings.nodes)
    if os.environ.get("DYN_NODES", "").strip() and not shares_a_node:
        # `open_store` would use one store and `connect` the other, so either choice may be wrong.
        problem = "DYN_URL and DYN_NODES have no node in common: unset one of them, or use --node"
        return settings._replace(nodes=(), url_problem=problem)
    if isinstance(url, ClusterUrl):
        return settings._replace(nodes=url.addresses, url=url)
    if url.directory is None:
        problem = "DYN_URL: only its own process can reach a store in memory: use file:DIRECTORY"
        return settings._replace(nodes=(), url_problem=problem)
    return settings._replace(nodes=(url.directory,), data=Path(os.path.expanduser(url.directory)))


def _nodes_of_environment(ctx: click.Context) -> tuple[str, ...]:
    listed = os.environ.get("DYN_NODES", "")
    if not listed.strip():
        return (DEFAULT_NODE,)
    try:
        return addresses(listed)
    except ValueError as error:
        raise click.UsageError(f"DYN_NODES: {error}", ctx) from None


def usage_error(why: str) -> click.UsageError:
    """Return the error to raise for an invalid command line."""
    return click.UsageError(why, click.get_current_context(silent=True))


def next_command(name: str, /, *arguments: object, **options: object) -> str:
    """Format a command to suggest, with the ``--node`` or ``--data`` of the current command.

    Without them, the pasted command would act on another store. See `command_line` for the rest.
    """
    from dynamo_py.runtime.observability.shell import command_line

    return command_line(name, *arguments, **options, **_store_options())


def for_this_store(advice: str) -> str:
    """Add the current ``--node`` or ``--data`` to the commands between backticks in a text."""
    if "`" not in advice:
        return advice
    options = _store_options().items()
    return for_same_store(advice, [f"--{name}={each}" for name, given in options for each in given])


def answer_for_this_store(answer: Answer) -> Answer:
    """Apply `for_this_store` to an answer that quotes the nodes' advice, and has no user data."""

    def completed(part: Any) -> Any:
        match part:
            case str():
                return for_this_store(part)
            case dict():
                return {name: completed(each) for name, each in part.items()}
            case TextTable():
                return part._replace(rows=completed(part.rows))
            case list() | tuple():
                return [completed(each) for each in part]
        return part

    return answer._replace(document=completed(answer.document), text=map(completed, answer.text))


def _store_options() -> dict[str, list[str]]:
    """Return the values of ``--node`` and ``--data`` on the current command line."""
    context = click.get_current_context(silent=True)
    collected = context.meta.get(_META_KEY, {}) if context else {}
    data = collected.get("data_directory")
    nodes = list(collected.get("asked_nodes", ()))
    return {"node": nodes, "data": [] if data is None else [data or "."]}


def _collect(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    """Save a common option's value for `settings_of`, as a click callback.

    Defaults are not saved, because they would override a value given before the command's name.
    """
    assert param.name is not None
    if ctx.get_parameter_source(param.name) is ParameterSource.COMMANDLINE:
        collected = ctx.meta.setdefault(_META_KEY, {})
        if param.multiple:
            value = (*collected.get(param.name, ()), *chain.from_iterable(value))
        collected[param.name] = value
    return value


def _common_options() -> list[click.Parameter]:
    """Create the common options. Each command needs new objects, because click binds them to it."""
    option = partial(click.Option, expose_value=False, callback=_collect)
    return [
        option(
            ["--node", "asked_nodes"],
            type=ADDRESSES,
            multiple=True,
            help="Address of a node to connect to. May be repeated.  [default: the store in"
            f" DYN_URL, or the comma-separated addresses in DYN_NODES, otherwise {DEFAULT_NODE}]",
        ),
        option(
            ["--data", "data_directory"],
            type=UserPath(readable=False),
            metavar="DIR",
            help="Use the embedded store in this directory instead of a cluster.",
        ),
        option(
            ["--json", "is_json"],
            is_flag=True,
            help="Print one JSON document, or one per line for lists and --follow.",
        ),
        option(
            ["--timeout", "timeout_s"],
            type=SECONDS,
            help="Fail after this many seconds. For backups, restores, imports and exports, it"
            f" limits only the wait for unavailable nodes.  [default: {REQUEST_TIMEOUT_S:g} for"
            " most commands, no limit for commands that wait or follow]",
        ),
    ]


class _WithCommonOptions(click.Command):
    """A command that accepts the common options and lists them in a separate help section."""

    def __init__(self, *arguments: Any, rules: Mapping[str, Rule] = {}, **named: Any) -> None:
        """Add the common options, show defaults in ``--help``, and let the shell complete paths.

        ``rules`` adds to `RULES`, or overrides it, for this command.
        """
        super().__init__(*arguments, **named)
        self.rules = {**RULES, **rules}
        for each in self.params:
            if isinstance(each, click.Option) and isinstance(each.default, _SHOWN_DEFAULT_TYPES):
                # An empty text, False and 0 all mean "not set", and are not worth showing.
                each.show_default = each.default not in ("", False)
        own = {name for each in self.params for name in each.opts}  # `node run` has its own --data.
        self._common = [each for each in _common_options() if own.isdisjoint(each.opts)]
        for each in (*self.params, *self._common):
            placeholder = (each.metavar or each.name or "").upper()
            if each.type is click.STRING and _PATH_PARAMETER.search(placeholder):
                each.type = PathText()
        self.params = [*self.params, *self._common]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Check the words against the rules, and then let click parse them."""
        if not ctx.resilient_parsing:  # Shell completion parses unfinished command lines.
            names = (each.opts[0] for each in self.params)
            check_words(ctx, args, {name: self.rules.get(name, SELECTS) for name in names})
        return super().parse_args(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command's own options, then the common ones."""
        sections: dict[str, list[tuple[str, str]]] = {"Options": [], "Common options": []}
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx)
            if record is not None and not isinstance(param, click.Argument):
                is_common = param in self._common
                sections["Common options" if is_common else "Options"].append(record)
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
        acts_on: str = "",
        **named: Any,
    ) -> None:
        """Create a command. For an async ``callback``, ``timeout_s`` is the default timeout.

        A command that does not connect to a store names its target in ``acts_on``, such as "the
        files in DIR". The connection options then count as options without effect.
        """
        super().__init__(*arguments, callback=self._run, **named)
        self._function = callback
        self._timeout_s = timeout_s
        self.acts_on = acts_on
        self._unused: list[str] = []
        for each in self._common:
            if acts_on and isinstance(each, click.Option) and each.opts[0] in _CONNECTION_OPTIONS:
                each.hidden = True
                self._unused.append(each.opts[0])

    def _run(self, **parameters: Any) -> int | None:
        """Call the command's function, print its `Answer` if any, and return the exit status."""
        without_effect(*self._unused, reason=f"here, because the command acts on {self.acts_on}")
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

    def __init__(self, *arguments: Any, tasks: Mapping[str, str] = {}, **named: Any) -> None:
        """Create a group. ``tasks`` maps the headings in ``--help`` to their commands' names."""
        super().__init__(*arguments, **named)
        self._tasks = tasks

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by task, or alphabetically if the group declares no tasks."""
        if not self._tasks:
            super().format_commands(ctx, formatter)
            return
        width = max(map(len, self.commands))
        formatter.write_paragraph()
        formatter.write_heading("Commands")
        with formatter.indentation():
            for number, (task, names) in enumerate(self._tasks.items()):
                if number:
                    formatter.write_paragraph()
                formatter.write_heading(task)
                rows = [
                    (name.ljust(width), self.commands[name].get_short_help_str(formatter.width))
                    for name in names.split()
                ]
                with formatter.indentation():
                    formatter.write_dl(rows)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the command named by ``args[0]``.

        If there is no such command, the usage error suggests the right one if possible.
        """
        answer = None if args[0] in self.commands else suggestion_for(args[0], ctx)
        if answer is not None:
            raise click.UsageError(f"no command `{args[0]}`: {answer}")
        return super().resolve_command(ctx, args)


CommandGroup.group_class = CommandGroup
command = partial(click.command, cls=Command)


class LazyCommands(UserDict[str, Any]):
    """A mapping from names to commands that imports each command on first use.

    An entry is a ``MODULE:COMMAND`` string until it is looked up, so running one command does not
    import the modules of the others. Help, shell completion and suggestions look up all entries.
    """

    def __getitem__(self, name: str) -> click.Command:
        found = self.data[name]
        if isinstance(found, str):
            module, _, variable = found.partition(":")
            found = self.data[name] = getattr(import_module(module), variable)
        assert isinstance(found, click.Command)
        return found
