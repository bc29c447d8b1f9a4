"""`Bucket.find`: queries a secondary index, one page at a time."""

from __future__ import annotations

import base64
from binascii import crc32
from collections.abc import Callable
from typing import Any

import msgspec

from dynamo_py.client.routing.requests import Countdown, RequestSender, ask_for
from dynamo_py.client.scans.scanned import Found, Scanned
from dynamo_py.errors import DeadlineExceeded, InvalidRequest, ProtocolError, QuorumNotMet
from dynamo_py.observability.log import get_logger
from dynamo_py.wire.client.finding import Find, FoundPage
from dynamo_py.wire.terms import is_top_level

PAGE_KEYS_FIRST = 32
PAGE_KEYS = 128
"""Number of matches in a page. Pages start small and double, so the first matches arrive
quickly."""
LARGE_PAGE_BYTES = 1024 * 1024
"""Size from which a page is followed by a page of about as many matches. The node would otherwise
read many large values that do not fit into its reply."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, bytes]).decode

log = get_logger(__name__)


class Finding(Scanned):
    """An iterator over the matches of an index query, sorted by the indexed field."""

    def __init__(
        self,
        requests: RequestSender,
        asked: Find,
        *,
        codec: str,
        unknown_field: str = "",
        show: Callable[[Found], Any] | None,
        limit: int | None,
        cursor: str | None,
        timeout_s: float | None,
    ) -> None:
        """``codec`` is the codec in the bucket's properties. See `Scanned` for most of the rest.

        ``unknown_field`` is a field of the index that the bucket's model does not have, if any.
        """
        super().__init__(requests, show=show, limit=limit, timeout_s=timeout_s)
        self._asked = asked
        self._codec = codec
        self._unknown_field = unknown_field
        self._is_building = False
        self.warning = ""
        """The reason why the query cannot match any value, once a node has reported it."""
        self._page_keys = PAGE_KEYS_FIRST if limit is None else min(limit + 1, PAGE_KEYS)
        self._start: bytes | None = b""
        """The position at which the next page starts, or None after the last page."""
        if cursor is not None:
            self._asked, self._last = _read_cursor(asked, codec, cursor)
            self._start = self._last

    @property
    def _is_exhausted(self) -> bool:
        return self._start is None

    def _cursor_after(self, last: bytes) -> str:
        packed = _encode((_digest(self._asked), last))
        return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()

    async def _fetch_next(self) -> None:
        left = Countdown(self._requests, self._left_s)
        try:
            page = await self._page(left)
        except (DeadlineExceeded, QuorumNotMet) as error:
            # A node that is given almost no time reports that its replicas have not answered.
            if self._is_building and (isinstance(error, DeadlineExceeded) or not left()):
                raise self._still_building() from error
            raise
        finally:
            if self._left_s is not None:
                self._left_s = left()
        self._is_building = page.is_building
        if page.is_building:
            if not left():
                raise self._still_building()
            return
        if warning := page.warning or self._misspelling(page):
            self.warning = warning
            log.warning("find cannot match any value", bucket=self._bucket, reason=warning)
        prefix_length = len(self._asked.bucket)
        self._found += (
            Found(key[prefix_length:], record, page.now_ms, position, page.degraded)
            for key, record, position in zip(page.keys, page.records, page.positions, strict=True)
        )
        self._start = page.next_start
        self._is_degraded |= page.degraded
        is_large = sum(map(len, page.records)) >= LARGE_PAGE_BYTES
        self._page_keys = min(PAGE_KEYS, len(page.keys) + 1 if is_large else self._page_keys * 2)

    def _misspelling(self, page: FoundPage) -> str:
        """Return a warning if nothing matches and the model lacks a field of the index."""
        is_empty = not (self._start or page.keys) and page.next_start is None
        if is_empty and self._unknown_field:
            return f"the model has no field {self._unknown_field!r}"
        return ""

    async def _page(self, left: Countdown) -> FoundPage:
        """Fetch the next page. If only release 0.3 answers, ask again in the way that it knows."""
        asked = msgspec.structs.replace(
            self._asked, start=self._start or b"", limit=self._page_keys
        )
        if asked.conditions:  # The size of a request is limited, so do not send the bounds twice.
            asked = msgspec.structs.replace(asked, low=b"", high=b"")
        try:
            return await ask_for(self._requests, asked, timeout_s=left())
        except ProtocolError:
            is_known = is_top_level(asked.field) and _is_known_to_0_3(asked, self._codec)
            if asked.start or not is_known:
                raise
        self._asked = _without_conditions(self._asked)
        page = await self._page(left)
        if self._codec == "cbor":
            log.warning("nodes of release 0.3 do not find decimals and UUIDs", bucket=self._bucket)
        return page

    @property
    def _bucket(self) -> str:
        return self._asked.bucket[:-1].decode(errors="replace")

    def _still_building(self) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"the index {self._asked.field} of {self._bucket} is still being built; try again"
            " later, or use a longer timeout",
            outcome="not_applied",
        )


def _is_known_to_0_3(asked: Find, codec: str) -> bool:
    """Return whether the query has conditions, but a top-level field does not need them."""
    if not asked.conditions or any(each.low or each.high for each in asked.conditions[1:]):
        return False
    return codec == "cbor" or asked.conditions[0].reading not in ("time", "decimal", "parsed")


def _without_conditions(asked: Find) -> Find:
    return msgspec.structs.replace(asked, conditions=[])


def _digest(asked: Find) -> int:
    query = (asked.bucket, asked.field, asked.low, asked.high, asked.reverse)
    # A model can change how a field without bounds is sorted, so the readings count too.
    return crc32(_encode((*query, *asked.conditions)))


def _read_cursor(asked: Find, codec: str, cursor: str) -> tuple[Find, bytes]:
    """Return the request to resume with, and the index position in a cursor.

    A query that release 0.3 has started is resumed without conditions, which keeps its order.
    Raises `InvalidRequest` if the cursor is not for this query.
    """
    try:
        packed = base64.b64decode(f"{cursor}{'=' * (-len(cursor) % 4)}", b"-_", validate=True)
        digest, last = _decode(packed)
    except (TypeError, ValueError, msgspec.MsgspecError):
        raise InvalidRequest("not a cursor: pass the cursor of an earlier find") from None
    if digest == _digest(asked):
        return asked, last
    if digest == _digest(_without_conditions(asked)) and _is_known_to_0_3(asked, codec):
        return _without_conditions(asked), last
    raise InvalidRequest("a cursor of another find: pass it with the same field and values")
