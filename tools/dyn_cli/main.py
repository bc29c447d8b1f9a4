"""The top-level command of `dyn-cli`, and its error reporting.

Commands are functions, grouped in modules by subject. Any exception that they raise is caught here
and printed as one line on stderr or, with ``--json``, as one JSON document on stdout.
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
from dyn_cli.framework.output import PROGRAM, close_output, note, print_json, program_name
from dyn_cli.framework.suggestions import for_same_store

_NODE = {"run": "dyn_cli.node.run:run"}  # Lazy, because building its many options is slow.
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
        "transaction": "dyn_cli.data.transaction:transaction",
        "expire": "dyn_cli.data.expiry:expire",
        "ttl": "dyn_cli.data.expiry:ttl",
        "count": "dyn_cli.data.keys:count_keys",
        "scan": "dyn_cli.data.keys:scan",
        "find": "dyn_cli.data.find:find",
        "changes": "dyn_cli.data.changes:changes",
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
        "scrub": "dyn_cli.node.scrub:scrub",
        "salvage": "dyn_cli.node.salvage:salvage",
        "doctor": "dyn_cli.cluster.doctor:doctor",
        "top": "dyn_cli.cluster.top:top",
        "hints": "dyn_cli.cluster.hints:hints",
        "repair": "dyn_cli.cluster.repair:repair",
        "check": "dyn_cli.cluster.repair:check",
        "cluster": "dyn_cli.cluster.commands:cluster_commands",
        "region": "dyn_cli.cluster.regions:region_commands",
        "config": "dyn_cli.cluster.config:config_commands",
        "security": CommandGroup(
            "security",
            commands=LazyCommands(_SECURITY),
            help="Manage certificates, users and permissions.",
        ),
        "bench": "dyn_cli.bench.commands:bench_commands",
    }
)
TASKS = {
    "Read and write keys": "get set put delete expire ttl incr sadd srem transaction lock",
    "List keys and manage buckets": "scan count find changes bucket",
    "Back up and move data": "backup restore export import",
    "Run and change a cluster": "dev node cluster region config security",
    "Monitor a cluster": "doctor top hints explain bench",
    "Check and repair data": "check repair scrub salvage",
}
"""The headings in ``--help``, each with its commands."""


@click.group(
    cls=CommandGroup,
    commands=COMMANDS,
    tasks=TASKS,
    context_settings={"help_option_names": ["--help", "-h"]},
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
      2  invalid command line
      3  no node responded
      4  quorum not met, or timeout
      5  request rejected
    """


def run(arguments: Sequence[str], program: click.Group = cli, name: str = PROGRAM) -> int:
    """Run a command line and return its exit status."""
    program_name[0] = name
    try:
        status = program.main(list(arguments), prog_name=name, standalone_mode=False)
        return int(status or ExitStatus.DONE)
    except SystemExit as ending:
        # Only click raises this: after shell completion, or if stdout closes while it prints help.
        return ExitStatus.OUTPUT_CLOSED if ending.code else ExitStatus.DONE
    except (Exception, KeyboardInterrupt, BaseExceptionGroup) as error:
        cause = _unwrapped(error)
        _report(cause, arguments)
        return status_of(cause)


# Before click 8.2 this error does not exist: a group that is run without a command prints its help
# and exits successfully.
_HELP_WANTED = getattr(click.exceptions, "NoArgsIsHelpError", ())


def _report(error: BaseException, arguments: Sequence[str]) -> None:
    """Print an error to stderr or, with ``--json``, to stdout. A closed pipe prints nothing."""
    status = status_of(error)
    if os.environ.get("DYN_DEBUG"):
        from dynamo_py.runtime.observability.printable import printable_lines

        click.echo(printable_lines("".join(traceback.format_exception(error))), err=True)
    # stdout may be unusable, so it gets no JSON, and must not be flushed at exit.
    if status in (ExitStatus.OUTPUT_CLOSED, ExitStatus.INPUT_OUTPUT):
        close_output()
    if status is ExitStatus.OUTPUT_CLOSED:
        return
    if isinstance(error, _HELP_WANTED):
        click.echo(error.format_message(), err=True)
    elif _wants_json(arguments) and status is not ExitStatus.INPUT_OUTPUT:
        try:
            print_json(error_document(error, arguments))
        except OutputClosed, OutputFailed:
            close_output()
            note(_message(error, arguments))
    else:
        note(for_same_store(_no_node_text(error), arguments) or _message(error, arguments))


