"""Makes pydantic read and write plain dataclasses and TypedDicts in msgspec's form.

See `stored_forms` for the differences between the forms.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.values.shapes import is_from_pydantic

NOT_SCHEMAS = ("metadata", "default", "config", "expected", "members")
"""The entries of a core schema that hold a user's data."""
_ALIASES = ("validation_alias", "serialization_alias")
"""The entries of a field's schema that msgspec's form does not have."""


def schema_in_msgspec_form(original: Any) -> Any:
    """Return a copy of a core schema in which only pydantic's own classes have pydantic's form."""
    shared = original["definitions"] if original["type"] == "definitions" else []
    originals = {each["ref"]: each for each in shared}
    copies: dict[str, Any] = {}

    def copy(part: Any) -> Any:
        if type(part) in (list, tuple):
            return type(part)(map(copy, part))
        if not isinstance(part, dict):
            return part
        if not isinstance(kind := part.get("type"), str):  # The fields of a class, by name.
            return {name: copy(each) for name, each in part.items()}
        has_own_form = part.get("serialization", {}).get("type") == "function-plain"
        if has_own_form or is_from_pydantic(part.get("cls")):
            return part
        if kind == "definition-ref":
            return part | {"schema_ref": copy_shared(part["schema_ref"])}
        if kind in ("bytes", "timedelta"):
            return _in_msgspec_form(part)
        kept = ((name, each) for name, each in part.items() if name not in _ALIASES)
        return {name: each if name in NOT_SCHEMAS else copy(each) for name, each in kept}

    def copy_shared(name: str) -> str:
        """Copy a shared schema under a new name, because a pydantic model may use it too."""
        copied = f"{name}:msgspec"
        if copied not in copies:
            copies[copied] = None  # The schema may refer to itself.
            copies[copied] = copy(originals[name]) | {"ref": copied}
        return copied

    top = copy(original["schema"] if shared else original)
    return {"type": "definitions", "schema": top, "definitions": [*shared, *copies.values()]}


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
