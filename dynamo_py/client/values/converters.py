"""Selects the library that converts a model to JSON and back: pydantic or msgspec.

msgspec converts structs, dataclasses, attrs classes and TypedDicts. pydantic is imported only for a
model that uses its types or validators, in which case the program has imported it already. The
choice affects neither the constraints that apply (`constraints`) nor the stored form of a plain
class (`plain_classes`).
"""

from __future__ import annotations

import dataclasses
import ipaddress
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import PurePath
from typing import Any, NamedTuple, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec
import msgspec.inspect

from dynamo_py.client.values.constraints import (
    MSGSPEC,
    PYDANTIC,
    BrokenConstraint,
    with_constraints,
)
from dynamo_py.client.values.exact_numbers import load_pydantic_1
from dynamo_py.client.values.pydantic_models import dump_and_load
from dynamo_py.client.values.shapes import (
    annotations_of,
    is_from_pydantic,
    is_plain_class,
    is_pydantic_1,
    pydantic_decorators,
    shape_of,
)

STORED_AS_TEXT = (
    PurePath,
    ZoneInfo,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)
"""Standard classes that msgspec does not support. They are stored as pydantic stores them."""


class Converter(NamedTuple):
    """A library's functions for one model."""

    dump: Callable[[Any], bytes]
    load: Callable[[bytes], Any]
    explain: Callable[[Exception], tuple[str, str]]
    """Returns the path of the field that an error is about, which may be empty, and the reason."""


def converter_for(model: Any) -> Converter:
    """Return the converter for ``model``. Raises the library's error if it is not supported."""
    if is_pydantic_1(model):
        return _pydantic_1_converter(model)
    types = list(_types_in(model, set())) if "pydantic" in sys.modules else []
    has_pydantic_type = any(map(is_from_pydantic, types))
    if has_pydantic_type or any(map(_has_pydantic_rules, types)):
        dump, load = dump_and_load(model, had_text=has_pydantic_type)
        return Converter(dump, with_constraints(load, shape_of(model), MSGSPEC), _explain_pydantic)
    if isinstance(msgspec.inspect.type_info(model), msgspec.inspect.CustomType):
        raise TypeError(
            "pass the class of a pydantic model, dataclass, attrs class, msgspec struct or"
            " TypedDict. For other classes, pass an object with encode and decode as codec="
        )
    dump = partial(msgspec.json.encode, enc_hook=_to_text)
    load = msgspec.json.Decoder(model, dec_hook=_from_text).decode
    return Converter(dump, with_constraints(load, shape_of(model), PYDANTIC), _explain_msgspec)


def _to_text(value: object) -> str:
    if not isinstance(value, STORED_AS_TEXT):
        raise TypeError(f"msgspec cannot convert a field of type {type(value).__name__}")
    return str(value)


def _from_text(kind: Any, stored: object) -> object:
    if not (isinstance(kind, type) and issubclass(kind, STORED_AS_TEXT)):
        return stored  # msgspec accepts it only if it is an instance of the class.
    if not isinstance(stored, str):
        raise TypeError(f"Expected `str`, got `{type(stored).__name__}`")
    return kind(stored)


def _types_in(annotation: Any, seen: set[int]) -> Iterator[Any]:
    """Yield ``annotation``, and all types and `Annotated` metadata in it and in its fields."""
    yield annotation
    inner = list(get_args(annotation))
    if (origin := get_origin(annotation)) is not None:
        inner.append(origin)
    elif hasattr(annotation, "__supertype__"):  # A `NewType`.
        inner.append(annotation.__supertype__)
    elif id(annotation) not in seen:
        seen.add(id(annotation))
        if isinstance(annotation, type):
            inner += annotations_of(annotation).values()
        elif hasattr(annotation, "__value__"):  # An alias from a `type` statement.
            inner.append(annotation.__value__)
    for each in inner:
        yield from _types_in(each, seen)


def _has_pydantic_rules(kind: Any) -> bool:
    """Return whether a plain class has a pydantic validator, or a `pydantic.Field` as a default."""
    if not (isinstance(kind, type) and is_plain_class(kind)):
        return False
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    has_options = any(type(each.default).__name__ == "FieldInfo" for each in fields)
    return has_options or bool(pydantic_decorators(kind))


_MSGSPEC_ERROR = re.compile(r"(.*?)(?: - at `(?:key` in `)?\$\.?(.*)`)?", re.S)
_MSGSPEC_FIELD = re.compile(r"Object (?:missing required|contains unknown) field `(.*)`")


def _explain_msgspec(error: Exception) -> tuple[str, str]:
    parts = _MSGSPEC_ERROR.fullmatch(str(error))
    if parts is None or not isinstance(error, msgspec.MsgspecError):
        return _explain_other(error)
    named = _MSGSPEC_FIELD.fullmatch(parts[1])
    return ".".join(filter(None, (parts[2], named and named[1]))), parts[1]


def _pydantic_1_converter(model: Any) -> Converter:
    def dump(value: Any) -> bytes:
        if not isinstance(value, model):
            raise TypeError("it is not an instance of the model")
        text: str = value.json(by_alias=True, separators=(",", ":"), allow_nan=False)
        return text.encode()

    return Converter(dump, partial(load_pydantic_1, model), _explain_pydantic)


def _explain_pydantic(error: Any) -> tuple[str, str]:
    kind = type(error)
    if kind.__name__ != "ValidationError" or not kind.__module__.startswith("pydantic"):
        return _explain_other(error)
    first, *others = error.errors()
    more = f" (and {len(others)} more)" if others else ""
    return _path([step for step in first["loc"] if step != "__root__"]), first["msg"] + more


def _explain_other(error: Exception) -> tuple[str, str]:
    if isinstance(error, BrokenConstraint):
        return error.path.removeprefix("."), str(error)
    return "", f"{type(error).__name__}: {error}"


def _path(location: list[int | str]) -> str:
    steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)
    return "".join(steps).removeprefix(".")
