"""Converts the arguments of `Bucket.find` to the request for a node.

An index sorts values by their *terms*: byte strings that start with a letter for the type. A
*reading* tells the node how to interpret a stored field, for example as a time instead of as text.
A *compound* index, such as ``state+created``, has several fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime
from decimal import Decimal
from enum import Enum
from itertools import zip_longest
from typing import Final, NamedTuple

from dynamo_py.client.values.field_types import declared_types
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client.finding import Condition, FieldFilter, Find
from dynamo_py.wire.limits import check_filter_count, check_filter_path, check_text
from dynamo_py.wire.reasons.advice import advised
from dynamo_py.wire.terms import (
    FIELDS_MAX,
    HEADER_INDEX,
    MISSING,
    TIME_BOUND,
    fields_of,
    term_of,
    time_text,
)

_READINGS = {b"n": "number", b"t": "text", b"v": "boolean", b"x": "bytes"}
"""The reading for each first byte of a term."""


class Anything(Enum):
    """The type of `ANY`, which lets type checkers distinguish it from real values."""

    ANY = "ANY"


ANY: Final = Anything.ANY
"""The default argument of `Bucket.find`, which matches any value of the field."""


@dataclass(frozen=True, slots=True)
class WrittenValue:
    """A value of ``where`` that was parsed from text, as the arguments ``value`` and ``to``."""

    low: object
    high: object


class _Bound(NamedTuple):
    """One end of the range of one field."""

    reading: str
    term: bytes
    """The term by which bounds are compared. Release 0.3 receives this form."""
    sent: bytes
    """The form for a `Condition`."""


_NULL = _Bound("literal", MISSING, MISSING)


def find_message(
    bucket: bytes,
    field: object,
    value: object,
    to: object,
    *,
    reverse: bool,
    prefix: object = None,
    codec: str = "",
    declared: Sequence[object] = (),
) -> Find:
    """Build the request for the arguments of `Bucket.find`, or raise `InvalidRequest`.

    ``bucket`` is the prefix of the bucket's routing keys, and ``codec`` is the codec in its
    properties. ``declared`` holds the type that a model declares for each field of the index.
    """
    if not isinstance(field, str) or not field:
        raise InvalidRequest(
            f'field: the name of an indexed field, such as "city", not {excerpt(field)}'
        )
    check_text("field", field)
    fields_count = len(fields_of(field))
    if codec == "cbor":
        _reject_naive_times(value)
        _reject_naive_times(to)
    # ``lows`` and ``highs`` hold a bound for each leading field. An exact match has equal ends.
    if to is ANY:
        lows = highs = _bounds(field, value, is_range=False)
    else:
        lows, highs = _bounds(field, value, is_range=True), _bounds(field, to, is_range=True)
    if prefix is not None:
        if not isinstance(prefix, str):
            raise InvalidRequest(f"prefix: must be a str, not {type(prefix).__name__}")
        if to is not ANY or len(lows) == fields_count:
            raise InvalidRequest(
                "prefix: cannot be combined with a range or a value for the same field"
            )
        # A prefix is the range from itself to just after all texts that start with it.
        first = _bound(prefix)
        last = first.term + b"\xff"  # UTF-8 never contains this byte.
        lows = [*lows, first]
        highs = [*highs, _Bound("text", last, last)]
    common = min(len(lows), len(highs))
    if [each.term for each in highs[:common]] < [each.term for each in lows[:common]]:
        raise advised(
            InvalidRequest("the lesser value comes first, also in reverse: "),
            python=f"find({excerpt(field)}, {excerpt(to)}, {excerpt(value)})",
            shell="swap the two ends",
        )
    # None stands for a field whose type no model declares.
    undeclared = [None] * (fields_count - len(declared))
    types = [*declared, *undeclared]
    conditions = _conditions(lows, highs, types)
    return Find(bucket, field, *_range_of(lows, highs), reverse=reverse, conditions=conditions)


def filters_of(where: object, *, codec: str = "", model: object = None) -> list[FieldFilter]:
    """Convert the ``where`` of `Bucket.find`, or raise `InvalidRequest`."""
    if where is None:
        return []
    if not isinstance(where, Mapping) or not all(name and isinstance(name, str) for name in where):
        raise InvalidRequest(
            f'where: values by field, such as {{"state": "open"}}, not {excerpt(where)}'
        )
    check_filter_count(len(where))
    # Sorted, so that a cursor does not depend on the order of the fields.
    return [_filter(name, where[name], codec, model) for name in sorted(where)]


def _filter(name: str, value: object, codec: str, model: object) -> FieldFilter:
    """Convert one entry of ``where``. Its value is treated like that of a query of the field."""
    check_filter_path(name)
    # A lone surrogate does not survive encoding, so such a name could not be sent.
    if name.encode(errors="replace").decode() != name:
        raise InvalidRequest(f"where: the name {name!r} is not valid Unicode")
    if (value := _plain(value)) is None:
        return FieldFilter(name, [])  # Without conditions, it matches a missing field.
    if isinstance(value, bytes) and codec == "json" and not name.startswith(HEADER_INDEX):
        raise InvalidRequest(
            f"where: JSON has no bytes, so compare {name} with the stored text, such as its base64"
        )
    if isinstance(value, Mapping | set | list | tuple) and len(fields_of(name)) == 1:
        raise InvalidRequest(
            f"where: {name} can only be compared with a single value, not {excerpt(value)}; name a"
            " nested field by its path, such as address.city"
        )
    low, high = (value.low, value.high) if isinstance(value, WrittenValue) else (value, ANY)
    declared = declared_types(model, name)
    # Only the query's conditions are used, so it needs no bucket.
    query = find_message(b"", name, low, high, reverse=False, codec=codec, declared=declared)
    return FieldFilter(name, query.conditions)


def _reject_naive_times(end: object) -> None:
    """Reject times without a zone in one end of a range, because CBOR cannot store them."""
    for value in end if isinstance(end, tuple | list) else (end,):
        if isinstance(value, datetime) and value.utcoffset() is None:
            raise InvalidRequest(f"{value!r} has no time zone: datetime.now(timezone.utc) has one")


def _bounds(field: str, given: object, *, is_range: bool) -> list[_Bound]:
    """Return the bounds of the leading fields. In a range, a final None leaves its field open."""
    count = len(fields_of(field))
    if isinstance(given, tuple) or (count > 1 and isinstance(given, list)):
        values = list(given)
    else:
        values = [given]
    if len(values) > count:
        noun = "fields" if count > 1 else "field"
        raise InvalidRequest(
            f"find: got {len(values)} values, but {field} has {count} {noun};"
            f" a compound index joins up to {FIELDS_MAX} fields with +"
        )
    # An open field needs no bound. Any other None stands for a missing field.
    if values and (values[-1] is ANY or (is_range and values[-1] is None)):
        del values[-1]
    if values and values[0] is None:
        raise advised(
            InvalidRequest(
                f"find: null and missing values of {fields_of(field)[0]} are not indexed; for a"
                " range with an open end, "
            ),
            python="pass both ends, as in (18, None)",
            shell="use --from or --to",
        )
    return [_NULL if each is None else _bound(each) for each in values]


def _plain(value: object) -> object:
    """Replace an enum member with its value."""
    while isinstance(value, Enum) and value is not ANY:
        value = value.value
    return value


def _bound(value: object) -> _Bound:
    """Convert one value of a query to a bound. A time without a zone counts as UTC."""
    value = _plain(value)
    if isinstance(value, datetime) and value.utcoffset() is None:
        value = value.replace(tzinfo=UTC)
    term = term_of(value)
    if term is None:
        raise advised(
            InvalidRequest("find: "),
            python="a number, a text, a time, a Decimal, a UUID, an enum, a boolean or bytes,"
            f" not {excerpt(value)}",
            shell="a value is a number, a text, a time or a boolean",
        )
    if isinstance(value, date):
        # Near the ends of the calendar, the same moment in UTC may be out of range.
        text = value.isoformat() if value.year in (MINYEAR, MAXYEAR) else time_text(value)
        return _Bound("time", term, TIME_BOUND + text.encode())
    return _Bound("decimal" if isinstance(value, Decimal) else _READINGS[term[:1]], term, term)


def _conditions(
    lows: Sequence[_Bound], highs: Sequence[_Bound], types: Sequence[object]
) -> list[Condition]:
    """Return a condition for each field of the index."""
    conditions: list[Condition] = []
    # True while every earlier field is restricted to one value. Only then do this field's bounds
    # decide a match by themselves.
    is_pinned = True
    for declared, low, high in zip_longest(types, lows, highs):
        readings = {each.reading for each in (low, high) if each is not None}
        # JSON stores decimals as text, so a number must be read as a decimal to match them.
        if "number" in readings and ("decimal" in readings or declared is Decimal):
            readings = readings - {"number"} | {"decimal"}
        # Choose how the node interprets the field's texts. "parsed" takes them for times and
        # numbers if possible, and "literal" leaves them as they are. Both match every type.
        if not readings:
            reading = _order_of(declared, is_first=not conditions)
        elif is_pinned and len(readings) == 1:
            (reading,) = readings
        else:
            reading = "parsed" if readings & {"time", "decimal"} else "literal"
        conditions.append(Condition(reading, low.sent if low else b"", high.sent if high else b""))
        is_pinned = is_pinned and bool(low and high and low.term == high.term)
    return conditions


def _order_of(declared: object, *, is_first: bool) -> str:
    """Choose how texts are sorted in a field that has no bounds."""
    # "parsed" sorts "9" before "10", whereas "times" leaves such texts in text order. Without a
    # model, "10" may be a code, and release 0.3 sorts it as text. The first field has to keep that
    # order. The later fields of a compound index do not exist in release 0.3, so they default to
    # numbers.
    is_numeric = declared is Decimal or (not is_first and declared is not str)
    return "parsed" if is_numeric else "times"


def _range_of(lows: Sequence[_Bound], highs: Sequence[_Bound]) -> tuple[bytes, bytes]:
    """Return the first field's range of terms, which is all that release 0.3 understands.

    If one end is open, the range extends to the first or last term of the other end's type.
    """
    low = lows[0].term if lows else b""
    high = highs[0].term if highs else b""
    # The first byte of a term is its type.
    if not low:
        return high[:1], high
    if not high:
        return low, bytes([low[0] + 1])
    return low, high
