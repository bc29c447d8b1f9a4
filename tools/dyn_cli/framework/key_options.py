"""The arguments and options of commands that read or write one key.

A key is the bytes that the shell passed on, or base64. Values that cannot be read are usage errors.
"""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, TypeVar

import click

from dyn_cli.framework.options import Type
from dyn_cli.framework.output import is_terminal, note

F = TypeVar("F", bound=Callable[..., Any])
DEFAULT_BUCKET = "default"
_IS_BASE64, _FILE = "dyn_cli.is_base64", "dyn_cli.file"
Quorum = int | Literal["quorum", "all"]


def quorum(text: str) -> Quorum:
    """A number from 1, ``quorum`` or ``all``; in capitals too, as in Cassandra."""
    match text.lower():
        case "quorum" | "all" as named:
            return named
        case digits if digits.isascii() and digits.isdigit() and int(digits) > 0:
            return int(digits)
    raise ValueError(
        f"{text!r} is no number of replicas: write 1 or more, quorum (a majority) or all"
    )


def context(text: str) -> bytes:
    """A context as `get --json` prints it."""
    with suppress(ValueError):
        if found := _from_base64(text):
            return found
    raise ValueError("not a context: copy the one that get --json or put --json printed")


QUORUM = Type("number|quorum|all", quorum)
CONTEXT = Type("context", context)


def _from_base64(text: str) -> bytes:
    """The bytes of standard or URL-safe base64, padded or not; raises `ValueError`."""
    standard = text.translate(str.maketrans("-_", "+/")).rstrip("=")
    return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)


def checked_bucket(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Callback for click: the bucket's name; a usage error where it is not a valid one."""
    if not value or "\0" in value or any("\ud800" <= each <= "\udfff" for each in value):
        raise click.BadParameter("a bucket's name is text, and not empty", ctx, param)
    return value


def checked_bucket_if_any(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> str | None:
    """As `checked_bucket`; None where the option was not given, which an empty one is not."""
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
    help="The bucket.",
)


def one_key(command: F) -> F:
    """Decorator: adds the key argument, ``--bucket`` and ``--key-base64``.

    The command is called with ``key`` as bytes, and ``bucket``.
    """
    command = click.option(
        "--key-base64",
        is_flag=True,
        is_eager=True,  # So that it is known when the key is read.
        expose_value=False,
        callback=lambda ctx, param, value: ctx.meta.update({_IS_BASE64: value}),
        help="KEY is given as base64.",
    )(command)
    command = bucket_option(command)
    return click.argument("key", callback=_checked_key)(command)


def quorum_options(**helps: str) -> Callable[[F], F]:
    """Decorator: adds an option for each of these quorums, with its help."""

    def decorate(command: F) -> F:
        for name, text in reversed(helps.items()):
            command = click.option(f"--{name}", type=QUORUM, help=text)(command)
        return command

    return decorate


write_options = quorum_options(
    w="How many replicas must take the write.  [default: quorum, a majority]",
    dw="How many of them must have it on disk.",
    pw="How many of them must be primaries, the nodes that normally hold the key.",
)


def value_to_store(if_nothing: Callable[[], None]) -> Callable[[F], F]:
    """Decorator: adds VALUE and ``--file``; the command is called with ``value`` as bytes.

    Where there is neither, it is read from standard input; ``if_nothing`` is called if that is
    empty.
    """

    def read(ctx: click.Context, param: click.Parameter, value: str | None) -> bytes:
        file = ctx.meta.get(_FILE)
        if value is not None and file is not None:
            file.close()
            raise click.UsageError("give VALUE or --file, not both", ctx)
        if value is not None:
            return os.fsencode(value)
        if file is None and sys.stdin is None:
            raise click.UsageError("no value: write it after the key", ctx)
        if file is None and is_terminal(sys.stdin):
            note("reading the value from here: type it, then Enter and Ctrl-D (Ctrl-C gives up)")
            return sys.stdin.buffer.read().removesuffix(b"\n")
        data: bytes = (file or sys.stdin.buffer).read()
        if file is None and not data:
            if_nothing()
        return data

    def decorate(command: F) -> F:
        command = click.option(
            "--file",
            type=click.File("rb"),
            is_eager=True,
            expose_value=False,
            callback=lambda ctx, param, value: ctx.meta.update({_FILE: value}),
            help="Read the value from this file.",
        )(command)
        return click.argument("value", required=False, callback=read)(command)

    return decorate
