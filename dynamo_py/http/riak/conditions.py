"""Conditional requests (RFC 9110, 13): ``If-Match`` and its like against what is stored."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime

from dynamo_py.http.protocol.responses import GZIP_TAG

CONDITIONS = ("if-match", "if-none-match", "if-unmodified-since", "if-modified-since")


def has_conditions(headers: Mapping[str, str]) -> bool:
    """Whether `refusal` needs to know what is stored."""
    return not headers.keys().isdisjoint(CONDITIONS)


def has_write_conditions(headers: Mapping[str, str]) -> bool:
    """Whether a write is conditional. It ignores ``If-Modified-Since`` and invalid dates."""
    has_tags = "if-match" in headers or "if-none-match" in headers
    return has_tags or unmodified_since_s(headers) is not None


def unmodified_since_s(headers: Mapping[str, str]) -> float | None:
    """Return the date of ``If-Unmodified-Since``; None if it is missing or must be ignored."""
    return None if "if-match" in headers else _seconds(headers.get("if-unmodified-since"))


def refusal(
    headers: Mapping[str, str], *, tag: str | None, modified_s: int, is_read: bool
) -> int | None:
    """The status that the conditions lead to: 304 or 412; None if the request goes on.

    ``tag`` is the ``ETag`` without its quotes, None if nothing is stored.
    """
    wanted, unwanted = headers.get("if-match"), headers.get("if-none-match")
    if wanted is not None and not _names(wanted, tag, is_strong=True):
        return 412
    since_s = unmodified_since_s(headers)
    if tag is not None and since_s is not None and modified_s > since_s:
        return 412
    if unwanted is not None:
        if _names(unwanted, tag):
            return 304 if is_read else 412
    elif is_read and tag is not None:
        since_s = _seconds(headers.get("if-modified-since"))
        if since_s is not None and modified_s <= since_s:
            return 304
    return None


def _names(tags: str, tag: str | None, *, is_strong: bool = False) -> bool:
    """Whether ``tag`` is one of ``tags``. Weak ones (``W/"a"``) count unless ``is_strong``."""
    if tag is None:
        return False
    named = [each.strip() for each in tags.split(",")]
    if not is_strong:
        named = [each.removeprefix("W/") for each in named]
    known = [each.strip('"') for each in named]
    return tags.strip() == "*" or tag in known or tag + GZIP_TAG in known


def _seconds(date: str | None) -> float | None:
    """Return an HTTP date in seconds since 1970; None if it cannot be read."""
    if date is None:
        return None
    try:
        read = parsedate_to_datetime(date)
        if read.tzinfo is None:  # One of the forms of dates has none, and means UTC.
            read = read.replace(tzinfo=UTC)
        return read.timestamp()
    except (ValueError, OverflowError):  # No date, or one that no computer can hold.
        return None
