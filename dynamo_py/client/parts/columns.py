"""Infers the Arrow type of a column of Python values, and converts the values without loss.

pyarrow alone is too lenient. It truncates 1.5 in a column of integers, reads True as 1.0, splits a
string into a list of characters, and ignores the fields that a struct lacks. The functions here
check a whole column at a time, because that is much faster than checking each value.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from dynamo_py.client.values.converters import STORED_AS_TEXT
from dynamo_py.client.values.shapes import (
    CLASSES_CACHED_MAX,
    Field,
    fields_of_class,
    is_pydantic_1,
    root_field,
)

try:
    import pyarrow as pyarrow
    from pyarrow import types
except ModuleNotFoundError as error:
    raise ImportError("Arrow batches need pyarrow: pip install pyarrow") from error

DECIMAL_DIGITS_MAX = 76
"""Maximum precision of Arrow's ``decimal256``."""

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
    Decimal: pyarrow.decimal256(1, 0),
}
"""The Arrow type that is inferred for each Python type. `decimals` gives a decimal its size."""
MISFITS = (ValueError, TypeError, ArithmeticError, RecursionError, pyarrow.ArrowException)
"""The errors that `widened` and `exact_array` raise for unsuitable values."""

_PLAIN = {*SCALARS, NoneType}
_EXACT = {SCALARS[kind]: {kind} for kind in (bool, int, float, str, bytes)}
"""The conversions in which pyarrow never changes a value."""


class ComputedName(str):
    """The name of a computed field. A schema may leave it out, because that loses no data."""

    __slots__ = ()


def column_name(kind: type, field: Field) -> str:
    """Return the name of a field's column, or "" if the field has no column by default."""
    if field.is_computed:
        return ComputedName(field.attribute) if field.stored else ""
    return field.stored if issubclass(kind, msgspec.Struct) else field.attribute


@lru_cache(CLASSES_CACHED_MAX)
def _attributes_by_column(kind: Any) -> dict[str, str] | None:
    if issubclass(kind, tuple) or (fields := fields_of_class(kind)) is None:
        return None
    return {name: each.attribute for each in fields if (name := column_name(kind, each))}


def fields_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a dict or of a model's instance, or None for any other value."""
    kind: Any = type(value)
    if kind in _PLAIN:
        return None
    if isinstance(value, Mapping):
        return value
    if (attributes := _attributes_by_column(kind)) is None:
        return None
    # A pydantic root model only wraps another value.
    if root := root_field(kind):
        return fields_of(getattr(value, root))
    if is_pydantic_1(kind):
        return dict(iter(value))
    fields = {name: getattr(value, attribute) for name, attribute in attributes.items()}
    if isinstance(value, msgspec.Struct) and (config := kind.__struct_config__).tag is not None:
        # Only the tag distinguishes the members of a union that have the same fields.
        return {config.tag_field: config.tag, **fields}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def plain_column(values: list[Any]) -> list[Any]:
    """Replace the models, sets, enums and similar objects in a column with basic values."""
    return values if _PLAIN.issuperset(map(type, values)) else list(map(_plain, values))


def _plain(value: Any) -> Any:
    """Convert one value, and everything in it, to the scalars, lists and dicts that Arrow takes."""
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
        return {_plain_name(name): _plain(each) for name, each in fields.items()}
    is_url = hasattr(value, "unicode_string")  # pydantic's URL classes have no public base class.
    return str(value) if is_url or isinstance(value, (UUID, STORED_AS_TEXT)) else value


def _plain_name(name: Any) -> Any:
    return name if type(name) is ComputedName else _plain(name)


def widened(known: Any, values: list[Any]) -> Any:
    """Extend the type ``known`` to hold ``values`` too, as far as that is possible.

    The first value decides the kind of type. `exact_array` rejects values of other kinds later.
    """
    if known == NULL:
        known = _type_of(next((each for each in values if each is not None), None))
    if known == SCALARS[int] and float in map(type, values):
        return SCALARS[float]
    if types.is_decimal(known):
        return _widened_decimal(known, values)
    if types.is_list(known):
        items = [item for each in values if type(each) is list for item in each]
        return pyarrow.list_(widened(known.value_type, items))
    if not types.is_nested(known):
        return known
    return _widened_struct_or_map(known, [each for each in values if type(each) is dict])


