"""Arranges the results of a part as rows, and builds Arrow schemas and batches from them.

All parts share one schema, because engines need it before they read any data. A value that does not
fit the schema is an error that names its key. It is never dropped or coerced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain
from types import NoneType, UnionType
from typing import Any, ClassVar, Union, get_args, get_origin, get_type_hints

from dynamo_py.client.parts.columns import (
    MISFITS,
    NULL,
    SCALARS,
    exact_array,
    fields_of,
    plain_column,
    pyarrow,
    root_field,
    widened,
)
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key
from dynamo_py.wire.keys import key_bytes

Chunk = dict[str | bytes, Any]
"""The values of one batch, by key."""
VALUE = "value"
"""The column for values that have no fields."""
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
) -> Any:
    """Return a schema that fits all of ``chunks``. See `BucketPart.schema` for the arguments."""
    _check_names(columns, key)
    try:
        given = {field.name: field.type for field in pyarrow.schema(types or {})}
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"types: pass a dict of names and Arrow types ({error})") from None
    declared = declared_columns(model)
    declared.pop(key, None)
    found = {key: SCALARS[str], **declared}
    for chunk in chunks:
        rows = _Rows(chunk, key)
        if bytes in map(type, rows.keys):
            found[key] = SCALARS[bytes]
        for name in rows.names:
            if name != key and (columns is None or name in columns):
                known = found.get(name, NULL)
                found[name] = given[name] if name in given else widened(known, rows.column(name))
                rows.array(pyarrow.field(name, found[name]))  # Fail before any worker starts.
    return _selected(pyarrow.schema(found | given), columns)


def declared_columns(model: object) -> dict[str, Any]:
    """Return a model's columns. A type is `NULL` if it has to be inferred from the values."""
    if root_field(model) or not isinstance(model, type):
        return {}
    try:
        hints = get_type_hints(model)
    except (NameError, TypeError):  # Only pydantic can resolve a reference to a local class.
        hints = {name: each.annotation for name, each in pydantic_fields(model).items()}
    attributes = getattr(model, "__struct_fields__", ())
    renamed = dict(zip(attributes, getattr(model, "__struct_encode_fields__", ()), strict=True))
    return {
        renamed.get(name, name): _declared_type(hint)
        for name, hint in hints.items()
        if not name.startswith("_") and get_origin(hint) is not ClassVar
    }


def pydantic_fields(model: object) -> Mapping[str, Any]:
    """Return pydantic's descriptions of a model's fields, or none for any other class."""
    names = ("__pydantic_fields__", "model_fields", "__fields__")
    return next((getattr(model, name) for name in names if hasattr(model, name)), {})


def _declared_type(hint: Any) -> Any:
    inner = [each for each in get_args(hint) if each is not NoneType]
    if len(inner) == 1 and get_origin(hint) in (Union, UnionType):
        return _declared_type(inner[0])
    if len(inner) == 1 and get_origin(hint) in (list, set, frozenset):
        return pyarrow.list_(_declared_type(inner[0]))
    # Only the values show whether datetimes have a time zone.
    return NULL if hint is datetime else SCALARS.get(hint, NULL)


def record_batches(
    chunks: Iterable[Chunk], schema: Any, columns: Sequence[str] | None, key: str
) -> Iterator[Any]:
    """Yield a batch for each chunk, or one empty batch. See `BucketPart.batches`."""
    _check_names(columns, key)
    if not isinstance(schema, pyarrow.Schema):
        raise InvalidRequest(f"schema: pass a pyarrow.Schema, not a {type(schema).__name__}")
    schema, remaining = _selected(schema, columns), iter(chunks)
    for chunk in chain([next(remaining, {})], remaining):
        rows = _Rows(chunk, key)
        if columns is None:
            rows.require_columns(set(schema.names))
        yield pyarrow.RecordBatch.from_arrays(list(map(rows.array, schema)), schema=schema)


def _check_names(columns: object, key: object) -> None:
    if not isinstance(key, str):
        raise InvalidRequest(f"key: pass a name for the column of keys, not {key!r}")
    if columns is not None and not (
        isinstance(columns, list | tuple)
        and set(map(type, columns)) == {str}
        and len(set(columns)) == len(columns)
    ):
        raise InvalidRequest(f"columns: pass a list of distinct names, not {columns!r}")


def _selected(schema: Any, columns: Sequence[str] | None) -> Any:
    for name in columns or ():
        if name not in schema.names:
            raise InvalidRequest(f"columns: the schema has no column {name!r}. {_ADVICE}")
    return schema if columns is None else pyarrow.schema(list(map(schema.field, columns)))


class _Rows:
    """The keys and fields of one batch."""

    def __init__(self, chunk: Chunk, key_column: str) -> None:
        self._key_column = key_column
        self.keys = list(chunk)
        values = list(chunk.values())
        self._rows: list[Any] = values
        if set(map(type, values)) != {dict} or set(map(type, self._names())) - {str}:
            self._rows = list(map(_row_of, values))
        self.names = self._names()

    def _names(self) -> list[str]:
        return list(dict.fromkeys(chain.from_iterable(self._rows)))

    def column(self, name: str) -> list[Any]:
        return plain_column([row.get(name) for row in self._rows])

    def require_columns(self, known: set[str]) -> None:
        for name in self.names:
            if name not in known:
                at = next(at for at, row in enumerate(self._rows) if name in row)
                raise self._error(at, name, f"has a field {name!r} without a column. {_ADVICE}")

    def array(self, field: Any) -> Any:
        name = field.name
        values = self._key_values(field.type) if name == self._key_column else self.column(name)
        try:
            return exact_array(values, field)
        except MISFITS:
            for at, value in enumerate(values):
                try:
                    exact_array([value], field)
                except MISFITS as error:
                    text = f"does not fit the column {name!r}: {error}. {_ADVICE}"
                    raise self._error(at, name, text) from None
            raise

    def _key_values(self, wanted: Any) -> list[Any]:
        name = self._key_column
        for at, row in enumerate(self._rows if name in self.names else ()):
            if row.get(name, self.keys[at]) != self.keys[at]:
                text = f"has a field {name!r} that differs from the key"
                raise self._error(at, name, f'{text}: rename the column of keys, as in key="_key"')
        is_binary = wanted in (pyarrow.binary(), pyarrow.large_binary())
        return list(map(key_bytes, self.keys)) if is_binary else self.keys

    def _error(self, at: int, name: str, text: str) -> UnreadableValue:
        return naming_key(UnreadableValue(text, field=name), self.keys[at])


def _row_of(value: Any) -> Mapping[str, Any]:
    fields = {} if value is None else fields_of(value)
    if fields is None or any(type(name) is not str for name in fields):
        return {VALUE: value}
    return fields
