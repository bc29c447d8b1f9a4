"""Makes pydantic read the plain dataclasses and TypedDicts that msgspec has written.

pydantic ignores the stored value of a field with ``init=False``, and has its own form for bytes and
durations (see `stored_forms`).
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.values.shapes import is_from_pydantic
from dynamo_py.client.values.stored_forms import Form

NOT_SCHEMAS = ("metadata", "default", "config", "expected", "members")
"""The entries of a core schema that hold a user's data."""


def adapted_schema(original: Any, form: Form, *, writes_aliases: bool) -> Any:
    """Return a copy of a core schema for ``form``. pydantic's own classes stay unchanged."""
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
        if form is Form.MSGSPEC and kind in ("bytes", "timedelta"):
            return _in_msgspec_form(part)
        copied = {name: each if name in NOT_SCHEMAS else copy(each) for name, each in part.items()}
        if kind == "dataclass" and not part.get("post_init"):  # It may build on the defaults.
            _read_late_fields(copied)
        if not writes_aliases:
            copied.pop("serialization_alias", None)
        if kind == "dataclass-field" and (alias := part.get("validation_alias")):
            # Before version 2.11, pydantic has no option to read the name that msgspec stores.
            copied["validation_alias"] = [*_paths_of(alias), [part["name"]]]
        return copied

    def copy_shared(name: str) -> str:
        """Copy a shared schema under a new name, because a pydantic model may use it too."""
        copied = f"{name}:msgspec"
        if copied not in copies:
            copies[copied] = None  # The schema may refer to itself.
            copies[copied] = copy(originals[name]) | {"ref": copied}
        return copied

    top = copy(original["schema"] if shared else original)
    return {"type": "definitions", "schema": top, "definitions": [*shared, *copies.values()]}


def _read_late_fields(schema: Any) -> None:
    """Make the schema of a dataclass read its fields that have ``init=False`` and a default."""
    while "schema" in schema:  # Validators wrap the list of fields.
        schema = schema["schema"]
    for field in schema.get("fields", ()):
        if field.get("init") is False and field["schema"]["type"] == "default":
            # Release 0.4 stored the default even if it did not fit the field's type.
            field.update(init=True, schema=field["schema"] | {"on_error": "default"})


def _paths_of(alias: Any) -> list[Any]:
    """Convert a validation alias, which is a name, a path or a list of paths, to the last form."""
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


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
