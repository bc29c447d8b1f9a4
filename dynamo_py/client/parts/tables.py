"""Arranges the results of a part as rows, and builds Arrow schemas and batches from them.

All parts share one schema, because engines need it before they read any data. A value that does not
fit the schema is an error that names its key. It is never dropped or coerced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import cached_property, partial
from inspect import getattr_static
from itertools import chain
from types import NoneType
from typing import Any

from dynamo_py.client.parts import decimals
from dynamo_py.client.parts.columns import (
    MISFITS,
    NULL,
    SCALARS,
    ComputedName,
    column_name,
    exact_array,
    fields_of,
    plain_column,
    pyarrow,
    widened,
)
from dynamo_py.client.values.shapes import TypeShape, root_field, shape_of
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.keys import key_bytes

log = get_logger("dynamo_py.client.parts.tables")

Chunk = dict[str | bytes, Any]
"""The values of one batch, by key."""
VALUE = "value"
"""The column for values that have no fields."""
LISTS_NESTED_MAX = 8
"""Maximum depth to which a declared list is followed. A type alias can contain itself."""
_ADVICE = (
    "Infer the schema from all keys with sample=None, declare the column in types=, or select"
    " other columns with columns="
)


def infer_schema(
    chunks: Iterable[Chunk],
    model: object,
    columns: Sequence[str] | None,
    types: Mapping[str, Any] | None,
    key: str,
    *,
    sample: int | None,
    is_for_engine: bool,
) -> Any:
    """Return a schema that fits all of ``chunks``. See `BucketPart.schema` for the arguments.

    A column's type starts as the type that the model declares, if any, and is widened with each
    chunk. A type in ``types`` replaces the result. ``is_for_engine`` affects only the size of
    decimals (see `decimals.Sizing`).
    """
    _check_names(columns, key)
    try:
        given_types = {field.name: field.type for field in pyarrow.schema(types or {})}
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"types: pass a dict of names and Arrow types ({error})") from None
    renaming = _Renaming(model, {*given_types, *(columns or ())} - {key})
    renaming.check(given_types.keys() - {key})
    declared = renaming.declared_columns()
    declared.pop(key, None)
    column_types = {key: SCALARS[str], **declared}
    sizing = decimals.Sizing(is_for_engine)
    rows_count = 0
    for chunk in chunks:
        rows = _Rows(chunk, key, renaming)
        rows_count += len(chunk)
        # A key that is not valid UTF-8 is bytes, and makes the column of keys binary.
        if bytes in map(type, rows.keys):
            column_types[key] = SCALARS[bytes]
        for name in rows.names:
            if name == key or (columns is not None and name not in columns):
                continue
            known = column_types.setdefault(name, NULL)
            if name in given_types:
                kind = given_types[name]
            else:
                column_types[name] = widened(known, rows.column(name))
                kind = decimals.sized(column_types[name], sizing)
            rows.array(pyarrow.field(name, kind))  # Fail before any worker starts.
    # A sample that has ended before its limit has covered the whole bucket.
    if rows_count and (sample is None or rows_count < sample):
        sizing = decimals.Sizing(is_for_engine, has_seen_all_keys=True)
    inferred = {name: decimals.sized(kind, sizing) for name, kind in column_types.items()}
    return _selected(pyarrow.schema(inferred | given_types), columns)


def column_names(shape: TypeShape) -> set[str]:
    """Return the default names of the columns for the fields of a class."""
    return {column_name(shape.kind, field) for field, _ in shape.fields if shape.kind} - {""}


class _Renaming:
    """Gives a model's fields the names that the caller has asked for.

    A field has a name in Python and a name in JSON. One of them is the default name of its column.
    If the caller lists the other name in ``columns`` or ``types``, that name is *asked for*, and
    the field gets a column of that name.
    """

    def __init__(self, model: object, asked: set[str]) -> None:
        self._model = shape_of(object if model is None else model)
        self._asked = asked
        self._others: dict[type, dict[str, str]] = {}
        """For each class, the attribute for each name that was asked for and is no default name."""
        self._replaced: set[str] = set()
        """The default names of the fields that were asked for only under their other name."""
        # A model that is a union has several members.
        for member in self._model.members():
            not_default = asked - column_names(member) - {""}
            for field, _ in member.fields:
                names = {field.attribute, field.stored}
                for name in names & not_default:
                    kind = dict if member.is_a(dict) else member.kind or object
                    self._others.setdefault(kind, {})[name] = field.attribute
                if member.kind and names & asked:
                    self._replaced.add(column_name(member.kind, field))
        self._replaced -= asked
        self.is_needed = bool(self._others)

    def check(self, names: set[str]) -> None:
        """Check the columns ``names`` from the caller's ``types`` against the model's fields.

        A column without a field is always null, which is logged. If the model has a property of
        that name, the caller must have expected its values, so this raises `InvalidRequest`.
        """
        members = [each for each in self._model.members() if each.kind is not NoneType]
        # Nothing can be checked if a value may have fields that the model does not declare.
        if not all(each.fields and not each.is_open for each in members):
            return
        # Keep only the names that belong to no field.
        for member in members:
            names = names - {member.tag_field}
            names -= {name for f, _ in member.fields for name in (f.attribute, f.stored)}
        for name in sorted(names):
            attributes = (getattr_static(each.kind, name, None) for each in members)
            if any(isinstance(each, property | cached_property) for each in attributes):
                raise InvalidRequest(
                    f"types: {name!r} is a property of the model, not a field: declare it with"
                    " pydantic.computed_field"
                )
            log.warning("a column is null because the model has no such field", column=name)

    def declared_columns(self) -> dict[str, Any]:
        """Return the model's columns. A type is `NULL` if it has to be inferred from the values."""
        model, *others = self._model.members()
        if others:  # The model is a union.
            return {}
        columns = {}
        for field, shape in model.fields:
            # A field gets its default column, unless it was asked for only by its other name.
            default = column_name(model.kind or object, field)
            if default in self._asked or (default and default not in self._replaced):
                columns[default] = _declared_type(shape)
            for name in (field.attribute, field.stored):
                if name in self._asked:
                    columns[name] = _declared_type(shape)
        return columns

    def row_of(self, value: Any) -> Mapping[str, Any]:
        """Return the cells of a value by column."""
        fields = {} if value is None else fields_of(value)
        # A scalar, a list, or a dict whose keys cannot name columns fills a single cell.
        if fields is None or not all(type(name) in (str, ComputedName) for name in fields):
            return {VALUE: value}
        if not self._others:
            return fields
        # Add the fields that were asked for by their other name. Root models only wrap a value.
        while root := root_field(type(value)):
            value = getattr(value, root)
        if not (others := self._others.get(type(value))):
            return fields
        read = value.get if type(value) is dict else partial(getattr, value)
        kept = {name: cell for name, cell in fields.items() if name not in self._replaced}
        return kept | {name: read(attribute) for name, attribute in others.items()}


