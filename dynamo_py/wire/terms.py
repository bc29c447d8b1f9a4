"""Index terms: an encoding of field values whose bytes sort in the same order as the values.

A secondary index stores one term for each value of a field. The first byte gives the type, so
numbers sort first (integers, floats and decimals together), then strings by code point, then times,
booleans and bytes. A UUID has the term of its text. Values of other types have no term, and are not
indexed.

    number   "n", a sign byte, the length of the integer part, the integer part, the fraction
    text     "t", UTF-8
    time     "u", the seconds since 1970, encoded like a number
    boolean  "v", 0 or 1
    bytes    "x", the bytes

JSON has no times or decimals, so programs store them as text. `parse_text` recognizes such a text,
and returns a value whose term sorts by time or by number.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import ROUND_FLOOR, Decimal
from functools import lru_cache
from typing import Any
from uuid import UUID

HEADER_INDEX = "i:"
"""The prefix of the named fields that hold the index values of HTTP clients, as in
``i:age_int``."""

FIELDS_MAX = 4
"""Maximum number of fields in a compound index. A query reads each combination of the fields' types
separately, so its worst case grows exponentially with this number."""
MISSING = b"0"
"""The term of a missing or null field in a compound index. It sorts before all other terms."""
TIME_BOUND = b"w"
"""The first byte of a query's bound that is a time. A `TimeText` follows. The node converts the
bound to a term, because the term of a time depends on the bucket's codec."""

_pack_fraction = struct.Struct(">d").pack
_INVERTED = bytes(255 - byte for byte in range(256))
_SHORT_LENGTH_MAX = 0xFD
"""Maximum length of an integer part that is encoded in a single length byte."""
_INTEGER_MAX = Decimal("1E+4300")
"""Largest decimal that is converted to an integer, which takes quadratic time."""
_EXACT_FLOAT_MAX = 2**52
"""The size from which floats have no fraction."""
_INDEXABLE_TYPES = (str, int, float, date, bytes, Decimal, UUID)
_SORTED_AS_TERMS = (str, int, float, bool, bytes)
"""The types for which Python's own sort order equals the order of their terms."""
_FIRST_CHARACTERS = frozenset("0123456789-I")
_DECIMAL = re.compile(r"-?(?:(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]{1,9})?|Infinity)")
"""A number as `Decimal` writes it. A text with leading zeros, such as a postcode, is no number."""
_TIME = re.compile(
    r"\d{4}-\d\d-\d\d(?:[Tt ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:[Zz]|[+-]\d\d[\d:.]*)?)?", re.ASCII
)
_STEP = re.compile(r'("(?:[^"\\]|\\.)*"|[^.]*)(?:\.|\Z)')
"""A step of a path, which may be a JSON string, and the dot after it."""
_SEPARATORS = frozenset(".+,")
"""The characters that a step of a path can contain only if it is quoted."""


class TimeText(str):
    """A time in UTC as ISO 8601 text of a fixed length, which sorts in chronological order."""

    __slots__ = ()


class DecimalText(Decimal):
    """A number that was parsed from a text."""

    __slots__ = ()


def time_text(moment: date) -> TimeText:
    """Convert a time to UTC. A time without a zone counts as UTC, and a date as its midnight."""
    if not isinstance(moment, datetime):
        return TimeText(f"{moment.isoformat()}T00:00:00.000000")
    naive = moment.replace(tzinfo=None)
    if offset := moment.utcoffset():
        try:
            naive -= offset
        except OverflowError:
            # The time in UTC is outside Python's range, so use the nearest limit.
            naive = datetime.min if naive.year == datetime.min.year else datetime.max
    return TimeText(datetime.isoformat(naive, timespec="microseconds"))


def parse_text(text: str) -> TimeText | DecimalText | None:
    """Return the ISO 8601 time or the decimal number that a text holds, or None for other texts."""
    # A cheap test that spares most texts the patterns. Its "I" is for "Infinity".
    if text[:1] not in _FIRST_CHARACTERS:
        return None
    if _DECIMAL.fullmatch(text):
        return DecimalText(text)
    if _TIME.fullmatch(text):
        try:
            return time_text(datetime.fromisoformat(text.upper()))
        except ValueError:
            return None
    return None


def term_of(value: object) -> bytes | None:
    """Return the index term of a value, or None if the value cannot be indexed."""
    # The first byte names the type. A bool is tested before the numbers, because it is an int.
    if isinstance(value, str):
        return b"t" + value.encode(errors="surrogatepass")
    if isinstance(value, bool):
        return b"v\1" if value else b"v\0"
    if isinstance(value, int | float):
        is_nan = value != value
        return None if is_nan else b"n" + _number(value)
    if isinstance(value, date):
        if not isinstance(value, datetime):
            value = datetime(value.year, value.month, value.day, tzinfo=UTC)
        return b"u" + _number(value.timestamp())
    if isinstance(value, Decimal):
        return None if value.is_nan() else b"n" + _decimal(value)
    if isinstance(value, UUID):
        return term_of(str(value))
    return b"x" + value if isinstance(value, bytes) else None


@lru_cache(maxsize=1024)
def fields_of(index: str) -> tuple[str, ...]:
    """Split the name of an index into its fields. Only a compound index has several."""
    parts = index.split("+")
    is_compound = all(parts) and len(parts) <= FIELDS_MAX and not index.startswith(HEADER_INDEX)
    return tuple(parts) if is_compound else (index,)


