"""The values of the common options, and parsers for option values.

Each parser is a function that takes a string. If the string is invalid, it raises a `ValueError`
that explains why.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

if TYPE_CHECKING:
    from dynamo_py.client.properties import TtlLike
    from dynamo_py.client.urls import ClusterUrl

DEFAULT_NODE = "127.0.0.1:7700"
REQUEST_TIMEOUT_S = 5.0
"""Default timeout of commands that send a single request."""
PORT_MAX = 65535


class Settings(NamedTuple):
    """The values of the options that all commands share."""

    nodes: tuple[str, ...]
    """The addresses from ``--node``. The fallbacks are ``DYN_URL``, ``DYN_NODES``, `DEFAULT_NODE`.
    With ``--data``, it holds only the directory's path, so that no command reaches a cluster."""
    is_json: bool
    timeout_s: float | None
    """The value of ``--timeout``. If it is None, each command uses its own default."""
    data: Path | None = None
    """The directory of the embedded store from ``--data``, which replaces `nodes`."""
    url: ClusterUrl | None = None
    """The cluster in ``DYN_URL``, if `nodes` comes from there."""
    url_problem: str = ""
    """The reason why ``DYN_URL`` is unusable. It stops only the commands that need a store."""
    data_problem: str = ""
    """The reason why ``--data`` looks like a mistake. It is ignored if `data` holds a store."""
    may_create_store: bool = False
    """Whether the command creates a store if `data` holds none."""

    def connect_options(self) -> dict[str, Any]:
        """Return the keywords of `connect` from ``DYN_URL``. Raise a usage error if it is bad."""
        if self.url_problem:
            raise click.UsageError(self.url_problem, click.get_current_context(silent=True))
        options = self.url.options if self.url else {}
        # Each command chooses how it reads values, and how long it waits.
        return {name: value for name, value in options.items() if name not in ("codec", "timeout")}


class Type(click.ParamType):  # type: ignore[type-arg]  # Takes none before click 8.4.
    """A click parameter type that parses values with a given function."""

    def __init__(self, name: str, read: Callable[[str], Any]) -> None:
        self.name = name
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse a string, or raise a usage error. Values of other types are returned unchanged."""
        if not isinstance(value, str):
            return value
        try:
            return self._read(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class PathText(click.types.StringParamType):
    """A text that the shell completes as a path, although it may also be a URL."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> Any:
        """Tell the shell to offer the names of files and directories."""
        return click.Path().shell_complete(ctx, param, incomplete)


class FormerlySingle(click.Option):
    """A repeatable option of which release 0.5 used only the last value.

    A later value therefore still overrides an empty one.
    """

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Drop the empty values before the last one, and convert the others."""
        if isinstance(value, list):
            value = [*filter(None, value[:-1]), *value[-1:]]
        return super().type_cast_value(ctx, value)


class Number(click.IntRange):
    """An integer within a range."""

    name = "number"


def _with_home(value: Any) -> Any:
    """Expand a leading ``~``, unless a file really has that name.

    A shell leaves it in ``--dir=~/a``, and so does a program that starts dyn-cli without a shell.
    """
    is_literal = not isinstance(value, str) or os.path.lexists(value)
    return value if is_literal else os.path.expanduser(value)


class UserPath(click.Path):
    """A path that may start with ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the path, and check it."""
        return super().convert(_with_home(value), param, ctx)


class UserFile(click.File):
    """A file to open, whose path may start with ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the path, and open the file."""
        return super().convert(_with_home(value), param, ctx)


def address(text: str) -> str:
    """Check that ``text`` has the form ``HOST:PORT``, and return it unchanged."""
    if fault := _address_problem(text):
        raise ValueError(f"{text!r} is not an address: {fault}")
    return text


def _address_problem(address: str) -> str:
    """Explain why an address is invalid or how to correct it. Return "" if it is valid."""
    scheme, is_url, _ = address.partition("://")
    if is_url:
        return f"write HOST:PORT, without {scheme}://"
    if len(separated(address)) > 1:
        return "write the option again for each HOST:PORT"
    host, colon, port = address.rpartition(":")
    if not host and port.isdigit():
        return f"the host is missing, as in 127.0.0.1:{port}"
    # In a bare IPv6 address such as [::1], the last colon is part of the host.
    if not colon or port.endswith("]"):
        return f"the port is missing: write {address or 'HOST'}:PORT"
    if not host or not port.isascii() or not port.isdigit():
        return "write HOST:PORT, the port as a number"
    return f"a port is at most {PORT_MAX}" if int(port) > PORT_MAX else ""


def separated(addresses: str) -> list[str]:
    """Split a list of addresses with `dynamo_py.client.arguments.separated`, imported lazily."""
    from dynamo_py.client import arguments

    return arguments.separated(addresses)


def addresses(text: str) -> tuple[str, ...]:
    """Parse one or more ``HOST:PORT`` addresses, in the same format as `DYN_NODES`."""
    from dynamo_py.client.arguments import may_be_store_url

    if may_be_store_url(text):
        raise ValueError("write HOST:PORT, or put a URL into DYN_URL")
    if found := separated(text):
        return tuple(map(address, found))
    raise ValueError(f"{text!r} names no node: write HOST:PORT")


def seconds(text: str) -> float:
    """Parse a positive, finite number of seconds."""
    try:
        found = float(text)
    except ValueError:
        found = math.nan  # This fails the check below.
    if not 0 < found < math.inf:
        raise ValueError(f"{text!r} is not a number of seconds above 0")
    return found


def ttl(text: str) -> TtlLike:
    """Parse a positive number of seconds, or ``never``."""
    if text.lower() == "never":
        from dynamo_py.client.values.markers import NEVER

        return NEVER
    try:
        return seconds(text)
    except ValueError as error:
        raise ValueError(f"{error}, or never") from None


ADDRESS = Type("host:port", address)
ADDRESSES = Type("host:port", addresses)
SECONDS = Type("seconds", seconds)
TTL = Type("seconds|never", ttl)
