"""`Bucket.find`: queries a secondary index, one page at a time."""

from __future__ import annotations

import base64
from binascii import crc32
from collections.abc import Callable
from datetime import datetime
from enum import Enum
from typing import Any, Final

import msgspec

from dynamo_py.client.routing.requests import Countdown, RequestSender, ask_for
from dynamo_py.client.scans.scanned import Found, Scanned
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.terms import term_of

PAGE_KEYS_FIRST = 32
PAGE_KEYS = 128
"""Number of matches in a page. Pages start small and double, so the first matches arrive
quickly."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, bytes]).decode


class Anything(Enum):
    """The type of `ANY`, which lets type checkers distinguish it from real values."""

    ANY = "ANY"


ANY: Final = Anything.ANY
"""The default argument of `Bucket.find`, which matches any value of the field."""


def find_message(bucket: bytes, field: object, value: object, to: object, *, reverse: bool) -> Find:
    """Build the request for the arguments of `Bucket.find`, or raise `InvalidRequest`.

    ``bucket`` is the prefix of the bucket's routing keys.
    """
    if not isinstance(field, str) or not field:
        raise InvalidRequest(f'field: the name of an indexed field, such as "city", not {field!r}')
    if value is ANY and to is not ANY:
        raise InvalidRequest(f"say where to begin as well: find({field!r}, FROM, {to!r})")
    low = b"" if value is ANY else _term(value)
    high = low if to is ANY else _term(to)
    if high < low:
        call = f"find({field!r}, {to!r}, {value!r})"
        raise InvalidRequest(f"the lesser value comes first, also in reverse: {call}")
    return Find(bucket, field, low, high, reverse=reverse)


def _term(value: object) -> bytes:
    if isinstance(value, datetime) and value.tzinfo is None:
        raise InvalidRequest(f"{value!r} has no time zone: datetime.now(timezone.utc) has one")
    term = term_of(value)
    if term is None:
        more = ": numbers without an end go from -math.inf, or to math.inf" if value is None else ""
        raise InvalidRequest(
            f"find: a number, a text, a time, a boolean or bytes, not {value!r}{more}"
        )
    return term


class Finding(Scanned):
    """An iterator over the matches of an index query, sorted by the indexed field."""

    def __init__(
        self,
        requests: RequestSender,
        asked: Find,
        *,
        show: Callable[[Found], Any],
        limit: int | None,
        cursor: str | None,
        timeout_s: float | None,
    ) -> None:
        super().__init__(requests, show=show, limit=limit, timeout_s=timeout_s)
        self._asked = asked
        self._page_keys = PAGE_KEYS_FIRST if limit is None else min(limit + 1, PAGE_KEYS)
        self._start: bytes | None = b""
        """The position at which the next page starts, or None after the last page."""
        if cursor is not None:
            self._start = self._last = _read_cursor(asked, cursor)

    @property
    def _is_exhausted(self) -> bool:
        return self._start is None

    def _cursor_after(self, last: bytes) -> str:
        packed = _encode((_digest(self._asked), last))
        return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()

    async def _fetch_next(self) -> None:
        left = Countdown(self._requests, self._left_s)
        asked = msgspec.structs.replace(
            self._asked, start=self._start or b"", limit=self._page_keys
        )
        try:
            page = await ask_for(self._requests, asked, timeout_s=left())
        finally:
            if self._left_s is not None:
                self._left_s = left()
        prefix_length = len(asked.bucket)
        self._found += (
            Found(key[prefix_length:], record, page.now_ms, position, page.degraded)
            for key, record, position in zip(page.keys, page.records, page.positions, strict=True)
        )
        self._start = page.next_start
        self._is_degraded |= page.degraded
        self._page_keys = min(PAGE_KEYS, self._page_keys * 2)


def _digest(asked: Find) -> int:
    return crc32(_encode((asked.bucket, asked.field, asked.low, asked.high, asked.reverse)))


def _read_cursor(asked: Find, cursor: str) -> bytes:
    """Return the index position in a cursor. Raises `InvalidRequest` if it is not for this
    query."""
    try:
        packed = base64.b64decode(f"{cursor}{'=' * (-len(cursor) % 4)}", b"-_", validate=True)
        digest, last = _decode(packed)
    except (TypeError, ValueError, msgspec.MsgspecError):
        raise InvalidRequest("not a cursor: pass the cursor of an earlier find") from None
    if digest != _digest(asked):
        raise InvalidRequest("a cursor of another find: pass it with the same field and values")
    return last
