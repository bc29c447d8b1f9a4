"""Makes pydantic read and write plain dataclasses and TypedDicts in msgspec's form.

See `stored_forms` for the differences between the forms.

A *core schema* is the nested dict in which pydantic describes how to validate and serialize a type.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.values.shapes import is_from_pydantic

NOT_SCHEMAS = ("metadata", "default", "config", "expected", "members")
"""The entries of a core schema that hold a user's data."""


def schema_in_msgspec_form(original: Any, *, writes_aliases: bool) -> Any:
    """Return a copy of a core schema in which only pydantic's own classes have pydantic's form."""
    # pydantic lists a type that is recursive or used repeatedly once, under "definitions". Other
    # schemas refer to it by its "ref".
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
        # A type with a custom serializer is left alone, and so are pydantic's own classes.
        has_own_form = part.get("serialization", {}).get("type") == "function-plain"
        if has_own_form or is_from_pydantic(part.get("cls")):
            return part
        if kind == "definition-ref":
            return part | {"schema_ref": copy_shared(part["schema_ref"])}
        if kind in ("bytes", "timedelta"):
            return _in_msgspec_form(part)
        copied = {name: each if name in NOT_SCHEMAS else copy(each) for name, each in part.items()}
        if not writes_aliases:
            copied.pop("serialization_alias", None)
        if kind == "dataclass-args":
            _accept_names(copied["fields"])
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


def _accept_names(fields: list[Any]) -> None:
    """Make the fields of a dataclass read the names that msgspec stores, besides their aliases.

    If an alias is the name of another field, it would read that field's value. Such a class uses
    only its names.
    """
    # pydantic reads a field from any of several paths. Each path is a list of keys.
    paths = {f["name"]: _paths_of(f.get("validation_alias") or f["name"]) for f in fields}
    aliases = {path[0] for name in paths for path in paths[name] if path[0] != name}
    has_clash = not aliases.isdisjoint(paths)
    for field in fields:
        if has_clash:
            field.pop("validation_alias", None)
            field.pop("serialization_alias", None)
        elif field.get("validation_alias"):
            # Before version 2.11, pydantic has no option to read a field by name.
            field["validation_alias"] = [*paths[field["name"]], [field["name"]]]


def _paths_of(alias: Any) -> list[Any]:
    """Convert a validation alias, which is a name, a path or a list of paths, to the last form."""
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


def _in_msgspec_form(schema: Any) -> Any:
    """Adapt the core schema of bytes or of a duration, so that it is stored as msgspec does."""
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
