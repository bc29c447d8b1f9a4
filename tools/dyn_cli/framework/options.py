"""The types of option values.

Each is a function that reads a text, and raises a `ValueError` that says what is wrong with it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import click

DEFAULT_NODE = "127.0.0.1:7700"
REQUEST_TIMEOUT_S = 5.0
"""For commands that send one request, where the user gave no ``--timeout``."""
PORT_MAX = 65535


class Settings(NamedTuple):
    """The values of the common options."""

    nodes: tuple[str, ...]
    """Addresses from ``--node``, else from ``DYN_NODES``, else `DEFAULT_NODE`."""
    is_json: bool
    timeout_s: float | None
    """None where the user gave none: each command has its own default."""


class Type(click.ParamType):  # type: ignore[type-arg]  # Takes none before click 8.4.
    """What a function reads."""

    def __init__(self, name: str, read: Callable[[str], Any]) -> None:
        self.name = name
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The value; a usage error where it cannot be read. What is no text is a value already."""
        if not isinstance(value, str):
            return value
        try:
            return self._read(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Number(click.IntRange):
    """A whole number, with bounds."""

    name = "number"


def address(text: str) -> str:
    """``HOST:PORT``, unchanged."""
    if fault := _fault_of(text):
        raise ValueError(f"{text!r} is not an address: {fault}")
    return text


def _fault_of(address: str) -> str:
    """What is wrong with an address, or how to write it; empty if it is one."""
    scheme, is_url, _ = address.partition("://")
    if is_url:
        return f"write HOST:PORT, without {scheme}://"
    if len(separated(address)) > 1:
        return "write the option again for each HOST:PORT"
    host, colon, port = address.rpartition(":")
    if not host and port.isdigit():
        return f"the host is missing, as in 127.0.0.1:{port}"
    if not colon or port.endswith("]"):
        return f"the port is missing: write {address or 'HOST'}:PORT"
    if not host or not port.isascii() or not port.isdigit():
        return "write HOST:PORT, the port as a number"
    return f"a port is at most {PORT_MAX}" if int(port) > PORT_MAX else ""


def separated(addresses: str) -> list[str]:
    """As `dynamo_py.client.arguments.separated`, which is loaded only where it is needed."""
    from dynamo_py.client import arguments

    return arguments.separated(addresses)


def addresses(text: str) -> tuple[str, ...]:
    """One ``HOST:PORT`` or several, in the form of `DYN_NODES`."""
    if found := separated(text):
        return tuple(map(address, found))
    raise ValueError(f"{text!r} names no node: write HOST:PORT")


def seconds(text: str) -> float:
    """A finite number of seconds above 0."""
    try:
        found = float(text)
    except ValueError:
        found = math.nan
    if not 0 < found < math.inf:
        raise ValueError(f"{text!r} is not a number of seconds above 0")
    return found


ADDRESS = Type("host:port", address)
ADDRESSES = Type("host:port", addresses)
SECONDS = Type("seconds", seconds)
