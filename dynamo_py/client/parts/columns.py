"""Infers the Arrow type of a column of Python values, and converts the values without loss.

pyarrow alone is too lenient. It truncates 1.5 in a column of integers, reads True as 1.0, splits a
string into a list of characters, and ignores the fields that a struct lacks. The functions here
check a whole column at a time, because that is much faster than checking each value.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from dynamo_py.client.values.converters import STORED_AS_TEXT, is_pydantic_1

try:
    import pyarrow as pyarrow
    from pyarrow import types
except ModuleNotFoundError as error:
    raise ImportError("Arrow batches need pyarrow: pip install pyarrow") from error

NULL = pyarrow.null()
SCALARS = {
    bool: pyarrow.bool_(),
    int: pyarrow.int64(),
    float: pyarrow.float64(),
    str: pyarrow.string(),
    bytes: pyarrow.binary(),
    date: pyarrow.date32(),
    datetime: pyarrow.timestamp("us"),
    time: pyarrow.time64("us"),
    timedelta: pyarrow.duration("us"),
    Decimal: pyarrow.decimal128(38, 9),
}
"""The Arrow type that is inferred for each Python type."""
MISFITS = (ValueError, TypeError, ArithmeticError, RecursionError, pyarrow.ArrowException)
"""The errors that `widened` and `exact_array` raise for unsuitable values."""

_PLAIN = {*SCALARS, NoneType}
_EXACT = {SCALARS[kind]: {kind} for kind in (bool, int, float, str, bytes)}
"""The conversions in which pyarrow never changes a value."""


def root_field(model: object) -> str:
    """Return the only field of a pydantic root model, or "" for any other class.

    The stored JSON has the content of that field, but not its name.
    """
    if getattr(model, "__pydantic_root_model__", False):
        return "root"
    return "__root__" if getattr(model, "__custom_root_type__", False) else ""


def fields_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a dict or of a model's instance, or None for any other value."""
    kind = type(value)
    if kind in _PLAIN:
        return None
    if isinstance(value, Mapping):
        return value
    if isinstance(value, msgspec.Struct):
        config = kind.__struct_config__
        fields = zip(kind.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        # Only the tag distinguishes the members of a union that have the same fields.
        return (
            dict(fields) if config.tag is None else {config.tag_field: config.tag, **dict(fields)}
        )
    if dataclasses.is_dataclass(kind):
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(kind)}
    if hasattr(kind, "__attrs_attrs__"):
        return {each.name: getattr(value, each.name) for each in kind.__attrs_attrs__}
    if root := root_field(kind):
        return fields_of(getattr(value, root))
    if hasattr(kind, "__pydantic_root_model__") or is_pydantic_1(kind):
        return dict(iter(value))
    return None


def plain_column(values: list[Any]) -> list[Any]:
    """Replace the models, sets, enums and similar objects in a column with basic values."""
    return values if _PLAIN.issuperset(map(type, values)) else list(map(_plain, values))


def _plain(value: Any) -> Any:
    if type(value) in _PLAIN:
        return value
    if isinstance(value, list | tuple):
        return plain_column(list(value))
    if isinstance(value, set | frozenset):
        members = list(map(_plain, value))
        try:
            return sorted(members)
        except TypeError:  # Dicts have no order, but a retried task must return the same list.
            return sorted(members, key=repr)
    if value is msgspec.UNSET:
        return None
    if isinstance(value, Enum):
        return _plain(value.value)
    if type(value) is bytearray or type(value) is memoryview:
        return bytes(value)
    if type(value) is not dict and (root := root_field(type(value))):
        return _plain(getattr(value, root))
    if (fields := fields_of(value)) is not None:
        return {_plain(name): _plain(each) for name, each in fields.items()}
    is_url = hasattr(value, "unicode_string")  # pydantic's URL classes have no public base class.
    return str(value) if is_url or isinstance(value, (UUID, STORED_AS_TEXT)) else value


def widened(known: Any, values: list[Any]) -> Any:
    """Extend the type ``known`` to hold ``values`` too, as far as that is possible.

    The first value decides the kind of type. `exact_array` rejects values of other kinds later.
    """
    if known == NULL:
        known = _type_of(next((each for each in values if each is not None), None))
    if known == SCALARS[int] and float in map(type, values):
        return SCALARS[float]
    if types.is_list(known):
        items = [item for each in values if type(each) is list for item in each]
        return pyarrow.list_(widened(known.value_type, items))
    if not types.is_nested(known):
        return known
    dicts = [each for each in values if type(each) is dict]
    names = list(dict.fromkeys(chain.from_iterable(dicts)))
    if known == pyarrow.struct([]) and names and type(names[0]) in SCALARS.keys() - {str}:
        known = pyarrow.map_(_type_of(names[0]), NULL)
    if types.is_map(known):
        items = [item for each in dicts for item in each.values()]
        return pyarrow.map_(known.key_type, widened(known.item_type, items))
    fields = {field.name: field.type for field in known}
    for name in names:
        if type(name) is str:
            fields[name] = widened(fields.get(name, NULL), [each.get(name) for each in dicts])
    return pyarrow.struct(fields)


def _type_of(value: Any) -> Any:
    if type(value) is list:
        return pyarrow.list_(NULL)
    if type(value) is dict:
        return pyarrow.struct([])
    if type(value) is datetime and value.tzinfo is not None:
        return pyarrow.timestamp("us", "UTC")
    return SCALARS.get(type(value), NULL)


def exact_array(values: list[Any], field: Any) -> Any:
    """Convert a plain column for an Arrow field. Raises one of `MISFITS` if data would be lost."""
    _check(values, field)
    return pyarrow.array(values, field.type)


def _check(values: list[Any], field: Any) -> None:
    wanted, kinds = field.type, set(map(type, values))
    if NoneType in kinds:
        if not field.nullable:
            raise ValueError(f"{field.name!r} is missing, but is not nullable")
        kinds.remove(NoneType)
        values = [each for each in values if each is not None]
    if not kinds or kinds == _EXACT.get(wanted):
        return
    if kinds == {dict} and types.is_struct(wanted):
        if unknown := set(chain.from_iterable(values)) - {each.name for each in wanted}:
            raise ValueError(f"the type has no field {min(map(repr, unknown))}")
        for inner in wanted:
            name = inner.name
            _check([each.get(name) for each in values], inner)
    elif kinds == {dict} and types.is_map(wanted):
        _check(list(chain.from_iterable(values)), wanted.key_field)
        _check([item for each in values for item in each.values()], wanted.item_field)
    elif kinds == {list} and hasattr(wanted, "value_field") and not types.is_map(wanted):
        _check(list(chain.from_iterable(values)), wanted.value_field)
    elif bool in kinds or types.is_nested(wanted) or not _survive(values, wanted):
        raise ValueError(f"{wanted} cannot hold this {type(values[0]).__name__} exactly")


def _survive(values: list[Any], wanted: Any) -> bool:
    """Return whether scalars are unchanged after a conversion to Arrow and back."""
    try:
        restored = pyarrow.array(values, wanted).to_pylist()
    except MISFITS:
        return False
    pairs = zip(values, restored, strict=True)
    return all(old == new or (old != old and new != new) for old, new in pairs)  # NaN stays NaN.