def _declared_type(shape: TypeShape, depth: int = 0) -> Any:
    """Return the Arrow type for a field's annotation, or `NULL` if the values must decide."""
    members = [each for each in shape.members() if each.kind is not NoneType]
    if len(members) != 1 or depth > LISTS_NESTED_MAX:
        return NULL
    kind, items = members[0].kind, members[0].items
    if kind in (list, set, frozenset) and items:
        return pyarrow.list_(_declared_type(items[0], depth + 1))
    # Only the values show whether datetimes have a time zone.
    return NULL if kind is datetime or kind is None else SCALARS.get(kind, NULL)


def record_batches(
    chunks: Iterable[Chunk], model: object, schema: Any, columns: Sequence[str] | None, key: str
) -> Iterator[Any]:
    """Yield a batch for each chunk, or one empty batch. See `BucketPart.batches`."""
    _check_names(columns, key)
    if not isinstance(schema, pyarrow.Schema):
        raise InvalidRequest(f"schema: pass a pyarrow.Schema, not a {type(schema).__name__}")
    schema = _selected(schema, columns)
    remaining = iter(chunks)
    renaming = _Renaming(model, set(schema.names) - {key})
    first = next(remaining, {})
    for chunk in chain([first], remaining):
        rows = _Rows(chunk, key, renaming)
        if columns is None:
            rows.require_columns(set(schema.names))
        yield pyarrow.RecordBatch.from_arrays(list(map(rows.array, schema)), schema=schema)


