"""Converts a row of a table to an instance of a bucket's model, without changing its data.

Models are validated from JSON, which has no bytes and no infinity. msgspec expects bytes as base64
and pydantic usually as text, so the instance has to be compared with the row.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from dynamo_py.client.parts.columns import ComputedName, plain_column
from dynamo_py.client.parts.tables import column_names
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.shapes import TypeShape, root_field, shape_of
from dynamo_py.client.values.stored_forms import with_mark
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key


class KeyedRows:
    """Converts rows that include the column of keys. Only a declared field receives the key."""

    def __init__(self, typed: Codec, column: str) -> None:
        self._typed = typed
        self._column = column
        members = shape_of(typed.model).members()
        keyed = [each for each in members if column in column_names(each)]
        self._are_all_keyed = keyed == members
        # The instances of a TypedDict are plain dicts.
        self._keyed = {dict if each.is_a(dict) else each.kind for each in keyed}
        """The classes that declare a field with the name of the key column. A model that is a union
        has several classes, its *members*."""

    def instance_of(self, key: str | bytes, row: dict[str, Any]) -> Any:
        """Convert a row to an instance, which gets the key only if it declares that field."""
        if self._are_all_keyed:
            return instance_of(self._typed, key, row)
        row_without_key = {name: cell for name, cell in row.items() if name != self._column}
        if not self._keyed:
            return instance_of(self._typed, key, row_without_key)
        # Only validation shows to which member of a union the row belongs.
        try:
            instance = instance_of(self._typed, key, row)
        except InvalidRequest:
            # The row's class may lack the key's field, so try without it. Reject a class that
            # declares the field, because it has lost the key. A dict does not show its class.
            with suppress(InvalidRequest):
                instance = instance_of(self._typed, key, row_without_key)
                if _class_of(instance) not in self._keyed - {dict}:
                    return instance
            raise
        if _class_of(instance) in self._keyed:
            return instance
        # This member accepts any field, so it has taken the key as an additional field.
        without_key = instance_of(self._typed, key, row_without_key)
        return without_key if _class_of(without_key) is _class_of(instance) else instance


def _class_of(instance: object) -> type:
    root = root_field(type(instance))
    return _class_of(getattr(instance, root)) if root else type(instance)


def instance_of(typed: Codec, key: str | bytes, row: Any) -> Any:
    """Validate a row with the model. Raises `InvalidRequest` if data would be lost or changed.

    ``typed`` is the bucket's codec, and ``key`` is used only in errors. If the model rejects the
    row as it is, other JSON forms of the same row are tried. If none fits, the first error is
    raised.
    """
    try:
        return _validated(typed, key, row, _json(row))
    except InvalidRequest:
        # A table has nulls for missing fields, and the names of fields instead of their aliases.
        # Accept any form of the row from which the model reads exactly the same data.
        for form in (row, _without_nulls(row)):
            for document in _documents(form):
                with suppress(UnreadableValue):
                    instance = typed.decode(with_mark(document, typed.mark))
                    if _has_cells(plain_column([instance])[0], row):
                        return instance
        # The model may also convert other cells of such a row, such as a string to a date.
        for form in (row, _with_stored_names([shape_of(typed.model)], row)):
            for document in _documents(form):
                with suppress(InvalidRequest):
                    return _validated(typed, key, form, document)
        raise


def _with_stored_names(shapes: list[TypeShape], cell: Any) -> Any:
    """Give the fields in ``cell`` their names in JSON, and drop the computed fields.

    ``shapes`` are the types that the model allows for ``cell``. A field is not renamed if the cell
    already has an entry with its name in JSON.
    """
    if not isinstance(cell, dict | list):
        return cell
    members = [member for shape in shapes for member in shape.members()]
    if isinstance(cell, list):
        items = [item for member in members for item in member.items]
        return [_with_stored_names(items, each) for each in cell]
    mappings = [member for member in members if member.is_a(Mapping)]
    mapping_values = [item for mapping in mappings for item in mapping.items[1:]]
    fields = [pair for member in members for pair in member.fields]
    renamed = {}
    for name, each in cell.items():
        named = [
            (field, shape) for field, shape in fields if name in (field.attribute, field.stored)
        ]
        if named and all(field.is_computed for field, _ in named):
            continue
        # In a union, several fields can have this name. Rename only if they agree on the alias.
        aliases = {field.stored or name for field, _ in named}
        has_one_unused_alias = len(aliases) == 1 and aliases.isdisjoint(cell)
        stored = aliases.pop() if has_one_unused_alias else name
        inner_shapes = [shape for _, shape in named] or mapping_values
        renamed[stored] = _with_stored_names(inner_shapes, each)
    return renamed


def _has_cells(read: Any, row: Any) -> bool:
    """Return whether ``read`` equals ``row``, apart from omitted nulls and added defaults.

    ``read`` is the instance that the model has made of the table's ``row``, converted back to plain
    values. Computed fields are ignored.
    """
    if isinstance(read, list) and isinstance(row, list):
        return len(read) == len(row) and all(map(_has_cells, read, row))
    if not (isinstance(read, dict) and isinstance(row, dict)):
        return bool(read == row)
    computed = {name for name in read if type(name) is ComputedName}
    added = read.keys() - row.keys() - computed
    omitted = row.keys() - read.keys()
    if omitted and any(read[name] is not None for name in added):
        return False  # A default may have replaced a null whose column is named after an alias.
    return all(_has_cells(read.get(name), row[name]) for name in row.keys() - computed)


def _validated(typed: Codec, key: str | bytes, row: Any, document: bytes) -> Any:
    """Decode ``document``, a JSON form of ``row``. Raises `InvalidRequest` if data is lost."""
    document = with_mark(document, typed.mark)  # Without a mark, the model would guess the form.
    try:
        instance = typed.decode(document)
    except UnreadableValue as error:
        raise naming_key(error, key) from None
    stored = typed.encode(instance)
    # `keep_unknown` changes the result only if the document has fields that the model ignores.
    if typed.keep_unknown is not None and typed.keep_unknown(stored, [document]) != stored:
        raise InvalidRequest(
            f"the row of {key!r} has fields that the bucket's model lacks: drop those columns"
        )
    # JSON cannot hold bytes or infinity, so check that each such cell has reached the instance.
    cells = Counter(_not_json(row))
    if cells and cells - Counter(_not_json(plain_column([instance]))):
        raise InvalidRequest(
            f"the row of {key!r} has bytes or an infinite number that the bucket's model would"
            " change: convert that column"
        )
    return instance


def _not_json(cell: Any) -> Iterator[bytes | float]:
    """Yield the bytes and infinite numbers in ``cell``, at any depth."""
    if isinstance(cell, dict | list):
        for each in (*cell, *cell.values()) if isinstance(cell, dict) else cell:
            yield from _not_json(each)
    elif isinstance(cell, bytes) or (isinstance(cell, float) and math.isinf(cell)):
        yield cell


def _without_nulls(cell: Any) -> Any:
    if isinstance(cell, dict):
        return {name: _without_nulls(each) for name, each in cell.items() if each is not None}
    return list(map(_without_nulls, cell)) if isinstance(cell, list) else cell


def _json(row: Any) -> bytes:
    return msgspec.json.encode(row, enc_hook=_iso_time)


def _documents(row: Any) -> Iterator[bytes]:
    """Yield the row as JSON, with its bytes as base64, as text, and as hexadecimal digits."""
    yield _json(row)
    if bytes in map(type, _not_json(row)):
        with suppress(UnicodeDecodeError):
            yield _json(_with_bytes_as(bytes.decode, row))
        yield _json(_with_bytes_as(bytes.hex, row))


def _with_bytes_as(text: Callable[[bytes], str], cell: Any) -> Any:
    if isinstance(cell, dict):
        return {
            _with_bytes_as(text, name): _with_bytes_as(text, each) for name, each in cell.items()
        }
    if isinstance(cell, list):
        return [_with_bytes_as(text, each) for each in cell]
    return text(cell) if isinstance(cell, bytes) else cell


def _iso_time(cell: Any) -> Any:
    """Format the subclasses of `datetime`, which msgspec does not recognize."""
    if not hasattr(cell, "isoformat"):
        raise InvalidRequest(f"cannot store a {type(cell).__name__}: convert that column")
    return cell.isoformat()
