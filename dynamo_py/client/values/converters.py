"""Selects the library that converts a model to JSON and back: pydantic or msgspec.

msgspec converts structs, dataclasses, attrs classes and TypedDicts. pydantic is imported only for a
model that contains one of its types, in which case the program has imported it already.
"""

from __future__ import annotations

import ipaddress
import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints
from zoneinfo import ZoneInfo

import msgspec
import msgspec.inspect

from dynamo_py.client.values.exact_numbers import load_exact_decimals, load_pydantic_1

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
    if "pydantic" in sys.modules and any(map(_is_from_pydantic, _types_in(model, set()))):
        return _pydantic_converter(model)
    if isinstance(msgspec.inspect.type_info(model), msgspec.inspect.CustomType):
        raise TypeError(
            "pass the class of a pydantic model, dataclass, attrs class, msgspec struct or"
            " TypedDict. For other classes, pass an object with encode and decode as codec="
        )
    dump = partial(msgspec.json.encode, enc_hook=_to_text)
    load = msgspec.json.Decoder(model, dec_hook=_from_text).decode
    return Converter(dump, load, _explain_msgspec)


def is_pydantic_1(model: object) -> bool:
    """Return whether ``model`` is a model class of pydantic 1 or ``pydantic.v1``."""
    return isinstance(model, type) and hasattr(model, "__custom_root_type__")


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
            with suppress(NameError, TypeError):  # The library reports an invalid annotation.
                inner += get_type_hints(annotation, include_extras=True).values()
        elif hasattr(annotation, "__value__"):  # An alias from a `type` statement.
            inner.append(annotation.__value__)
    for each in inner:
        yield from _types_in(each, seen)


def _is_from_pydantic(annotation: Any) -> bool:
    if isinstance(annotation, type):
        names = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__")
        return any(hasattr(annotation, name) for name in names)
    return type(annotation).__module__.startswith("pydantic.")  # Metadata, such as `Field(gt=0)`.


_MSGSPEC_ERROR = re.compile(r"(.*?)(?: - at `(?:key` in `)?\$\.?(.*)`)?", re.S)
_MSGSPEC_FIELD = re.compile(r"Object (?:missing required|contains unknown) field `(.*)`")


def _explain_msgspec(error: Exception) -> tuple[str, str]:
    parts = _MSGSPEC_ERROR.fullmatch(str(error))
    if parts is None or not isinstance(error, msgspec.MsgspecError):
        return "", f"{type(error).__name__}: {error}"
    named = _MSGSPEC_FIELD.fullmatch(parts[1])
    return ".".join(filter(None, (parts[2], named and named[1]))), parts[1]


def _pydantic_converter(model: Any) -> Converter:
    import pydantic

    adapter = pydantic.TypeAdapter(model)
    # This comes first, because it completes a model that has forward references.
    load: Callable[[bytes], Any] = adapter.validator.validate_json
    schemas = list(_schemas_in(adapter.core_schema))
    aliases = list(_aliases_in(schemas))
    if aliases and tuple(map(int, pydantic.VERSION.split(".")[:2])) >= (2, 11):
        load = partial(adapter.validator.validate_json, by_alias=True, by_name=True)
    if _is_sql_table(model):  # Only this method of a table validates its input.
        load = lambda data: model.model_validate(json.loads(data))  # noqa: E731
    if any(each is not model and _is_sql_table(each) for each in _classes_in(schemas)):
        raise TypeError(
            "SQLModel does not validate a class with table=True inside another type. Use its base"
            " class without table=True"
        )
    # An alias that is only for output cannot be read back, so such a model is stored by field name.
    by_alias = all(_can_read(read, written) for read, written in aliases)
    round_trip = any(map(_needs_round_trip_mode, schemas))
    # Warnings are off, because the caller checks the result.
    dump = partial(adapter.dump_json, by_alias=by_alias, round_trip=round_trip, warnings=False)
    if any(schema.get("type") == "decimal" for schema in schemas):
        load = partial(load_exact_decimals, load, dump)
    return Converter(dump, load, _explain_pydantic)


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
        return "", f"{kind.__name__}: {error}"
    first, *others = error.errors()
    more = f" (and {len(others)} more)" if others else ""
    return _path([step for step in first["loc"] if step != "__root__"]), first["msg"] + more


def _is_sql_table(model: object) -> bool:
    return hasattr(model, "__sqlmodel_relationships__") and hasattr(model, "__table__")


def _classes_in(schemas: list[dict[str, Any]]) -> Iterator[object]:
    return (schema.get("cls") for schema in schemas if schema.get("type") == "model")


def _schemas_in(schema: object) -> Iterator[dict[str, Any]]:
    """Yield every dict in a pydantic core schema: the schemas of types and fields, and configs."""
    if isinstance(schema, dict):
        yield schema
        schema = list(schema.values())
    if isinstance(schema, list | tuple):
        for each in schema:
            yield from _schemas_in(each)


def _aliases_in(schemas: list[dict[str, Any]]) -> Iterator[tuple[Any, Any]]:
    """Yield the validation and serialization alias of each field that has either."""
    for schema in schemas:
        pair = schema.get("validation_alias"), schema.get("serialization_alias")
        if schema.get("type") in ("model-field", "dataclass-field", "typed-dict-field") and any(
            pair
        ):
            yield pair


def _needs_round_trip_mode(schema: dict[str, Any]) -> bool:
    """Return whether pydantic's usual output could not be read back because of ``schema``.

    The usual output is preferable, because it includes computed fields, which can then be indexed.
    However, a model that does not ignore extra fields cannot read them, and a `Json` field would be
    written in parsed form.
    """
    return schema.get("type") == "json" or schema.get("extra_fields_behavior") in (
        "forbid",
        "allow",
    )


def _can_read(read: object, written: str | None) -> bool:
    """Return whether the validation alias ``read``, or one of its choices, matches ``written``."""
    return written in (None, read) or (isinstance(read, list) and [written] in read)


def _path(location: list[int | str]) -> str:
    steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)
    return "".join(steps).removeprefix(".")