def _check_names(columns: object, key: object) -> None:
    if not isinstance(key, str):
        raise InvalidRequest(f"key: pass a name for the column of keys, not {excerpt(key)}")
    if columns is not None and not _is_list_of_distinct_names(columns):
        raise InvalidRequest(f"columns: pass a list of distinct names, not {excerpt(columns)}")


def _is_list_of_distinct_names(columns: object) -> bool:
    return (
        isinstance(columns, list | tuple)
        and set(map(type, columns)) == {str}
        and len(set(columns)) == len(columns)
    )


def _selected(schema: Any, columns: Sequence[str] | None) -> Any:
    for name in columns or ():
        if name not in schema.names:
            raise InvalidRequest(f"columns: the schema has no column {name!r}. {_ADVICE}")
    return schema if columns is None else pyarrow.schema(list(map(schema.field, columns)))


class _Rows:
    """The keys and fields of one batch."""

    def __init__(self, chunk: Chunk, key_column: str, renaming: _Renaming) -> None:
        self._key_column = key_column
        self.keys = list(chunk)
        values = list(chunk.values())
        self._rows: list[Any] = values
        # Dicts with string keys can serve as rows without a conversion.
        are_rows = set(map(type, values)) == {dict} and set(map(type, self._names())) <= {str}
        if renaming.is_needed or not are_rows:
            self._rows = list(map(renaming.row_of, values))
        self.names = self._names()

    def _names(self) -> list[str]:
        return list(dict.fromkeys(chain.from_iterable(self._rows)))

    def column(self, name: str) -> list[Any]:
        return plain_column([row.get(name) for row in self._rows])

    def require_columns(self, known: set[str]) -> None:
        for name in self.names:
            if name not in known and type(name) is not ComputedName:
                at = next(at for at, row in enumerate(self._rows) if name in row)
                raise self._error(at, name, f"has a field {name!r} without a column. {_ADVICE}")

    def array(self, field: Any) -> Any:
        """Return one column as an Arrow array. Raises `UnreadableValue` if a value does not fit."""
        name = field.name
        values = self._key_values(field.type) if name == self._key_column else self.column(name)
        try:
            return exact_array(values, field)
        except MISFITS:
            # Find the row at fault, so that the error can name its key.
            for at, value in enumerate(values):
                try:
                    exact_array([value], field)
                except MISFITS as error:
                    text = f"does not fit the column {name!r}: {error}. {_ADVICE}"
                    raise self._error(at, name, text) from None
            raise

    def _key_values(self, wanted: Any) -> list[Any]:
        """Return the cells of the column of keys, for the Arrow type ``wanted``.

        Raises `UnreadableValue` if a value has a field of the same name that differs from its key,
        because the column would hide that field.
        """
        name = self._key_column
        if name in self.names:
            for at, (key, row) in enumerate(zip(self.keys, self._rows, strict=True)):
                if row.get(name, key) != key:
                    text = f"has a field {name!r} that differs from the key"
                    advice = 'rename the column of keys, as in key="_key"'
                    raise self._error(at, name, f"{text}: {advice}")
        is_binary = wanted in (pyarrow.binary(), pyarrow.large_binary())
        return list(map(key_bytes, self.keys)) if is_binary else self.keys

    def _error(self, at: int, name: str, text: str) -> UnreadableValue:
        return naming_key(UnreadableValue(text, field=name), self.keys[at])
