"""The entry point of `dyn-cli`: runs a command line and returns its exit status.

Commands are functions, grouped in modules by subject. Whatever they raise is caught here and
printed as one line on stderr or, with ``--json``, as one document on stdout.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Sequence

import click

from dyn_cli.framework.command import CommandGroup, LazyCommands
from dyn_cli.framework.failures import (
    ExitStatus,
    Failed,
    OutputClosed,
    OutputFailed,
    message_of,
    status_of,
)
from dyn_cli.framework.options import separated
from dyn_cli.framework.output import PROGRAM, close_output, note, print_json, speaker

_NODE = {"run": "dyn_cli.node.run:run"}  # Its many options are made when it is used.
_SECURITY = {
    "init": "dyn_cli.security.certificates:init",
    "renew": "dyn_cli.security.certificates:renew",
    "revoke-certificate": "dyn_cli.security.certificates:revoke_certificate",
    "user": "dyn_cli.security.users:user_commands",
    "grant": "dyn_cli.security.users:grant",
    "revoke": "dyn_cli.security.users:revoke",
}
COMMANDS = LazyCommands(
    {
        "dev": "dyn_cli.dev.commands:dev_commands",
        "node": CommandGroup("node", commands=LazyCommands(_NODE), help="Run a node of a cluster."),
        "set": "dyn_cli.data.keys:set_value",
        "get": "dyn_cli.data.keys:get",
        "put": "dyn_cli.data.keys:put",
        "delete": "dyn_cli.data.keys:delete",
        "scan": "dyn_cli.data.keys:scan",
        "find": "dyn_cli.data.find:find",
        "export": "dyn_cli.files.commands:export",
        "import": "dyn_cli.files.commands:import_",
        "incr": "dyn_cli.data.data_types:incr",
        "sadd": "dyn_cli.data.data_types:sadd",
        "srem": "dyn_cli.data.data_types:srem",
        "lock": "dyn_cli.lock.command:lock",
        "explain": "dyn_cli.data.explain:explain",
        "bucket": "dyn_cli.data.buckets:bucket_commands",
        "backup": "dyn_cli.backups.backup:backup",
        "restore": "dyn_cli.backups.restore:restore",
        "top": "dyn_cli.cluster.top:top",
        "hints": "dyn_cli.cluster.hints:hints",
        "repair": "dyn_cli.cluster.repair:repair",
        "check": "dyn_cli.cluster.repair:check",
        "cluster": "dyn_cli.cluster.commands:cluster_commands",
        "config": "dyn_cli.cluster.config:config_commands",
        "security": CommandGroup(
            "security",
            commands=LazyCommands(_SECURITY),
            help="Make certificates, and say who may do what.",
        ),
        "bench": "dyn_cli.bench.commands:bench_commands",
    }
)


@click.group(
    cls=CommandGroup, commands=COMMANDS, context_settings={"help_option_names": ["--help", "-h"]}
)
@click.version_option(package_name="dynamo-py", prog_name=PROGRAM)
def cli() -> None:
    """Run and operate a cluster, and read and write its keys.

    \b
    Try it on this machine:
      dyn-cli dev up --detach      start three nodes
      dyn-cli set greeting hello
      dyn-cli get greeting
      dyn-cli dev down             stop them

    \b
    Exit status:
      0  success
      1  not found, or a check failed
      2  wrong usage
      3  no node answered
      4  too few replicas answered, or time ran out
      5  refused
    """


def run(arguments: Sequence[str], program: click.Group = cli, name: str = PROGRAM) -> int:
    """Run a command line and return its exit status."""
    speaker[0] = name
    try:
        status = program.main(list(arguments), prog_name=name, standalone_mode=False)
        return int(status or ExitStatus.DONE)
    except SystemExit:  # Only click raises it: the reader of a help text has gone.
        return ExitStatus.OUTPUT_CLOSED
    except (Exception, KeyboardInterrupt, BaseExceptionGroup) as error:
        cause = _unwrapped(error)
        _report(cause, arguments)
        return status_of(cause)


# Before click 8.2 a group without a command prints its help by itself, and succeeds.
_HELP_WANTED = getattr(click.exceptions, "NoArgsIsHelpError", ())


def _report(error: BaseException, arguments: Sequence[str]) -> None:
    status = status_of(error)
    if os.environ.get("DYN_DEBUG"):
        from dynamo_py.observability.printable import printable_lines

        click.echo(printable_lines("".join(traceback.format_exception(error))), err=True)
    if status in (ExitStatus.OUTPUT_CLOSED, ExitStatus.INPUT_OUTPUT):
        close_output()
    if status is ExitStatus.OUTPUT_CLOSED:
        return
    if isinstance(error, _HELP_WANTED):
        click.echo(error.format_message(), err=True)
    elif _wants_json(arguments) and status is not ExitStatus.INPUT_OUTPUT:
        try:
            print_json(error_document(error))
        except (OutputClosed, OutputFailed):
            close_output()
            note(message_of(error))
    else:
        note(_no_node_text(error) or message_of(error))


def error_document(error: BaseException) -> dict[str, object]:
    """The JSON document for an error: its type, its message and, from the store, its facts."""
    from dynamo_py.errors import ConditionFailed, DynamoError

    described: dict[str, object] = {"type": type(error).__name__, "message": message_of(error)}
    match error:
        case Failed():
            described["type"] = error.kind
        case click.ClickException():
            described["type"] = "UsageError"
        case ConditionFailed(found=found) if found is not None:
            from dyn_cli.data.keys import found_document

            described |= {"retryable": error.retryable, "outcome": error.outcome}
            described["found"] = found_document(found, found.values)
        case DynamoError():
            described |= {"retryable": error.retryable, "outcome": error.outcome, **error.facts()}
    return {"error": described}


def _no_node_text(error: BaseException) -> str:
    """Why no node could be reached, and what to do about it; empty for other errors."""
    if status_of(error) is not ExitStatus.NO_NODE_ANSWERED:
        return ""
    from dynamo_py.errors import NodeUnavailable

    if not isinstance(error, NodeUnavailable) or not error.message.startswith("no node answered"):
        return ""
    addresses: dict[str, list[str]] = {}
    for address, reason in sorted(error.reasons.items()):
        addresses.setdefault(reason.replace(address, "the node"), []).append(address)
    text = "; ".join(f"{', '.join(named)}: {reason}" for reason, named in addresses.items())
    if any(not reason.startswith(_NOBODY_THERE) for reason in addresses):
        return f"no node answered at {text}"
    is_from_variable = set(error.reasons) <= set(separated(os.environ.get("DYN_NODES", "")))
    return f"no node answered at {text} ({_ADVICE_ON_VARIABLE if is_from_variable else _ADVICE})"


_NOBODY_THERE = ("connection refused", "no answer")
_ADVICE = f"start nodes here with {PROGRAM} dev up, or name others with --node or DYN_NODES"
_ADVICE_ON_VARIABLE = (
    f"DYN_NODES names them: change or unset it, or start nodes with {PROGRAM} dev up"
)


def _wants_json(arguments: Sequence[str]) -> bool:
    """Whether ``--json`` was given, found without click: it may have failed to parse the rest."""
    before_dashes = list(arguments)
    if "--" in before_dashes:
        before_dashes = before_dashes[: before_dashes.index("--")]
    return "--json" in before_dashes


def _unwrapped(error: BaseException) -> BaseException:
    """The only exception of a group; `KeyboardInterrupt` if it is anywhere in it."""
    while isinstance(error, BaseExceptionGroup):
        if error.subgroup(KeyboardInterrupt) is not None:
            return KeyboardInterrupt()
        if len(error.exceptions) > 1:
            return error
        error = error.exceptions[0]
    return error