@lru_cache(maxsize=1024)
def paths_of(field: str) -> tuple[tuple[str, ...], ...]:
    """Return the steps of a field's path, in each way in which it can be read.

    The first path splits the field at every dot. A second path exists only if a step is a JSON
    string with a separator in it, as in ``labels."app.name"``.
    """
    literal = tuple(field.split("."))
    # Split at the dots outside quotes. The added dot ends the last step, and ``each[0]`` is empty
    # only for the extra match at the end of the text.
    texts = [each[1] for each in _STEP.finditer(f"{field}.") if each[0]]
    steps = tuple(step for text in texts for step in _unquoted(text))
    return (literal,) if steps == literal else (literal, steps)


def _unquoted(text: str) -> list[str]:
    """Return the steps in ``text``: one if it is a quoted name with a separator in it.

    Any other text is split at its dots.
    """
    if text.startswith('"'):
        with suppress(ValueError):
            name = json.loads(text)
            if not _SEPARATORS.isdisjoint(name):
                return [name]
    return text.split(".")


def has_quoted_step(index: str) -> bool:
    """Return whether the name of an index has a quoted step, which release 0.4 takes literally."""
    if index.startswith(HEADER_INDEX):
        return False
    return any(len(paths_of(field)) > 1 for field in fields_of(index))


def is_top_level(index: str) -> bool:
    """Return whether the name of an index can only mean a top-level field or an HTTP header."""
    return index.startswith(HEADER_INDEX) or (
        len(fields_of(index)) == 1 and paths_of(index) == ((index,),)
    )


def elements_of(value: object) -> Collection[object]:
    """Return the elements of ``value`` if it is a list, tuple or set, and otherwise
    ``(value,)``."""
    return value if isinstance(value, list | tuple | set | frozenset) else (value,)


def indexable(values: Iterable[object]) -> Iterator[object]:
    """Yield the values that have an indexable type.

    `term_of` checks the type too, but this skips a long list of objects several times faster.
    """
    return (each for each in values if isinstance(each, _INDEXABLE_TYPES))


def sorted_by_term(values: Collection[Any]) -> Iterator[list[Any]]:
    """Group the indexable ``values`` by type, and yield each group deduplicated and in term order.

    Computing a term takes much longer than sorting a value. With these lists, a binary search has
    to compute only a few terms.
    """
    kinds = dict.fromkeys(map(type, values))
    for kind in kinds:
        group: Iterable[Any] = values
        if len(kinds) > 1:
            group = (each for each in values if type(each) is kind)
        # NaN has no term. For most types, Python's own order is the order of the terms.
        if kind is float:
            yield sorted({each for each in group if not math.isnan(each)})
        elif issubclass(kind, Decimal):
            yield sorted({each for each in group if not each.is_nan()})
        elif kind in _SORTED_AS_TERMS or kind is TimeText:
            yield sorted(set(group))
        elif issubclass(kind, _INDEXABLE_TYPES):
            yield sorted(set(group), key=lambda each: term_of(each) or b"")


def _number(value: float) -> bytes:
    """Encode a number as bytes that sort in numeric order. Integers of any size are exact."""
    size = abs(value)
    if size == math.inf:
        # This sorts after every length prefix, and so after all finite numbers.
        encoded = b"\xff\xff"
    else:
        whole = int(size)
        digits = whole.to_bytes((whole.bit_length() + 7) // 8, "big")
        # The length comes first, so that a longer integer part sorts later.
        encoded = _length(len(digits)) + digits + _pack_fraction(float(size - whole))
    # Inverting the bytes reverses their order, because a larger negative size must sort first.
    return b"\x80" + encoded if value >= 0 else b"\x7f" + encoded.translate(_INVERTED)


def _decimal(value: Decimal) -> bytes:
    """Encode a decimal so that it sorts among the results of `_number`.

    A float stands for the decimal that it prints as, so ``Decimal("9.99")`` equals ``9.99``. Any
    other decimal is encoded as the nearest integer or float below it, followed by its own digits.
    """
    below: float
    if value.is_infinite():
        return _number(float(value))
    # Find ``below``, and return early if it represents the value exactly.
    # The cases are: too large to convert to an integer in good time, too large for a float to have
    # a fraction, and all other values.
    if value.copy_abs() > _INTEGER_MAX:
        below = _integer(_INTEGER_MAX) if value > 0 else -math.inf
    elif value.copy_abs() >= _EXACT_FLOAT_MAX:
        floor = value.to_integral_value(ROUND_FLOOR)
        below = _integer(floor)
        if floor == value:
            return _number(below)
    else:
        below = float(value)
        printed = Decimal(repr(below))
        if printed == value:
            return _number(below)
        if printed > value:
            below = math.nextafter(below, -math.inf)
    # Each digit is one byte, so every second character of the hexadecimal text is a digit.
    digits = bytes(value.as_tuple().digits).rstrip(b"\0").hex()[1::2]
    exponent = (value.adjusted() + 2**63).to_bytes(8, "big")  # The offset makes it unsigned.
    # As in `_number`, the bytes are inverted for a negative value. The final "." sorts before all
    # digits, which keeps the order right if one value's digits are a prefix of another's.
    size = exponent + digits.encode() + b"."
    return _number(below) + (size if value > 0 else size.translate(_INVERTED))


@lru_cache(maxsize=16)
def _integer(whole: Decimal) -> int:
    """Return ``int(whole)``, without the slow conversion of the zeros in ``1E+4000``."""
    sign, digits, exponent = whole.as_tuple()
    scale: int = 10 ** int(exponent)
    return int(Decimal((sign, digits, 0))) * scale


def _length(count: int) -> bytes:
    return bytes([count]) if count <= _SHORT_LENGTH_MAX else b"\xfe" + count.to_bytes(4, "big")
