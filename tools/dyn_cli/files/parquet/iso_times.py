"""Formats dates, times and durations as ISO 8601, with nanosecond precision and for any year.

Python's `datetime` is limited to microseconds and to years up to 9999, but Parquet files are not.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

SECOND_NS = 10**9
DAY_NS = 86_400 * SECOND_NS
_CYCLE_YEARS, _CYCLE_DAYS = 400, 146_097
"""The Gregorian calendar repeats after this period."""
_EPOCH_DAY = date(1970, 1, 1).toordinal()
_OFFSET = re.compile(r"([+-])(\d\d):?(\d\d)")


def zone_named(name: str) -> tzinfo:
    """Return the time zone for a name such as ``+01:00`` or ``Europe/Berlin``, or UTC if the name
    is unknown."""
    with suppress(ValueError, KeyError, OSError):
        if (match := _OFFSET.fullmatch(name)) is None:
            return ZoneInfo(name)
        offset = timedelta(hours=int(match[2]), minutes=int(match[3]))
        return timezone(-offset if match[1] == "-" else offset)
    return timezone(timedelta(0))


def year_text(year: int) -> str:
    """Format a year. Years outside 0 to 9999 have a sign."""
    return f"{year:04}" if 0 <= year <= 9999 else f"{year:+05}"


def date_text(days: int) -> str:
    """Format the date that is ``days`` days after 1 January 1970."""
    # `date` supports only the years 1 to 9999, so find the date within its 400-year cycle.
    cycles, day_in_cycle = divmod(days + _EPOCH_DAY - 1, _CYCLE_DAYS)
    day = date.fromordinal(day_in_cycle + 1)
    return f"{year_text(day.year + cycles * _CYCLE_YEARS)}-{day.month:02}-{day.day:02}"


def time_text(time_ns: int) -> str:
    """Format nanoseconds since midnight as a time of day, with 0, 6 or 9 decimal places."""
    seconds, fraction_ns = divmod(time_ns, SECOND_NS)
    text = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    if fraction_ns % 1000:
        return f"{text}.{fraction_ns:09}"
    return f"{text}.{fraction_ns // 1000:06}" if fraction_ns else text


def timestamp_text(time_ns: int, zone: tzinfo | None) -> str:
    """Format nanoseconds since 1970 as a date and time. If there is a ``zone``, the result ends in
    its UTC offset or in ``Z``."""
    suffix = ""
    if zone is not None:
        offset_minutes = _offset_minutes(time_ns, zone)
        time_ns += offset_minutes * 60 * SECOND_NS
        hours, minutes = divmod(abs(offset_minutes), 60)
        sign = "-" if offset_minutes < 0 else "+"
        suffix = f"{sign}{hours:02}:{minutes:02}" if offset_minutes else "Z"
    days, in_day_ns = divmod(time_ns, DAY_NS)
    return f"{date_text(days)}T{time_text(in_day_ns)}{suffix}"


def _offset_minutes(time_ns: int, zone: tzinfo) -> int:
    """Return the zone's offset, or 0 (UTC) if it is unknown or not a whole number of minutes."""
    try:
        offset = datetime.fromtimestamp(time_ns // SECOND_NS, zone).utcoffset() or timedelta(0)
    except ValueError, OverflowError, OSError:
        return 0
    minutes, rest = divmod(offset, timedelta(minutes=1))
    return 0 if rest else minutes


def duration_text(duration_ns: int) -> str:
    """Format a duration in days and seconds, such as ``P2DT5.5S``."""
    days, rest_ns = divmod(abs(duration_ns), DAY_NS)
    text = "-P" if duration_ns < 0 else "P"
    if days or not rest_ns:
        text += f"{days}D"
    if rest_ns:
        seconds = f"{rest_ns // SECOND_NS}.{rest_ns % SECOND_NS:09}".rstrip("0").rstrip(".")
        text += f"T{seconds}S"
    return text
