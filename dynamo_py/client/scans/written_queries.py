"""Parses the values of an index query that is written as text, in a URL or on a command line."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from itertools import zip_longest
from typing import Any

import msgspec

from dynamo_py.client.scans.conditions import ANY, WrittenValue
from dynamo_py.errors import UNREADABLE, InvalidRequest
from dynamo_py.wire.limits import check_filter_count, check_filter_path, check_text
from dynamo_py.wire.terms import DecimalText, TimeText, fields_of, parse_text


class _Word(str):
    """A text that is taken as a time if the other end of its range is a time too."""

    __slots__ = ()


def written_range(field: str, value: str | None, start: str | None, to: str | None) -> list[Any]:
    """Return the arguments ``value`` and ``to`` for `Bucket.find`. None means "not given".

    ``value`` alone is an exact match, and ``start`` or ``to`` alone is a range with an open end.
    An empty ``start`` or ``to`` is open too.

    A number becomes a `Decimal`, and ISO 8601 text becomes a `datetime`, so that they also match
    the texts in which JSON stores those types. Quotes force a text. For a compound index, a JSON
    array lists the values of the leading fields.
    """
    check_text("field", field)
    if value is not None and start is not None:
        raise InvalidRequest("find: give either a value or the start of a range, not both")
    low_text = value if value is not None else (start or None)
    high_text = to or None
    low = [] if low_text is None else _values(field, low_text)
    high = [] if high_text is None else _values(field, high_text)
    if len(low) == len(high) == 1 and (_is_plain(low[0]) or _is_plain(high[0])):
        # If one end is a text, so is the other. For example, 01000 is no number, so the range from
        # 01000 to 19999 compares texts.
        if _starts_with_decimal_text(low):
            low[0] = low_text
        if _starts_with_decimal_text(high):
            high[0] = high_text
    _convert_times(low, high)
    is_exact = start is None and to is None
    # A number such as 1e23 may be stored as a decimal, or as a float with a slightly different
    # value. Widen the query to a range that covers both.
    if is_exact and _starts_with_decimal_text(low) and _as_float(low[0]) != low[0]:
        is_exact = False
        high = list(low)
    if _starts_with_decimal_text(low):
        low[0] = min(low[0], _as_float(low[0]))
    if _starts_with_decimal_text(high):
        high[0] = max(high[0], _as_float(high[0]))
    return [tuple(low), ANY if is_exact else tuple(high)]


def _starts_with_decimal_text(values: list[Any]) -> bool:
    return bool(values) and type(values[0]) is DecimalText


def _convert_times(low: list[Any], high: list[Any]) -> None:
    """Replace the texts that stand for times with `datetime` objects, in both ends of a range."""
    for index, pair in enumerate(list(zip_longest(low, high))):
        if any(map(_is_plain, pair)):  # From 2027-01-05 to 2027-02 is a range of texts.
            continue
        for end in (low, high):
            if index < len(end):
                end[index] = _time(end[index])


def written_value(field: str, text: str) -> WrittenValue:
    """Parse a value of ``where`` in the same way as the value of an exact match."""
    return WrittenValue(*written_range(field, text, None, None))


def written_where(
    texts: Sequence[str], parse: Callable[[str, str], object] = written_value
) -> dict[str, object]:
    """Return the ``where`` for texts that are each either ``FIELD=VALUE`` or a JSON object."""
    where: dict[str, object] = {}
    for text in texts:
        for name, value in _pairs(text):
            check_filter_path(name)
            check_filter_count(len(where) + 1)
            if name in where:
                raise InvalidRequest(f"where: {name} is given twice")
            where[name] = None if value == "null" else parse(name, value)
    return where


def _pairs(text: str) -> list[tuple[str, str]]:
    """Split ``FIELD=VALUE`` or a JSON object into field names and the texts of their values."""
    name, equals, value = text.partition("=")
    if equals and not text.lstrip().startswith("{"):
        return [(name, value)]
    try:
        members = msgspec.json.decode(text, type=dict[str, msgspec.Raw])
        pairs = [(name, bytes(raw).decode()) for name, raw in members.items()]
    except (*UNREADABLE, ValueError):
        raise InvalidRequest('where: write state=open, or JSON such as {"state": "open"}') from None
    check_filter_count(len(pairs))
    for name, value in pairs:
        check_filter_path(name)
        if value[0] == "{" or (value[0] == "[" and len(fields_of(name)) == 1):
            raise InvalidRequest(f"where: {name} can only be compared with a single value")
    return pairs


def _values(field: str, text: str) -> list[Any]:
    """Parse one end of a range, and return a value for each leading field of the index.

    Unquoted text becomes a `_Word`, which the caller may still convert to a time.
    """
    # A text is a number only if the index takes it for a number too. "12e4567890123" is not.
    if isinstance(number := parse_text(text), DecimalText):
        return [number]
    is_compound = len(fields_of(field)) > 1
    try:
        value = json.loads(
            text,
            parse_float=lambda written: _as_float(Decimal(written)),
            parse_int=Decimal,
            parse_constant=Decimal,
        )
    except ValueError, RecursionError, InvalidOperation:
        if is_compound and text.startswith("["):
            raise InvalidRequest(
                f'find: the values for {field} are not a JSON array such as ["new", 5]'
            ) from None
        return [_Word(text)]
    if is_compound and isinstance(value, list):
        return [_Word(each) if isinstance(each, str) else each for each in value]
    if isinstance(value, str | bool) and text == text.strip():  # A quoted text, true or false.
        return [value]
    return [_Word(text)]


def _as_float(number: Decimal) -> Decimal:
    """Return the exact value of the large float that prints as ``number``, otherwise ``number``.

    The index holds a large float as an exact integer, such as 99999999999999991611392 for ``1e23``.
    """
    nearest = float(number)
    is_float = "E+" in str(number).upper() and Decimal(repr(nearest)) == number
    return Decimal(nearest) if is_float else number


def _parsed_time(value: object) -> TimeText | None:
    if type(value) is not _Word:
        return None
    # A URL turns the + of an offset into a space.
    date_length = len("2027-01-05T")
    parsed = parse_text(value[:date_length] + value[date_length:].replace(" ", "+"))
    return parsed if isinstance(parsed, TimeText) else None


def _is_plain(value: object) -> bool:
    """Return whether a value is a text that does not stand for a time."""
    return type(value) is _Word and _parsed_time(value) is None


def _time(value: object) -> object:
    parsed = _parsed_time(value)
    return value if parsed is None else datetime.fromisoformat(parsed).replace(tzinfo=UTC)
