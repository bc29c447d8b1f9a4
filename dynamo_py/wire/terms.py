"""Terms: what an index holds of a field's value, as bytes in the order of the values.

Numbers come first, whole or not, then texts by their code points, then times, booleans and bytes.
Other values have no term.

    number   n, the length of the whole part, the whole part, its fraction
    text     t, UTF-8
    time     u, as a number: the seconds since 1970
    boolean  v, 0 or 1
    bytes    x, the bytes
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, date, datetime
from typing import Any

HEADER_INDEX = "i:"
"""How the named fields of a value begin that HTTP clients want indexed: ``i:age_int``."""

_pack_fraction = struct.Struct(">d").pack
_INVERTED = bytes(255 - byte for byte in range(256))
_LONG = 0xFD
"""The greatest length of a whole part that one byte can say."""
_WITH_TERMS = (str, int, float, date, bytes)
_SORTED_AS_TERMS = (str, int, float, bool, bytes)
"""Python sorts the values of each of these types in the order of their terms."""


def term_of(value: object) -> bytes | None:
    """The term of one value; None if it has none."""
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
    """Return the elements of a field that is a list, and otherwise the field's value alone."""
    return value if isinstance(value, list | tuple | set | frozenset) else (value,)


def terms_of(value: object) -> Iterator[bytes]:
    """The terms of a field: one, or one for each element of a list."""
    for each in elements_of(value):
        # Checked here as well, because that skips a long list of objects several times faster.
        if isinstance(each, _WITH_TERMS) and (term := term_of(each)) is not None:
            yield term


def sorted_by_term(values: Collection[Any]) -> Iterator[list[Any]]:
    """Yield a list for each type of ``values`` that has terms, sorted by term and without repeats.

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
        elif issubclass(kind, _WITH_TERMS):
            yield sorted(set(group), key=lambda each: term_of(each) or b"")


def _number(value: float) -> bytes:
    """Bytes that sort as the numbers do. Whole ones of any size are exact."""
    size = abs(value)
    if size == math.inf:
        encoded = b"\xff\xff"
    else:
        whole = int(size)
        digits = whole.to_bytes((whole.bit_length() + 7) // 8, "big")
        encoded = _length(len(digits)) + digits + _pack_fraction(float(size - whole))
    return b"\x80" + encoded if value >= 0 else b"\x7f" + encoded.translate(_INVERTED)


def _length(count: int) -> bytes:
    return bytes([count]) if count <= _LONG else b"\xfe" + count.to_bytes(4, "big")
