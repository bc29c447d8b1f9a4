"""Interprets the parts of a pandas data frame that Parquet stores only as metadata.

These are a range index (evenly spaced integers) and the frequency of a column of periods.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import msgspec

from dyn_cli.files.parquet.iso_times import SECOND_NS, date_text, timestamp_text, year_text

_FREQUENCY = re.compile(r"\d*([A-Za-z]+)(?:-([A-Z]{3}))?")
"""Matches a pandas frequency: a multiple, a unit and an anchor, as in ``2W-SUN``. The multiple is
ignored, because a stored period counts single units."""
_OLD_UNITS = {"A": "Y", "H": "h", "T": "min", "S": "s", "L": "ms", "U": "us", "N": "ns"}
"""Maps the unit names used before pandas 2.2 to the current names."""
_UNIT_NS = {
    "h": 3600 * SECOND_NS,
    "min": 60 * SECOND_NS,
    "s": SECOND_NS,
    "ms": 10**6,
    "us": 10**3,
    "ns": 1,
}
_WEEKDAYS = ("MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN")
_FIRST_MONDAY = -3
"""The Monday before 1 January 1970, in days since that date."""


class RangeIndex(msgspec.Struct):
    """A pandas range index, which pandas stores as metadata instead of as a column."""

    start: int
    stop: int
    step: int
    name: Any = None

    def fits(self, row_count: int) -> bool:
        """Return whether the index has exactly one number for each row.

        It may not, because programs that filter or append rows copy the metadata unchanged.
        """
        if not self.step:
            return False
        length = -((self.start - self.stop) // self.step)  # The division, rounded up.
        return max(0, length) == row_count

    def at(self, position: int) -> int:
        """Return the index value of the row at ``position``, counting from 0."""
        return self.start + self.step * position


class _Frame(msgspec.Struct):
    index_columns: list[RangeIndex | str] = []
    """The frame's indexes. A string is the name of an index that is stored as an ordinary
    column."""


class _Period(msgspec.Struct):
    freq: str


def range_index(metadata: bytes) -> RangeIndex | None:
    """Return the range index described by a file's ``pandas`` metadata.

    Returns None if there is no range index, or only the default index that numbers the rows from 0.
    Raises `ValueError` if the metadata cannot be parsed.
    """
    try:
        # pandas writes NaN and Infinity, which msgspec's decoder does not accept.
        indexes = msgspec.convert(json.loads(metadata), _Frame).index_columns
    except (msgspec.ValidationError, RecursionError) as error:
        raise ValueError(str(error)) from None
    ranges = [each for each in indexes if isinstance(each, RangeIndex)]
    if not ranges:
        return None
    # Several range indexes raise `ValueError` here, and so count as unreadable metadata.
    (index,) = ranges
    return None if (index.name, index.start, index.step) == (None, 0, 1) else index


def period_format(metadata: bytes) -> Callable[[int], str] | None:
    """Return a function that formats the cells of a ``pandas.period`` column, or None if the
    frequency in ``metadata`` is not supported.

    A cell counts the periods since 1970. The units are years (Y), quarters (Q), months (M), weeks
    that end on the day ``anchor`` (W), business days (B), days (D), and units of time.
    """
    try:
        frequency = _FREQUENCY.fullmatch(msgspec.json.decode(metadata, type=_Period).freq)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    if frequency is None:
        return None
    unit, anchor = frequency.groups(default="SUN")
    unit = _OLD_UNITS.get(unit, unit)
    match unit:
        case "Y":
            return lambda count: year_text(1970 + count)
        case "Q":
            return lambda count: f"{year_text(1970 + count // 4)}Q{count % 4 + 1}"
        case "M":
            return lambda count: f"{year_text(1970 + count // 12)}-{count % 12 + 1:02}"
        case "W" if anchor in _WEEKDAYS:
            # Week 1 is the first to end on or after Sunday, 4 January 1970.
            first = _FIRST_MONDAY + (_WEEKDAYS.index(anchor) + 1) % 7 - 7
            return lambda count: "/".join(date_text(first + 7 * count + day) for day in (0, 6))
        case "B":
            return _business_day
        case "D":
            return date_text
    if unit in _UNIT_NS:
        return lambda count: timestamp_text(count * _UNIT_NS[unit], None)
    return None


def _business_day(count: int) -> str:
    weeks, weekday = divmod(count - _FIRST_MONDAY, 5)
    return date_text(_FIRST_MONDAY + 7 * weeks + weekday)
