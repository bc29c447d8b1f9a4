"""Makes pydantic store plain dataclasses and TypedDicts in the same form as msgspec does.

One field with a pydantic type makes pydantic convert the whole class. The other fields must not
change their form because of it. The libraries disagree about two types: msgspec stores bytes as
base64 and pydantic as text, and msgspec cannot read the years in pydantic's durations.

Release 0.4 stored the bytes of these classes as text, and ``"abcd"`` is valid in both forms. Values
therefore carry a `MARKER`. A value without it has text if it has a field with a pydantic type.
Otherwise, msgspec has written it before the class had such a field.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.values.differences import are_alike
from dynamo_py.client.values.exact_numbers import parse_exactly
from dynamo_py.client.values.shapes import (
    TypeShape,
    is_from_pydantic,
    is_plain_class,
    is_typed_dict,
)

MARKER = {"$bytes": "base64"}
"""The field that is added to the outermost plain classes of a value."""
_HAS_MARKER = re.compile(rb'"\$bytes"\s*:\s*"base64"').search
_NOT_SCHEMAS = ("metadata", "default", "config", "expected", "members")
"""The entries of a core schema that hold a user's data."""


class PlainForms:
    """A copy of a pydantic core schema, in which plain classes have msgspec's forms."""

    def __init__(self, original: Any) -> None:
        self.changed: set[str] = set()
        """The types whose form differs from the original's: "bytes", "timedelta" or both."""
        shared = original["definitions"] if original["type"] == "definitions" else []
        self._originals = {each["ref"]: each for each in shared}
        self._copies: dict[str, Any] = {}
        top = self._copy(original["schema"] if shared else original, is_plain=False)
        self.schema = {
            "type": "definitions",
            "schema": top,
            "definitions": [*shared, *self._copies.values()],
        }

    def _copy(self, part: Any, *, is_plain: bool) -> Any:
        if type(part) in (list, tuple):
            return type(part)(self._copy(each, is_plain=is_plain) for each in part)
        if not isinstance(part, dict):
            return part
        if not isinstance(kind := part.get("type"), str):  # The fields of a class, by name.
            return {name: self._copy(each, is_plain=is_plain) for name, each in part.items()}
        has_own_form = part.get("serialization", {}).get("type") == "function-plain"
        if has_own_form or is_from_pydantic(part.get("cls")):
            return part
        if kind == "definition-ref":
            return part | {"schema_ref": self._copy_shared(part["schema_ref"], is_plain=is_plain)}
        if is_plain and kind in ("bytes", "timedelta"):
            self.changed.add(kind)
            return _in_msgspec_form(part)
        is_plain = is_plain or kind in ("dataclass", "typed-dict")
        return {
            name: each if name in _NOT_SCHEMAS else self._copy(each, is_plain=is_plain)
            for name, each in part.items()
        }

    def _copy_shared(self, name: str, *, is_plain: bool) -> str:
        """Copy a shared schema under a new name, because a pydantic model may use it too."""
        copied = f"{name}:{is_plain}"
        if copied not in self._copies:
            self._copies[copied] = None  # The schema may refer to itself.
            schema = self._copy(self._originals[name], is_plain=is_plain)
            self._copies[copied] = schema | {"ref": copied}
        return copied


def _in_msgspec_form(schema: Any) -> Any:
    from pydantic_core import core_schema

    kind = bytes if schema["type"] == "bytes" else timedelta
    text = core_schema.plain_serializer_function_ser_schema(partial(_to_text, kind))
    if kind is timedelta:  # pydantic reads both forms.
        return schema | {"serialization": text}
    return core_schema.no_info_before_validator_function(_from_base64, schema, serialization=text)


def _to_text(kind: type, value: object) -> object:
    if not isinstance(value, kind):  # It may belong to another member of a union.
        from pydantic_core import PydanticSerializationUnexpectedValue

        raise PydanticSerializationUnexpectedValue(f"expected {kind.__name__}")
    return msgspec.to_builtins(value)


def _from_base64(stored: object) -> object:
    try:
        return msgspec.convert(stored, bytes) if isinstance(stored, str) else stored
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def dump_with_marker(model: TypeShape, dump: Callable[[Any], bytes], value: Any) -> bytes:
    """Return the JSON of ``value`` with the `MARKER`."""
    document = parse_exactly(dump(value))
    _mark(model, value, document)
    return msgspec.json.encode(document)


def _mark(shape: TypeShape, value: Any, document: Any) -> None:
    if is_from_pydantic(type(value)):
        return
    for member in shape.members():
        if member.holds(value) and is_plain_class(member.kind) and isinstance(document, dict):
            document.update(MARKER)
        elif member.holds(value) and isinstance(document, dict | list):
            stored = document.values() if isinstance(document, dict) else document
            for (inner, element), each in zip(member.elements(value), stored, strict=False):
                _mark(inner, element, each)


def load_either_form(
    model: TypeShape,
    as_base64: Callable[[bytes], Any],
    as_text: Callable[[bytes], Any],
    data: bytes,
) -> Any:
    """Read a value in the form in which it was written. Raises `ValueError` if that is unknown."""
    if _HAS_MARKER(data):
        return as_base64(data)
    signs = set(_signs_of_text(model, json.loads(data)))
    if True in signs or _needs_pydantic(model) or not _has_pydantic_field(model):
        return as_text(data)
    try:
        value = as_base64(data)
    except ValueError:
        return as_text(data)
    if signs:
        return value
    try:
        if are_alike(value, as_text(data)):
            return value
    except ValueError:
        return value
    raise ValueError(
        'its bytes can be base64 or text. If they are base64, add the field "$bytes": "base64" to'
        " the stored value. Otherwise, convert them to base64 first"
    )


def _signs_of_text(shape: TypeShape, document: Any) -> Iterator[bool]:
    """Yield True for each field with a pydantic type that is stored, False for a missing one."""
    for member in shape.members():
        for inner, element in member.elements(document):
            yield from _signs_of_text(inner, element)
        if is_plain_class(member.kind) and isinstance(document, dict):
            for field, inner in member.fields:
                names = document.keys() & {field.stored, field.attribute}
                if not _needs_pydantic(inner):
                    for name in names:
                        yield from _signs_of_text(inner, document[name])
                elif names or (
                    field.stored and not (field.is_computed or is_typed_dict(member.kind))
                ):
                    yield bool(names)


def _has_pydantic_field(model: TypeShape) -> bool:
    classes = (each for each in model.all_shapes() if is_plain_class(each.kind))
    return any(_needs_pydantic(inner) for each in classes for _, inner in each.fields)


def _needs_pydantic(shape: TypeShape) -> bool:
    """Return whether a type has a pydantic type in it, other than in the fields of a class."""
    found = [shape]
    for each in found:
        if any(map(is_from_pydantic, (each.kind, *each.metadata))):
            return True
        found += [inner for inner in (*each.options, *each.items) if inner not in found]
    return False