def _message(error: BaseException, arguments: Sequence[str]) -> str:
    """Return an error's message, with suggested commands that fit the command line."""
    text = message_of(error)
    # After a usage error, the options themselves may be wrong.
    return text if isinstance(error, click.ClickException) else for_same_store(text, arguments)


def error_document(error: BaseException, arguments: Sequence[str] = ()) -> dict[str, object]:
    """Return the JSON document for an error.

    It contains the error's type and message. Errors from the store add their details, such as
    ``retryable`` and ``outcome``.
    """
    from dynamo_py.errors import ConditionFailed, DynamoError, stated_cause
    from dynamo_py.wire.reasons.kinds import Cause

    message = _message(error, arguments)
    described: dict[str, object] = {"type": type(error).__name__, "message": message}
    match error:
        case Failed():
            described["type"] = error.kind
        case click.ClickException():
            described["type"] = "UsageError"
        case ConditionFailed() if stated_cause(error)[0] == Cause.KEY_EXISTS:
            # Scripts rely on the type that the node has sent.
            described |= {"type": "WrongState", "retryable": False, "outcome": error.outcome}
        case ConditionFailed(found=found) if found is not None:
            from dyn_cli.data.keys import found_document

            # A failed conditional write also shows the key's current values.
            described |= {"retryable": error.retryable, "outcome": error.outcome}
            described["found"] = found_document(found, found.values)
        case DynamoError():
            described |= {"retryable": error.retryable, "outcome": error.outcome, **error.facts()}
    return {"error": described}


def _no_node_text(error: BaseException) -> str:
    """Explain why no node could be reached and what to do. Return "" for any other error."""
    if status_of(error) is not ExitStatus.NO_NODE_ANSWERED:
        return ""
    from dynamo_py.errors import NodeUnavailable
    from dynamo_py.wire.reasons.compat import has_cause
    from dynamo_py.wire.reasons.kinds import Cause
    from dynamo_py.wire.reasons.sentences import NO_ANSWER

    if not isinstance(error, NodeUnavailable) or not has_cause(error, Cause.NO_NODE_ANSWERED):
        return ""
    # Group the addresses by their reason, so that each reason is printed once.
    addresses_by_reason: dict[str, list[str]] = {}
    for address, reason in sorted(error.reasons.items()):
        addresses_by_reason.setdefault(reason.replace(address, "the node"), []).append(address)
    text = "; ".join(
        f"{', '.join(named)}: {reason}" for reason, named in addresses_by_reason.items()
    )
    # The advice to start nodes or name others fits only if nothing answers at any address.
    if any(not reason.startswith((_REFUSED, NO_ANSWER)) for reason in addresses_by_reason):
        return f"no node answered at {text}"
    if os.environ.get("DYN_URL", "").strip():
        return f"no node answered at {text} ({_ADVICE})"
    is_from_variable = set(error.reasons) <= set(separated(os.environ.get("DYN_NODES", "")))
    return f"no node answered at {text} ({_ADVICE_ON_VARIABLE if is_from_variable else _ADVICE})"


_REFUSED = "connection refused"
"""The operating system's text for a port on which nothing listens."""
_ADVICE = f"start nodes here with {PROGRAM} dev up, or name others with --node or DYN_URL"
_ADVICE_ON_VARIABLE = (
    f"DYN_NODES names them: change or unset it, or start nodes with {PROGRAM} dev up"
)


def _wants_json(arguments: Sequence[str]) -> bool:
    """Return whether ``--json`` is among the arguments.

    This does not use click, because the error being reported may be that click could not parse the
    command line.
    """
    before_dashes = list(arguments)
    if "--" in before_dashes:
        before_dashes = before_dashes[: before_dashes.index("--")]
    return "--json" in before_dashes


def _unwrapped(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain a single exception.

    If there is a `KeyboardInterrupt` anywhere in the group, return a `KeyboardInterrupt`.
    """
    while isinstance(error, BaseExceptionGroup):
        if error.subgroup(KeyboardInterrupt) is not None:
            return KeyboardInterrupt()
        if len(error.exceptions) > 1:
            return error
        error = error.exceptions[0]
    return error