def _widened_struct_or_map(known: Any, dicts: list[dict[Any, Any]]) -> Any:
    """Extend a struct or map type to hold ``dicts`` too.

    A column of dicts starts as an empty struct. It becomes a map if its first key is not a string,
    because only strings can name the fields of a struct.
    """
    names = list(dict.fromkeys(chain.from_iterable(dicts)))
    has_non_string_keys = bool(names) and type(names[0]) in SCALARS.keys() - {str}
    if known == pyarrow.struct([]) and has_non_string_keys:
        known = pyarrow.map_(_type_of(names[0]), NULL)
    if types.is_map(known):
        items = [item for each in dicts for item in each.values()]
        is_decimal = types.is_decimal(known.key_type)
        key_type = _widened_decimal(known.key_type, names) if is_decimal else known.key_type
        return pyarrow.map_(key_type, widened(known.item_type, items))
    fields = {field.name: field.type for field in known}
    for name in names:
        if isinstance(name, str):
            fields[name] = widened(fields.get(name, NULL), [each.get(name) for each in dicts])
    return pyarrow.struct(fields)


def _widened_decimal(known: Any, values: list[Any]) -> Any:
    """Give ``known`` enough digits before and after the point, unless Arrow has too few."""
    whole, places = known.precision - known.scale, known.scale
    for value in values:
        if type(value) is Decimal and value.is_finite() and value != 0:
            _, digits, exponent = value.as_tuple()
            # Trailing zeros need no places: 1.50 fits into one. ``digits`` holds the numbers 0 to
            # 9, so as bytes, its zeros can be stripped.
            trailing_zeros = len(digits) - len(bytes(digits).rstrip(b"\0"))
            # `adjusted` is the exponent of the first digit: 2 for 123.4.
            whole = max(whole, value.adjusted() + 1)
            places = max(places, -int(exponent) - trailing_zeros)
    fits = whole + places <= DECIMAL_DIGITS_MAX
    return pyarrow.decimal256(whole + places, places) if fits else known


def _type_of(value: Any) -> Any:
    """Return the Arrow type of a value. `widened` fills in the content of a list or a dict."""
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
    """Raise `ValueError` if converting ``values`` for the Arrow ``field`` would lose data."""
    wanted = field.type
    kinds = set(map(type, values))
    if NoneType in kinds:
        if not field.nullable:
            raise ValueError(f"{field.name!r} is missing, but is not nullable")
        kinds.remove(NoneType)
        values = [each for each in values if each is not None]
    # Skip the costly checks if pyarrow converts these values exactly anyway.
    if not kinds or kinds == _EXACT.get(wanted):
        return
    if kinds == {dict} and types.is_struct(wanted):
        names = {name for each in values for name in each if type(name) is not ComputedName}
        if unknown := names - {each.name for each in wanted}:
            raise ValueError(f"the type has no field {min(map(repr, unknown))}")
        for inner in wanted:
            name = inner.name
            _check([each.get(name) for each in values], inner)
    elif kinds == {dict} and types.is_map(wanted):
        _check(list(chain.from_iterable(values)), wanted.key_field)
        _check([item for each in values for item in each.values()], wanted.item_field)
    elif kinds == {list} and hasattr(wanted, "value_field") and not types.is_map(wanted):
        _check(list(chain.from_iterable(values)), wanted.value_field)
    # A bool needs its own test, because True == 1.0 would pass for an exact conversion.
    elif bool in kinds or types.is_nested(wanted) or not _survive(values, wanted):
        found = " and ".join(sorted(kind.__name__ for kind in kinds))
        raise ValueError(f"{wanted} cannot hold this {found} exactly")


def _survive(values: list[Any], wanted: Any) -> bool:
    """Return whether scalars are unchanged after a conversion to Arrow and back."""
    try:
        restored = pyarrow.array(values, wanted).to_pylist()
    except MISFITS:
        return False
    pairs = zip(values, restored, strict=True)
    return all(old == new or (old != old and new != new) for old, new in pairs)  # NaN stays NaN.
