"""Converts models with pydantic 2, which is imported only when a model needs it.

pydantic's options for output apply to a whole value. This module applies them to single fields, so
that one field never changes how the others are stored.

A *core schema* is the nested dict in which pydantic describes a type. A class is *closed* if it
forbids or keeps extra fields, instead of ignoring them. An alias is *unreadable* if the model
writes a field under it, but does not read the field from it. *Round-trip output* is what pydantic
writes with ``round_trip=True``: JSON that the model can read again, without computed fields.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.values.exact_numbers import load_exact_decimals, parse_exactly
from dynamo_py.client.values.plain_classes import NOT_SCHEMAS, schema_in_msgspec_form
from dynamo_py.client.values.shapes import is_readable_alias
from dynamo_py.client.values.stored_forms import Form

_Schema = dict[str, Any]
_OBJECTS = ("model-fields", "dataclass-args", "typed-dict")
"""The types of the core schemas that list the fields of a class."""


def dump_and_load(
    model: Any, form: Form, *, writes_aliases: bool
) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the functions that convert ``model`` to JSON in ``form``, and back.

    With ``writes_aliases=False``, plain classes in msgspec's form store their fields under their
    Python names.
    """
    import pydantic
    from pydantic_core import SchemaSerializer, SchemaValidator

    adapter = pydantic.TypeAdapter(model)
    # Access the validator before the schema, because that resolves forward references.
    validate, serializer = adapter.validator.validate_json, adapter.serializer
    schemas = list(_schemas_in(adapter.core_schema))
    if form is Form.MSGSPEC:
        copied = schema_in_msgspec_form(adapter.core_schema, writes_aliases=writes_aliases)
        validate, serializer = SchemaValidator(copied).validate_json, SchemaSerializer(copied)
    tables = (each.get("cls") for each in schemas if each.get("type") == "model")
    if any(each is not model and _is_sql_table(each) for each in tables):
        raise TypeError(
            "SQLModel does not validate a class with table=True inside another type. Use its base"
            " class without table=True"
        )
    # A field may be stored under its alias or under its name. pydantic 2.11 and later can read
    # both.
    has_aliases = any(_has_alias(field) for each in schemas for _, field in _fields_in(each))
    can_read_names = tuple(map(int, pydantic.VERSION.split(".")[:2])) >= (2, 11)
    options: dict[str, Any] = {}
    if has_aliases and can_read_names:
        options = {"by_alias": True, "by_name": True}
    load: Callable[[bytes], Any] = partial(validate, **options) if options else validate
    if _is_sql_table(model):  # Only this method of a table validates its input.
        load = lambda data: model.model_validate(json.loads(data))  # noqa: E731
    dump = _dump_of(serializer.to_json, schemas)
    if any(each.get("type") == "decimal" for each in schemas):
        load = partial(load_exact_decimals, load, dump)
    return dump, load


def stores_bytes_as_text(model: Any) -> bool:
    """Return whether no serializer or setting changes how pydantic stores the model's bytes."""
    import pydantic

    customized = [
        each
        for each in _schemas_in(pydantic.TypeAdapter(model).core_schema)
        if "serialization" in each or each.get("config", {}).get("ser_json_bytes", "utf8") != "utf8"
    ]
    return all(each["type"] != "bytes" for each in _schemas_in(customized))


def _is_sql_table(model: object) -> bool:
    return hasattr(model, "__sqlmodel_relationships__") and hasattr(model, "__table__")


def _dump_of(to_json: Callable[..., bytes], schemas: list[_Schema]) -> Callable[[Any], bytes]:
    """Return a function that writes every alias and computed field that can be read back."""
    # Warnings are off, because the caller checks the result.
    dump: Callable[..., bytes] = partial(to_json, by_alias=True, warnings=False)
    # A class that does not ignore extra fields cannot read its computed fields.
    closed = [_field_list_of(each) for each in schemas if _minds_extra_fields(each)]
    unreadable = {(name, alias) for name, alias, is_read in _aliases_in(schemas) if not is_read}
    if unreadable and any(is_read for _, _, is_read in _aliases_in(closed)):
        dump = partial(dump, by_alias=False)  # Such a class cannot read a field under two names.
    elif unreadable:
        dump = partial(_dump_names_and_aliases, dump, unreadable)
    # The usual output has a `Json` field in parsed form. Round-trip output has no computed fields.
    if not closed and all(each.get("type") != "json" for each in schemas):
        return dump
    # Round-trip output is needed. Add the computed fields of the classes that can ignore them.
    others = (each for each in schemas if all(each is not other for other in closed))
    computed = {name for each in others for name in _computed_names(each)}
    if computed:
        names = [_stored_names(each) for each in closed if _computed_names(each)]
        return partial(_dump_readable_computed, dump, computed, names)
    return partial(dump, round_trip=True)


