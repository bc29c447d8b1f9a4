"""The arguments and options of commands that read or write one key.

A key is taken as the exact bytes that the shell passed, or decoded from base64 if the user passes
``--key-base64``. An argument that cannot be parsed causes a usage error.
"""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

import click

from dyn_cli.framework.options import Type, UserFile
from dyn_cli.framework.output import is_terminal, note

DEFAULT_BUCKET = "default"
_IS_BASE64, _FILE = "dyn_cli.is_base64", "dyn_cli.file"
Quorum = int | Literal["quorum", "all", "everywhere"]


def quorum(text: str) -> Quorum:
    """Parse a positive number, ``quorum``, ``all`` or ``everywhere``, also in capitals."""
    match text.lower():
        case "quorum" | "all" | "everywhere" as named:
            return named
        case digits if digits.isascii() and digits.isdigit() and int(digits) > 0:
            return int(digits)
    raise ValueError(
        f"{text!r} is no number of replicas: write 1 or more, quorum (a majority) or all"
    )


def context(text: str) -> bytes:
    """Parse a context in the base64 form that `get --json` prints."""
    with suppress(ValueError):
        if found := _from_base64(text):
            return found
    raise ValueError("not a context: copy the one that get --json or put --json printed")


QUORUM = Type("number|quorum|all", quorum)
CONTEXT = Type("context", context)


def _from_base64(text: str) -> bytes:
    """Decode standard or URL-safe base64, with or without padding. Raises `ValueError`."""
    standard = text.translate(str.maketrans("-_", "+/")).rstrip("=")
    return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)


def checked_bucket(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Validate a bucket name as a click callback. Raises a usage error if it is invalid."""
    # NUL separates a bucket from a key, and surrogates stand for bytes that are not UTF-8.
    if not value or "\0" in value or any("\ud800" <= each <= "\udfff" for each in value):
        raise click.BadParameter("a bucket's name is text, and not empty", ctx, param)
    return value


def checked_bucket_if_any(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> str | None:
    """Like `checked_bucket`, but accept None for an omitted option. An empty name is an error."""
    return None if value is None else checked_bucket(ctx, param, value)


def _checked_key(ctx: click.Context, param: click.Parameter, value: str) -> bytes:
    try:
        key = _from_base64(value) if ctx.meta.get(_IS_BASE64) else os.fsencode(value)
    except ValueError:
        raise click.BadParameter(f"{value!r} is not base64", ctx, param) from None
    if not key:
        raise click.BadParameter("a key must not be empty", ctx, param)
    return key


bucket_option = click.option(
    "--bucket",
    default=DEFAULT_BUCKET,
    callback=checked_bucket,
    help="The bucket to use.",
)


def one_key[F: Callable[..., Any]](command: F) -> F:
    """Add the KEY argument, ``--bucket`` and ``--key-base64`` to a command.

    The command receives the parameters ``key`` (as bytes) and ``bucket``.
    """
    command = click.option(
        "--key-base64",
        is_flag=True,
        is_eager=True,  # The flag must be known before KEY is parsed.
        expose_value=False,
        callback=lambda ctx, param, value: ctx.meta.update({_IS_BASE64: value}),
        help="Decode KEY from base64.",
    )(command)
    command = bucket_option(command)
    return click.argument("key", callback=_checked_key)(command)


def quorum_options[F: Callable[..., Any]](**helps: str) -> Callable[[F], F]:
    """Return a decorator that adds quorum options. ``helps`` maps each name to its help text."""

    def decorate(command: F) -> F:
        for name, text in reversed(helps.items()):
            command = click.option(f"--{name}", type=QUORUM, help=text)(command)
        return command

    return decorate


write_options = quorum_options(
    w="Number of replicas that must acknowledge the write.  [default: the bucket's w,"
    " otherwise a majority]",
    dw="Number of replicas that must have the write on disk.",
    pw="Number of acknowledgements that must come from primaries, the nodes that"
    " normally hold the key.",
)


def value_to_store[F: Callable[..., Any]](on_empty_input: Callable[[], None]) -> Callable[[F], F]:
    """Return a decorator that adds the VALUE argument and ``--file`` to a command.

    The command receives ``value`` as bytes. If the user passes neither, the value is read from
    stdin, and ``on_empty_input`` is called if stdin is empty.
    """

    # click parses --file first, because it is eager, and its callback leaves the file in `meta`.
    def read(ctx: click.Context, param: click.Parameter, value: str | None) -> bytes:
        file = ctx.meta.get(_FILE)
        if value is not None and file is not None:
            file.close()
            raise click.UsageError("give VALUE or --file, not both", ctx)
        if value is not None:
            return os.fsencode(value)
        # `sys.stdin` is None if the shell has closed it.
        if file is None and sys.stdin is None:
            raise click.UsageError("no value: write it after the key", ctx)
        if file is None and is_terminal(sys.stdin):
            note("reading the value from here: type it, then Enter and Ctrl-D (Ctrl-C gives up)")
            return sys.stdin.buffer.read().removesuffix(b"\n")
        data: bytes = (file or sys.stdin.buffer).read()
        if file is None and not data:
            on_empty_input()
        return data

    def decorate(command: F) -> F:
        command = click.option(
            "--file",
            type=UserFile("rb"),
            is_eager=True,
            expose_value=False,
            callback=lambda ctx, param, value: ctx.meta.update({_FILE: value}),
            help="Read the value from this file.",
        )(command)
        return click.argument("value", required=False, callback=read)(command)

    return decorate
