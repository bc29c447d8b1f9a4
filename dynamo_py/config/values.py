"""What a field says of its setting, and values as people write them: read, explained, written back.

`dynamo_py.config` has the settings.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from math import inf
from typing import Any, Literal, get_args, get_origin

import msgspec
from msgspec import inspect

from dynamo_py.errors import InvalidRequest


class Bounds(msgspec.Struct, frozen=True):
    """Numbers from ``lowest`` to ``highest``, or texts with so many characters."""

    lowest: float
    highest: float = inf
    words: str = "{} to {}"
    """How people are told, with both numbers or one."""

    def __str__(self) -> str:
        return self.words.format(self.lowest, self.highest)

    def fault_of(self, value: Any) -> str:
        """What is expected in place of ``value``; empty if it is in the range."""
        is_number = isinstance(value, int | float)
        if self.lowest <= (value if is_number else len(value)) <= self.highest:  # No NaN is.
            return ""
        return f"{self}, not {value}" if is_number else str(self)


class Changeable(msgspec.Struct, frozen=True):
    """When a setting takes another value."""

    when: Literal["now", "restart", "never"]
    since: str = ""
    """Since when it holds, if it never changes."""


class Setting(msgspec.Struct, frozen=True):
    """What a field of `dynamo_py.config` says of its setting."""

    type: Any
    default: Any
    """`msgspec.NODEFAULT` if the setting is needed."""
    range: Bounds | None
    change: Changeable
    option: str
    """The option of ``dyn-cli node run``; empty if there is none."""


def choices_of(kind: Any) -> tuple[str, ...]:
    """The words that a type allows, in their order; empty if it allows others."""
    inner = get_args(kind)  # `Annotated` and ``| None`` stand around a `Literal`.
    return inner if get_origin(kind) is Literal else choices_of(inner[0]) if inner else ()


def converted(value: object, kind: Any) -> Any:
    """``value``, from TOML or Python, as the type ``kind``.

    Raises `InvalidRequest` with what was expected.
    """
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise InvalidRequest(
            f"{_expected(inspect.type_info(kind), value)}, not {written(value)}"
        ) from None


def parsed(text: str, kind: Any) -> Any:
    """A value from a command line or an environment variable, where everything is text.

    Lists have commas, or are as in a file; ``none`` unsets what can be unset. Raises
    `InvalidRequest`.
    """
    info = inspect.type_info(kind)
    if isinstance(info, inspect.UnionType) and text.lower() == "none":
        return None
    if isinstance(info, inspect.VarTupleType):
        if text.lower() == "none":
            return ()
        if text.startswith('["'):  # As `written` has it; ``[::1]:7701`` is an address.
            return converted(_from_json(text), kind)
        return tuple(part.strip() for part in text.split(",") if part.strip())
    try:
        return msgspec.convert(text.strip(), kind, strict=False)
    except msgspec.ValidationError:
        raise InvalidRequest(f"{_expected(info, text)}, not {text!r}") from None


def written(value: object) -> str:
    """``value`` as in a TOML file; ``none`` for a missing value, which TOML cannot write."""
    if value is None or value == ():
        return "none"
    if isinstance(value, float):
        return repr(value)
    try:
        return json.dumps(value, ensure_ascii=False)
    except TypeError:
        return str(value)


def nearest_first(word: object, known: Iterable[str]) -> str:
    """``interval, commit or none``: the known words, the most similar to ``word`` first."""
    from difflib import get_close_matches

    words = list(known)
    *most, last = get_close_matches(str(word).lower(), words, n=len(words), cutoff=0)
    return f"{', '.join(most)} or {last}" if most else last


def _from_json(text: str) -> object:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


def _expected(info: inspect.Type, value: object) -> str:
    """What a setting of this type takes, in words."""
    match info:
        case inspect.IntType():
            return "a whole number"
        case inspect.FloatType():
            return "a number"
        case inspect.BoolType():
            return "true or false"
        case inspect.LiteralType():
            return nearest_first(value, map(str, info.values))
        case inspect.VarTupleType():
            return 'a list of texts, such as ["127.0.0.1:7701"]'
        case inspect.UnionType():
            return _expected(info.types[0], value)
        case _:
            return "a text in quotes"
