"""Index terms: an encoding of field values whose bytes sort in the same order as the values.

A secondary index stores one term for each value of a field. The first byte gives the type, so
numbers sort first (integers and floats together), then strings by code point, then times, booleans
and bytes. Values of other types have no term, and are not indexed.

    number   "n", a sign byte, the length of the integer part, the integer part, the fraction
    text     "t", UTF-8
    time     "u", the seconds since 1970, encoded like a number
    boolean  "v", 0 or 1
    bytes    "x", the bytes
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, date, datetime
from typing import Any

HEADER_INDEX = "i:"
"""The prefix of the named fields that hold the index values of HTTP clients, as in
``i:age_int``."""

_pack_fraction = struct.Struct(">d").pack
_INVERTED = bytes(255 - byte for byte in range(256))
_SHORT_LENGTH_MAX = 0xFD
"""Maximum length of an integer part that is encoded in a single length byte."""
_INDEXABLE_TYPES = (str, int, float, date, bytes)
_SORTED_AS_TERMS = (str, int, float, bool, bytes)
"""The types for which Python's own sort order equals the order of their terms."""


def term_of(value: object) -> bytes | None:
    """Return the index term of a value, or None if the value cannot be indexed."""
    if isinstance(value, str):
        return b"t" + value.encode(errors="surrogatepass")
    if isinstance(value, bool):
        return b"v\1" if value else b"v\0"
    if isinstance(value, int | float):
        return None if value != value else b"n" + _number(value)
    if isinstance(value, date):
        if not isinstance(value, datetime):
            value = datetime(value.year, value.month, value.day, tzinfo=UTC)
        return b"u" + _number(value.timestamp())
    return b"x" + value if isinstance(value, bytes) else None


def elements_of(value: object) -> Collection[object]:
    """Return the elements of ``value`` if it is a list, tuple or set, and otherwise
    ``(value,)``."""
    return value if isinstance(value, list | tuple | set | frozenset) else (value,)


def terms_of(value: object) -> Iterator[bytes]:
    """Yield the index terms of a field: one term for a single value, or one per element of a
    list."""
    for each in elements_of(value):
        # `term_of` checks the type too, but this check skips a long list of objects several times
        # faster.
        if isinstance(each, _INDEXABLE_TYPES) and (term := term_of(each)) is not None:
            yield term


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
        if kind is float:
            yield sorted({each for each in group if not math.isnan(each)})
        elif kind in _SORTED_AS_TERMS:
            yield sorted(set(group))
        elif issubclass(kind, _INDEXABLE_TYPES):
            yield sorted(set(group), key=lambda each: term_of(each) or b"")


def _number(value: float) -> bytes:
    """Encode a number as bytes that sort in numeric order. Integers of any size are exact."""
    size = abs(value)
    if size == math.inf:
        encoded = b"\xff\xff"
    else:
        whole = int(size)
        digits = whole.to_bytes((whole.bit_length() + 7) // 8, "big")
        encoded = _length(len(digits)) + digits + _pack_fraction(float(size - whole))
    return b"\x80" + encoded if value >= 0 else b"\x7f" + encoded.translate(_INVERTED)


def _length(count: int) -> bytes:
    return bytes([count]) if count <= _SHORT_LENGTH_MAX else b"\xfe" + count.to_bytes(4, "big")
