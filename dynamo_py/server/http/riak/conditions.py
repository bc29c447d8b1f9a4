"""Evaluates conditional request headers such as ``If-Match`` (RFC 9110, section 13)."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime

from dynamo_py.server.http.protocol.responses import GZIP_TAG

CONDITIONS = ("if-match", "if-none-match", "if-unmodified-since", "if-modified-since")


def has_conditions(headers: Mapping[str, str]) -> bool:
    """Return whether the request has any conditional header that `refusal` evaluates."""
    return not headers.keys().isdisjoint(CONDITIONS)


def has_write_conditions(headers: Mapping[str, str]) -> bool:
    """Return whether a write is conditional. ``If-Modified-Since`` and invalid dates are
    ignored."""
    has_tags = "if-match" in headers or "if-none-match" in headers
    return has_tags or unmodified_since_s(headers) is not None


def unmodified_since_s(headers: Mapping[str, str]) -> float | None:
    """Return ``If-Unmodified-Since`` as a Unix time, or None if it is missing or must be
    ignored."""
    return None if "if-match" in headers else _seconds(headers.get("if-unmodified-since"))


def refusal(
    headers: Mapping[str, str], *, tag: str | None, modified_s: int, is_read: bool
) -> int | None:
    """Evaluate the conditional headers against a stored value.

    Returns the status to respond with (304 or 412), or None if the request may proceed. ``tag`` is
    the value's ``ETag`` without quotes, or None if the key has no value.
    """
    wanted, unwanted = headers.get("if-match"), headers.get("if-none-match")
    if wanted is not None and not _matches(wanted, tag, is_strong=True):
        return 412
    since_s = unmodified_since_s(headers)
    if tag is not None and since_s is not None and modified_s > since_s:
        return 412
    if unwanted is not None:
        if _matches(unwanted, tag):
            return 304 if is_read else 412
    # `If-Modified-Since` counts only in a read without `If-None-Match`.
    elif is_read and tag is not None:
        since_s = _seconds(headers.get("if-modified-since"))
        if since_s is not None and modified_s <= since_s:
            return 304
    return None


def _matches(tags: str, tag: str | None, *, is_strong: bool = False) -> bool:
    """Return whether the header value ``tags`` matches ``tag``.

    Weak tags such as ``W/"a"`` match only if ``is_strong`` is false.
    """
    if tag is None:
        return False
    named = [each.strip() for each in tags.split(",")]
    if not is_strong:
        named = [each.removeprefix("W/") for each in named]
    known = [each.strip('"') for each in named]
    # The client may have the ETag of the compressed response, which has a suffix.
    return tags.strip() == "*" or tag in known or tag + GZIP_TAG in known


def _seconds(date: str | None) -> float | None:
    """Parse an HTTP date into a Unix time. Return None if it is missing or invalid."""
    if date is None:
        return None
    try:
        read = parsedate_to_datetime(date)
        if read.tzinfo is None:  # One of HTTP's date formats has no time zone, and implies UTC.
            read = read.replace(tzinfo=UTC)
        return read.timestamp()
    except ValueError, OverflowError:  # The date is malformed or out of range.
        return None