def _minds_extra_fields(schema: _Schema) -> bool:
    return schema.get("config", {}).get("extra_fields_behavior") in ("forbid", "allow")


def _field_list_of(schema: _Schema) -> _Schema:
    """Return the inner schema that lists the fields of a class, or an empty schema."""
    return next((inner for inner in _schemas_in(schema) if inner.get("type") in _OBJECTS), {})


def _aliases_in(schemas: list[_Schema]) -> Iterator[tuple[str, str, bool]]:
    """Yield the name and the alias of each renamed field, and whether the model reads the alias."""
    for schema in schemas:
        for name, field in _fields_in(schema):
            if alias := field.get("serialization_alias"):
                yield name, alias, _stored_name(name, field) == alias


def _dump_names_and_aliases(
    dump: Callable[..., bytes], unreadable: set[tuple[str, str]], value: Any, **options: bool
) -> bytes:
    """Dump each field by name, and also by alias unless that pair is ``unreadable``.

    Release 0.4 stored such a model by name, and the model without the unreadable alias by alias.
    An index on either name has to find the value.
    """

    def merged(named: Any, aliased: Any) -> Any:
        if type(named) is type(aliased) is list and len(named) == len(aliased):
            return list(map(merged, named, aliased))
        if not (type(named) is type(aliased) is dict and len(named) == len(aliased)):
            return named
        # Both outputs list the fields in the same order, which pairs each name with its alias.
        pairs = list(zip(named, aliased, strict=True))
        fields = {name: merged(named[name], aliased[alias]) for name, alias in pairs}
        return fields | {alias: fields[n] for n, alias in pairs if (n, alias) not in unreadable}

    both = (parse_exactly(dump(value, by_alias=each, **options)) for each in (False, True))
    return msgspec.json.encode(merged(*both))


def _dump_readable_computed(
    dump: Callable[..., bytes], computed: set[str], closed: list[set[str]], value: Any
) -> bytes:
    """Dump ``value`` for a round trip, and add the ``computed`` fields.

    ``closed`` has the field names of each class that cannot read its computed fields. JSON does not
    show an object's class, so an object that has all names of such a class gets no computed fields.
    """

    def add(stored: Any, usual: Any) -> None:
        if type(stored) is type(usual) is list:
            for pair in zip(stored, usual, strict=False):
                add(*pair)
        elif type(stored) is type(usual) is dict:
            for name, each in usual.items():
                if name in stored:
                    add(stored[name], each)
                elif name in computed and not any(names <= usual.keys() for names in closed):
                    stored[name] = each

    document = parse_exactly(dump(value, round_trip=True))
    add(document, parse_exactly(dump(value)))
    return msgspec.json.encode(document)


def _schemas_in(schema: object) -> Iterator[_Schema]:
    """Yield the schemas of all types and fields in a core schema."""
    if isinstance(schema, dict):
        is_schema = isinstance(schema.get("type"), str)  # Otherwise, it has fields by name.
        if is_schema:
            yield schema
        for name, each in schema.items():
            if not (is_schema and name in NOT_SCHEMAS):
                yield from _schemas_in(each)
    elif isinstance(schema, list | tuple):
        for each in schema:
            yield from _schemas_in(each)


def _fields_in(schema: _Schema) -> list[tuple[str, _Schema]]:
    """Return the name and the schema of each field, if ``schema`` lists the fields of a class."""
    if schema.get("type") not in _OBJECTS:
        return []
    fields = schema.get("fields", {})
    return list(fields.items()) if isinstance(fields, dict) else [(f["name"], f) for f in fields]


def _has_alias(field: _Schema) -> bool:
    return bool(field.get("validation_alias") or field.get("serialization_alias"))


def _stored_name(name: str, field: _Schema) -> str:
    alias: str = field.get("serialization_alias") or name
    return alias if is_readable_alias(alias, field.get("validation_alias")) else name


def _computed_names(schema: _Schema) -> set[str]:
    computed = schema.get("computed_fields", ()) if schema.get("type") in _OBJECTS else ()
    return {each.get("alias") or each["property_name"] for each in computed}


def _stored_names(schema: _Schema) -> set[str]:
    """Return the names in the usual output of a class."""
    stored = {
        _stored_name(name, field)
        for name, field in _fields_in(schema)
        if not field.get("serialization_exclude")
    }
    return stored | _computed_names(schema)
