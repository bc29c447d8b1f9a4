"""`Bucket.find`: queries a secondary index, one page at a time."""

from __future__ import annotations

import base64
from binascii import crc32
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec

from dynamo_py.client.results import named_prefix
from dynamo_py.client.routing.requests import Countdown, RequestSender, ask_for
from dynamo_py.client.scans.resolved_matches import ResolvedMatches
from dynamo_py.client.scans.scanned import Found, Scanned
from dynamo_py.errors import DeadlineExceeded, InvalidRequest, ProtocolError, QuorumNotMet
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.finding import Find, FoundPage
from dynamo_py.wire.client.values import Get, Quorum
from dynamo_py.wire.limits import cursor_text
from dynamo_py.wire.terms import is_top_level

PAGE_KEYS_FIRST = 32
PAGE_KEYS = 128
"""Number of matches in a page. Pages start small and double, so the first matches arrive
quickly."""
LARGE_PAGE_BYTES = 1024 * 1024
"""Size from which a page is followed by a page of about as many matches. The node would otherwise
read many large values that do not fit into its reply."""
CONCURRENT_GETS = 8
"""Maximum number of postponed keys that are read concurrently when a query resumes."""


class _Cursor(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    digest: int
    last: bytes
    postponed: list[bytes] = []
    """See `ResolvedMatches.postponed_at`."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Cursor).decode

log = get_logger("dynamo_py.client.scans.finding")


@dataclass(frozen=True, kw_only=True, slots=True)
class IndexQuery:
    """A query of a secondary index, with the information needed to interpret its results."""

    message: Find
    codec: str
    """The codec in the bucket's properties."""
    not_stored: str = ""
    """The reason why the bucket's model stores no field for the index, or an empty string."""
    resolved: ResolvedMatches | None = None
    """Corrects the matches if the client has its own resolver."""


class IndexScan(Scanned):
    """An iterator over the matches of an index query, sorted by the indexed field."""

    def __init__(
        self,
        requests: RequestSender,
        query: IndexQuery,
        *,
        show: Callable[[Found], Any] | None,
        refresh: Callable[[float], Awaitable[object]] | None = None,
        limit: int | None,
        cursor: str | None,
        timeout_s: float | None,
    ) -> None:
        """See `Scanned` for most arguments.

        ``refresh`` fetches the bucket's properties within a timeout, if the client has not learned
        of the index yet.
        """
        super().__init__(requests, show=show, limit=limit, timeout_s=timeout_s)
        asked = query.message
        self._asked = asked
        self._prefix = asked.bucket
        self._codec = query.codec
        self._is_filtered = bool(asked.where)
        self._refresh = refresh
        self._not_stored = query.not_stored
        self._is_building = False
        # A resumed query may have had matches before, so an empty page is no cause for a warning.
        self._has_matches = bool(cursor)
        self.warning = ""
        """The reason why the query cannot match any value, once a node has reported it."""
        # One match beyond the limit shows whether the cursor leads to further matches.
        self._page_keys = PAGE_KEYS_FIRST if limit is None else min(limit + 1, PAGE_KEYS)
        self._start: bytes | None = b""
        """The position at which the next page starts, or None after the last page."""
        self._resolved = query.resolved
        self._unread: list[bytes] = []
        """The postponed keys that the cursor names, until they have been read."""
        if cursor is not None and cursor != "":
            self._asked, self._last, self._unread = _read_cursor(asked, query.codec, cursor)
            self._start = self._last

    def __repr__(self) -> str:
        order = " reverse" if self._asked.reverse else ""
        return f"<Scanned {named_prefix(self._prefix)} index={self._asked.field!r}{order}>"

    @property
    def _is_exhausted(self) -> bool:
        return self._start is None

    def _cursor_after(self, last: bytes) -> str:
        # The cursor names the keys that the nodes have already returned, but whose resolved values
        # belong after ``last``. The digest ties the cursor to this query.
        postponed = self._resolved.postponed_at(last) if self._resolved else []
        postponed += self._unread
        if postponed:
            packed = _encode((_digest(self._asked), last, postponed))
        else:  # Earlier releases read only cursors without postponed keys.
            packed = _encode((_digest(self._asked), last))
        return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()

    async def _fetch_next(self) -> None:
        """Fetch and buffer the next page. While the index is being built, buffer nothing."""
        left = Countdown(self._requests, self._left_s)
        try:
            await self._read_postponed(left)
            page = await self._page(left)
            if self._refresh is not None:  # The bucket may have got its codec with the index.
                await self._refresh(left())
                self._refresh = None
        except (DeadlineExceeded, QuorumNotMet) as error:
            # The wait for the index has used up the timeout. That can also appear as a missed
            # quorum, because the last request leaves the replicas no time to answer.
            are_replicas_down = isinstance(error, QuorumNotMet) and error.down
            if self._is_building and not are_replicas_down:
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
        self._accept(page)

    def _accept(self, page: FoundPage) -> None:
        """Buffer the matches of ``page``, and choose the start and the size of the next page."""
        self._has_matches |= bool(page.keys)
        if warning := page.warning or self._misspelling(page):
            self.warning = warning
            log.warning("find cannot match any value", bucket=self._bucket, reason=warning)
        prefix_length = len(self._asked.bucket)
        matches: Iterable[Found] = (
            Found(key[prefix_length:], record, page.now_ms, position, page.degraded)
            for key, record, position in zip(page.keys, page.records, page.positions, strict=True)
        )
        # With a resolver in this client, drop and reorder matches by their resolved values.
        if self._resolved is not None:
            self._resolved.forget_until(self._last)
            matches = self._resolved.page(matches, page.next_start)
        self._found += matches
        self._start = page.next_start
        # If the page has no result, advance the cursor anyway, so that a resumed query does not
        # read the rejected values again.
        if self._start and not self._found:
            self._last = self._start
        self._is_degraded |= page.degraded
        # Pages double in size, unless the values are so large that more would not fit a reply.
        is_large = sum(map(len, page.records)) >= LARGE_PAGE_BYTES
        wanted_keys = len(page.keys) + 1 if is_large else self._page_keys * 2
        self._page_keys = min(PAGE_KEYS, wanted_keys)

    async def _read_postponed(self, left: Countdown) -> None:
        """Read the keys that the cursor names, because the nodes will not return them again.

        The nodes returned these keys before the cursor, but their resolved values belong after it
        (see `ResolvedMatches`).
        """
        resolved, requests = self._resolved, self._requests
        if resolved is None:
            self._unread = []
            return
        if not self._unread:
            return
        keys = iter(list(self._unread))

        async def read_keys() -> None:
            for key in keys:
                get = Get(self._asked.bucket + key, Quorum(), requests.ring_digest)
                found = await ask_for(requests, get, timeout_s=left())
                self._is_degraded |= found.degraded
                if found.record is not None:
                    resolved.resume(
                        Found(key, found.record, found.now_ms, self._last, found.degraded)
                    )
                self._unread.remove(key)

        await requests.in_parallel(read_keys, min(len(self._unread), CONCURRENT_GETS))

    def _misspelling(self, page: FoundPage) -> str:
        """Return a warning if nothing matches and the model lacks a field of the index."""
        is_empty = not self._has_matches and page.next_start is None
        return self._not_stored if is_empty else ""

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
            # Release 0.3 rejects ``conditions``, and knows only a plain range of a top-level field.
            suits_old_nodes = is_top_level(asked.field) and _is_known_to_0_3(asked, self._codec)
            # Dropping the conditions can change the order, so do it only before the first page.
            if asked.start or asked.where or not suits_old_nodes:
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
    """Return whether the query has conditions, but release 0.3 could answer it without them.

    That release bounds only the first field, and does not interpret JSON texts as times or
    decimals. CBOR has types for these, so it needs no such interpretation.
    """
    if not asked.conditions or any(each.low or each.high for each in asked.conditions[1:]):
        return False
    return codec == "cbor" or asked.conditions[0].reading not in ("time", "decimal", "parsed")


def _without_conditions(asked: Find) -> Find:
    return msgspec.structs.replace(asked, conditions=[])


def _digest(asked: Find) -> int:
    query = (asked.bucket, asked.field, asked.low, asked.high, asked.reverse)
    # A model can change how a field without bounds is sorted, so the readings count too.
    return crc32(_encode((*query, *asked.conditions, *asked.where)))


def _read_cursor(asked: Find, codec: str, cursor: str) -> tuple[Find, bytes, list[bytes]]:
    """Return the request to resume with, and the index position and postponed keys in a cursor.

    A query that release 0.3 has started is resumed without conditions, which keeps its order.
    Raises `InvalidRequest` if the cursor is not for this query.
    """
    cursor = cursor_text(cursor)
    try:
        packed = base64.b64decode(f"{cursor}{'=' * (-len(cursor) % 4)}", b"-_", validate=True)
        digest, last, postponed = msgspec.structs.astuple(_decode(packed))
    except TypeError, ValueError, msgspec.MsgspecError:
        raise InvalidRequest("not a cursor: pass the cursor of an earlier find") from None
    if digest == _digest(asked):
        return asked, last, postponed
    if digest == _digest(_without_conditions(asked)) and _is_known_to_0_3(asked, codec):
        return _without_conditions(asked), last, postponed
    raise InvalidRequest("a cursor of another find: pass it with the same field and values")
