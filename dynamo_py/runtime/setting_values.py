"""Types that describe a setting, and functions that parse, validate and format setting values.

The settings themselves are declared in `dynamo_py.config`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from math import inf
from typing import Any, Literal, get_args, get_origin

import msgspec
from msgspec import inspect

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt, shortened


class Bounds(msgspec.Struct, frozen=True):
    """The valid range of a setting, inclusive. For a string, the bounds apply to its length."""

    lowest: float
    highest: float = inf
    words: str = "{} to {}"
    """Format string that describes the range to users. It may use one or both bounds."""

    def __str__(self) -> str:
        return self.words.format(self.lowest, self.highest)

    def fault_of(self, value: Any) -> str:
        """Describe the valid range if ``value`` is outside it; otherwise return ""."""
        is_number = isinstance(value, int | float)
        if self.lowest <= (value if is_number else len(value)) <= self.highest:  # NaN fails.
            return ""
        return f"{self}, not {value}" if is_number else str(self)


class Changeable(msgspec.Struct, frozen=True):
    """Says when a setting can be changed: while the node runs, at a restart, or never."""

    when: Literal["now", "restart", "never"]
    since: str = ""
    """For a setting that can never change, the event that fixed it. Used in messages."""


class Setting(msgspec.Struct, frozen=True):
    """The declaration of one setting, taken from its field in `dynamo_py.config`."""

    type: Any
    default: Any
    """The default value, or `msgspec.NODEFAULT` if the setting is required."""
    range: Bounds | None
    change: Changeable
    option: str
    """The setting's option in ``dyn-cli node run``, or "" if it has none."""


def choices_of(kind: Any) -> tuple[str, ...]:
    """Return the choices of a `Literal` type in order, or an empty tuple for any other type."""
    arguments = get_args(kind)
    if get_origin(kind) is Literal:
        return arguments
    # The `Literal` may be wrapped in `Annotated` or ``| None``.
    return choices_of(arguments[0]) if arguments else ()


def converted(value: object, kind: Any) -> Any:
    """Convert a value from TOML or from Python code to the type ``kind``.

    Raises `InvalidRequest`, with a description of the expected type, if the value does not fit.
    """
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise InvalidRequest(
            f"{_expected(inspect.type_info(kind), value)}, not {written(value)}"
        ) from None


def parsed(text: str, kind: Any) -> Any:
    """Parse the text of a command-line option or an environment variable as the type ``kind``.

    A list is either comma-separated or written as in a TOML file. ``none`` clears a list or an
    optional setting. Raises `InvalidRequest` if the text is not valid for the type.
    """
    info = inspect.type_info(kind)
    if isinstance(info, inspect.UnionType) and text.lower() == "none":  # An optional setting.
        return None
    if isinstance(info, inspect.VarTupleType):
        if text.lower() == "none":
            return ()
        # `written` formats a list as JSON. Check for the quote too, because a bracket alone may
        # start an IPv6 address, as in ``[::1]:7701``.
        if text.startswith('["'):
            return converted(_from_json(text), kind)
        return tuple(part.strip() for part in text.split(",") if part.strip())
    try:
        return msgspec.convert(text.strip(), kind, strict=False)
    except msgspec.ValidationError:
        raise InvalidRequest(f"{_expected(info, text)}, not {text!r}") from None


def written(value: object) -> str:
    """Format ``value`` as in a TOML file. TOML has no null, so an unset value becomes ``none``."""
    if value is None or value == ():
        return "none"
    if isinstance(value, float):
        return repr(value)
    try:
        return json.dumps(value, ensure_ascii=False)
    except TypeError:
        return str(value)
    except ValueError, RecursionError:
        return excerpt(value)


def nearest_first(word: object, known: Iterable[str]) -> str:
    """List the ``known`` words for an error message, starting with the most similar to ``word``.

    An example result is ``interval, commit or none``.
    """
    from difflib import get_close_matches

    words = list(known)
    typed = shortened(word) if isinstance(word, str) else excerpt(word)
    # With a cutoff of 0, no word is left out, so this only sorts them by similarity.
    *most, last = get_close_matches(typed.lower(), words, n=len(words), cutoff=0)
    return f"{', '.join(most)} or {last}" if most else last


def _from_json(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return text


def _expected(info: inspect.Type, value: object) -> str:
    """Describe the values that a setting of this type accepts, for an error message."""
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
            # An optional setting is a union of its type and None.
            return _expected(info.types[0], value)
        case _:
            return "a text in quotes"
