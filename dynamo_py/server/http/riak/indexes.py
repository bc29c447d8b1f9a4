"""Riak's secondary index queries: ``/buckets/B/index/F/V`` and ``…/V1/V2``, also in bucket types.

A query on a field sends `Find` requests, which use the index that each node builds from the
``X-Riak-Index-…`` headers of its values (see `dynamo_py.storage.replica.index.index`). A query on
``$key`` or ``$bucket`` needs no index. It scans the keys in order, and stops soon after it has
enough results.

While the index is being built, a query on a field scans the bucket too, instead of waiting for the
build.

A *position* in the index is an encoded term (the *head*), followed by the key. The index truncates
very long terms. Riak's *continuation* is a cursor that holds the last result of a page.
"""

from __future__ import annotations

import base64
import binascii
import heapq
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from dynamo_py.causality import SiblingWithFields, decode_record
from dynamo_py.client.routing.requests import expected
from dynamo_py.errors import UNREADABLE, DynamoError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import shortened
from dynamo_py.server.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak import fields
from dynamo_py.server.http.riak.lists import LIST_S, Lists
from dynamo_py.server.http.riak.names import key_of, requested_bucket, text_of, view_of
from dynamo_py.server.http.riak.term_regex import TermRegex
from dynamo_py.server.http.serving.descriptions import FOUND
from dynamo_py.server.http.serving.parameters import (
    check_choices,
    is_chosen,
    timeout_s_of,
    whole_number,
)
from dynamo_py.server.http.serving.resource import route
from dynamo_py.server.http.serving.rights import check_as
from dynamo_py.storage.replica.index.entries import entry_of, is_truncated
from dynamo_py.storage.replica.index.fields import header_texts, indexed_fields
from dynamo_py.wire.client.finding import Condition, Find, FoundPage
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import bucket_prefix, split_routing_key
from dynamo_py.wire.messages import Message
from dynamo_py.wire.terms import term_of

PAGE_KEYS = 200
PAGE_KEYS_BY_REGEX = 20
"""The smaller page size for ``term_regex`` queries, because one match can take a millisecond."""
FOUND_PAGE = 128
"""Number of results requested from the index at a time."""
RESULTS_MAX = 100_000
"""Maximum number of results in a response that is not streamed."""
PAGE_RESULTS_MAX = 10_000
"""Maximum value of ``max_results``. It is limited because a page has to be sorted."""
NUMBER_CHARACTERS_MAX = 18
"""Maximum length of an ``_int`` term that a continuation stores as an integer. Longer terms are
stored as strings, because they may not fit into 64 bits."""
_PATHS = (
    "/buckets/{bucket}/index/{field}/{first} /types/{type}/buckets/{bucket}/index/{field}/{first}"
)
_QUERY = "max_results continuation stream timeout"
_BY_KEY = ("$key", "$bucket")
_BOUNDARY = "index-results"
_NUMBER = re.compile(rb"[+-]?\d+")

Term = bytes | int
"""An indexed value: bytes in a ``_bin`` index, and an integer in an ``_int`` index.

The decimal digits of an integer term are parsed as if they were hexadecimal. That preserves the
order and is fast for any length, whereas Python refuses to parse more than 4,300 decimal digits.
"""
Entry = tuple[Term, bytes]
"""An index entry: a term, and the key of a value that has this term."""

log = get_logger("dynamo_py.http.riak.indexes")


class Indexes(Lists):
    """The routes that query secondary indexes across all partitions."""

    @route("GET", _PATHS, {200: FOUND}, query=_QUERY)
    async def query_index(self, request: HttpRequest) -> HttpResponse:
        """Find the keys whose values have the given term in a secondary index."""
        return await self._query(request)

    @route(
        "GET",
        _PATHS.replace("{first}", "{first}/{last}"),
        {200: FOUND},
        query=f"{_QUERY} return_terms term_regex",
    )
    async def query_index_range(self, request: HttpRequest) -> HttpResponse:
        """Find the keys whose values have an index term in the given inclusive range."""
        return await self._query(request)

    async def _query(self, request: HttpRequest) -> HttpResponse:
        """Run the index query in ``request``, and return its results whole or as a stream."""
        bucket = requested_bucket(self.node, request).native
        query = query_in(request)
        search = _Search(query, bucket_prefix(bucket))
        # Scan the bucket if the query needs no index, or if the index is not ready.
        if search.is_by_key or not self.node.has_built_index:
            pages = self.pages(request, search.message, search.results_in)
        else:
            pages = self._found(request, search)
        if is_chosen(request.query, "stream"):
            # Check the rights with a sample request now, while an error can still set the status.
            check_as(search.message(partition=0, start=b""), self.node, request)
            kind = f"multipart/mixed; boundary={_BOUNDARY}"
            return HttpResponse(200, _streamed(request, search, pages), {"Content-Type": kind})
        results = await _all_results(search, pages)
        if not results:
            self._warn_of_field_index(bucket_prefix(bucket), query.field)
        return json_response(_results(query, results) | _continuation(query, results))

    def _warn_of_field_index(self, prefix: bytes, header: str) -> None:
        """Log a warning if the client probably meant an index on a field of the values.

        ``header`` is the name that the client has queried, such as ``city_bin``. Such a query finds
        only ``X-Riak-Index-…`` headers, even if the bucket has an index on the field ``city``.
        """
        names = indexed_fields(view_of(self.node).buckets.properties_of_key(prefix)).names
        for name in names:
            if name.lower() in (header, header.rpartition("_")[0]):
                log.warning(
                    "this route searches only index headers; to search a field, use keys?field=",
                    bucket=text_of(prefix[:-1]),
                    field=name,
                )

    async def _found(self, request: HttpRequest, search: _Search) -> AsyncIterator[list[Entry]]:
        """Query the nodes' secondary indexes, and yield the results page by page."""
        wait_s = timeout_s_of(request.query, LIST_S)
        start = search.start
        while start is not None:
            reply = AwaitedReply()
            asked = search.find_request(start)
            self.node.take_request(asked, timeout_s=wait_s, user=request.user, on_reply=reply)
            page = expected(FoundPage, await reply.wait(), asked)
            if page.degraded:
                self.report_degraded(request, "HTTP list", asked.bucket)
            yield search.entries_in(page)
            start = page.next_start
            # Stop once there are enough results. Entries with the same truncated term are ordered
            # by key and not by their full terms, so all of them must be read first.
            if start and search.is_full and not is_truncated(start):
                break


# --- parsing the query ----------------------------------------------------------------------------


class Query(NamedTuple):
    """A secondary index query, parsed from a request's path and parameters."""

    field: str
    first: Term
    last: Term | None
    """The inclusive upper bound, or None if the range has no upper bound."""
    has_terms: bool
    """Whether the response includes the matching term with each key."""
    results_max: int | None
    after: Entry | None
    """The last result of the previous page, decoded from ``continuation``."""
    regex: TermRegex | None = None
    """The ``term_regex`` that each term must match, if any."""

    def has(self, entry: Entry) -> bool:
        """Return whether an index entry matches this query."""
        term, _ = entry
        is_in = self.first <= term and (self.last is None or term <= self.last)  # type: ignore[operator]
        if not is_in or (self.after is not None and entry <= self.after):
            return False
        return self.regex is None or self.regex.matches(text_of(term))  # type: ignore[arg-type]


def query_in(request: HttpRequest) -> Query:
    """Parse the index query in a request. Raises `HttpError` 400 if it is invalid."""
    parameters = request.parameters
    asked = request.query
    field = parameters["field"].lower()
    check_choices(asked)
    first = _term(field, key_of(parameters["first"]))
    last: Term | None = first
    if "last" in parameters:
        last = _term(field, key_of(parameters["last"]))
    # Terms are returned only for a range, and not if they would just repeat the keys.
    has_terms = is_chosen(asked, "return_terms") and "last" in parameters and field not in _BY_KEY
    results_max = _results_max(asked)
    after = _after(asked, field)
    if field == "$bucket":  # This pseudo index matches all keys.
        first, last = b"", None
    regex = TermRegex(asked["term_regex"]) if asked.get("term_regex") else None
    if regex is not None and isinstance(first, int):
        raise HttpError(400, "term_regex: the terms of this index are numbers")
    return Query(field, first, last, has_terms, results_max, after, regex)


def terms_in(field: str, text: bytes) -> list[Term]:
    """Parse the terms in an ``X-Riak-Index-…`` header. Raises `HttpError` 400 if any is invalid."""
    if field in _BY_KEY:
        raise HttpError(400, f"{field}: this index is there for every key")
    return [_term(field, each) for each in header_texts(field, text)]


def _term(field: str, text: bytes) -> Term:
    if field.endswith("_int"):
        if _NUMBER.fullmatch(text) is None:
            raise HttpError(400, f"{field}: {text_of(text[:40])} is no whole number")
        return int(text, 16)  # See `Term`.
    if not field.endswith("_bin") and field not in _BY_KEY:
        raise HttpError(400, f"{field}: an index ends in _bin or _int, or is $key or $bucket")
    return text


def _term_text(term: Term) -> str:
    return f"{term:x}" if isinstance(term, int) else text_of(term)


def _results_max(asked: Mapping[str, str]) -> int | None:
    text = asked.get("max_results")
    if text is None:
        return None
    number = whole_number(text)
    if number is None or not 0 < number <= PAGE_RESULTS_MAX:
        raise HttpError(400, f"max_results={shortened(text)}: 1 to {PAGE_RESULTS_MAX}")
    return number


def _after(asked: Mapping[str, str], field: str) -> Entry | None:
    """Decode the query's ``continuation`` into the last result of the previous page, if any."""
    text = asked.get("continuation")
    if not text:
        return None
    try:
        packed = base64.urlsafe_b64decode(text)
        if not field.endswith("_int"):
            return msgspec.msgpack.decode(packed, type=tuple[bytes, bytes])
        number, key = msgspec.msgpack.decode(packed, type=tuple[int | str, bytes])
        return _term(field, str(number).encode()), key
    except (ValueError, binascii.Error, HttpError, *UNREADABLE):
        raise HttpError(400, "continuation: not what an earlier response had") from None


# --- running the query ----------------------------------------------------------------------------


class _Search:
    """The state of one running index query, which reads a bucket page by page."""

    def __init__(self, query: Query, prefix: bytes) -> None:
        self.query = query
        self._prefix = prefix
        self.is_by_key = query.field in _BY_KEY
        self._smallest: list[Entry] = []
        """For a query with ``max_results``, the smallest results so far. `page` trims the list."""
        self._end: Entry | None = None
        """The last entry that can still be on the page, or None while the page is not full."""

    def message(self, partition: int, start: bytes) -> Scan:
        """Return the request for a partition's keys after ``start``, which is initially empty."""
        limit = PAGE_KEYS if self.query.regex is None else PAGE_KEYS_BY_REGEX
        if not self.is_by_key:
            field = fields.INDEX + self.query.field
            return Scan(partition, self._prefix, start, limit, Quorum(), ring=0, field=field)
        # A scan begins after `start`, so its first page starts just before the first wanted key.
        start = start or self._prefix + _before(self._first_key)
        return Scan(partition, self._prefix, start, limit, Quorum(), ring=0)

    @property
    def _first_key(self) -> bytes:
        query = self.query
        first = query.first if query.after is None else max(query.first, query.after[1])
        assert isinstance(first, bytes)
        return first

    def results_in(self, reply: Message, asked: Message) -> tuple[list[Entry], bytes | None]:
        """Return the results in a scan reply, and the start of the next page (None to stop)."""
        page = expected(ScanPage, reply, asked)
        keys = [split_routing_key(each)[1] for each in page.keys]
        if self.is_by_key:
            entries: list[Entry] = [(key, key) for key in keys]
        else:
            entries = [
                (term, key)
                for key, contents in zip(keys, page.fields, strict=True)
                for term in _stored_terms(self.query.field, contents)
            ]
        results = self._collect(entries)
        return results, None if self._can_skip_rest(page.next_start) else page.next_start

    def _collect(self, entries: list[Entry]) -> list[Entry]:
        """Return the entries that match the query.

        If the query has ``max_results``, keep them for `page` instead, and return an empty list.
        """
        results_max = self.query.results_max
        found = [each for each in entries if self.query.has(each)]
        if results_max is None:
            return found
        self._smallest += [each for each in found if self._end is None or each < self._end]
        # Trim only at twice the needed size, so that the cost of sorting is spread over many
        # entries.
        if len(self._smallest) >= 2 * results_max:
            self.page()  # This trims the list.
        return []

    # Queries on a field use the nodes' indexes, which return their entries in order.

    @property
    def start(self) -> bytes | None:
        """The index position after which the search starts."""
        if self.query.after is None:
            return b""
        term, key = self.query.after
        head = _head_of(term)
        # Among entries with a truncated term, the key does not mark a position, so read them all.
        return head if is_truncated(head) else head + key

    def find_request(self, start: bytes) -> Find:
        """Return the request for the index entries after ``start``."""
        query = self.query
        low = term_of(query.first) or b""
        high = b"" if query.last is None else term_of(query.last)
        limit = query.results_max or FOUND_PAGE
        name = fields.INDEX + query.field
        # The range is given as a condition, so the `low` and `high` of the `Find` stay empty.
        # "literal" compares the terms as they are, without reading texts as times or numbers.
        bounds = [Condition("literal", low, high or b"")]
        return Find(self._prefix, name, b"", b"", start, limit, each_term=True, conditions=bounds)

    def entries_in(self, page: FoundPage) -> list[Entry]:
        """Return the results in one reply from the index. See `_collect`."""
        name = fields.INDEX + self.query.field
        entries: list[Entry] = []
        # A record appears once for each of its terms, and may have thousands. Parse it only once.
        # For each key and record, collect the heads under which the index has found it.
        heads: dict[tuple[bytes, bytes], set[bytes]] = {}
        for routing, record, position in zip(page.keys, page.records, page.positions, strict=True):
            key = split_routing_key(routing)[1]
            heads.setdefault((key, record), set()).add(position.removesuffix(key))
        for (key, record), matching_heads in heads.items():
            terms = _stored_terms(self.query.field, _field_contents(record, name))
            # Take the full terms from the record, because those in the index may be truncated.
            entries += [(term, key) for term in terms if _head_of(term) in matching_heads]
        return self._collect(sorted(entries))

    @property
    def is_full(self) -> bool:
        """Whether the search has found at least ``max_results`` results."""
        return self.query.results_max is not None and len(self._smallest) >= self.query.results_max

    def page(self) -> list[Entry]:
        """Return the ``max_results`` smallest results so far, sorted, and discard the others."""
        self._smallest = heapq.nsmallest(self.query.results_max or 0, self._smallest)
        if len(self._smallest) == self.query.results_max:
            self._end = self._smallest[-1]
        return self._smallest

    def _can_skip_rest(self, next_start: bytes | None) -> bool:
        """Return whether the partition's keys after ``next_start`` can be skipped."""
        # A scan is in key order, so it can stop early only if the terms are the keys themselves.
        if next_start is None or not self.is_by_key:
            return False
        next_key = next_start[len(self._prefix) :]
        last = self.query.last
        is_after_page = self._end is not None and next_key >= self._end[1]
        is_after_range = isinstance(last, bytes) and next_key >= last
        return is_after_page or is_after_range


def _head_of(term: Term) -> bytes:
    """Return the part of an index position that precedes the key."""
    return entry_of(term_of(term) or b"", b"")


def _field_contents(record: bytes, name: str) -> list[bytes]:
    """Return the content of the field ``name`` in each sibling that has that field."""
    return [
        content
        for sibling in decode_record(record).siblings
        if type(sibling) is SiblingWithFields
        for field, content in sibling.fields
        if field == name
    ]


def _stored_terms(field: str, contents: list[bytes]) -> set[Term]:
    """Return the terms in a key's stored index fields.

    Another program may have stored invalid terms there. In that case, the result is empty.
    """
    with suppress(HttpError):
        return {term for text in contents for term in terms_in(field, text)}
    return set()


def _before(key: bytes) -> bytes:
    """Return a key that sorts just before ``key``, with almost no other keys in between."""
    # A key that ends in a NUL byte directly follows the same key without that byte.
    if not key or not key[-1]:
        return key[:-1]
    # Otherwise no key is the direct predecessor. `Query.has` drops any keys in between.
    return key[:-1] + bytes([key[-1] - 1]) + b"\xff" * 8


# --- building the response ------------------------------------------------------------------------


async def _all_results(search: _Search, pages: AsyncIterator[list[Entry]]) -> list[Entry]:
    """Collect all results of a query. They are sorted if the query has ``max_results``.

    Raises `HttpError` 400 if there are more than `RESULTS_MAX` results.
    """
    results: list[Entry] = []
    async for page in pages:
        results += page
        if len(results) > RESULTS_MAX:
            raise HttpError(
                400, f"more than {RESULTS_MAX} results: ask for max_results=1000, or stream=true"
            )
    return results if search.query.results_max is None else search.page()


def _results(query: Query, results: list[Entry]) -> dict[str, Any]:
    if query.has_terms:
        return {"results": [{_term_text(term): text_of(key)} for term, key in results]}
    return {"keys": [text_of(key) for _, key in results]}


def _continuation(query: Query, results: list[Entry]) -> dict[str, str]:
    """Return the ``continuation`` field for the next page, or an empty dict after the last page."""
    if len(results) != query.results_max:
        return {}
    last: bytes | int | str
    last, key = results[-1]
    if isinstance(last, int):
        # Store the number that the client has sent, instead of its hexadecimal reading (see
        # `Term`).
        shown = _term_text(last)
        last = int(shown) if len(shown) <= NUMBER_CHARACTERS_MAX else shown
    packed = msgspec.msgpack.encode((last, key))
    return {"continuation": base64.urlsafe_b64encode(packed).decode()}


async def _streamed(
    request: HttpRequest, search: _Search, pages: AsyncIterator[list[Entry]]
) -> AsyncIterator[bytes]:
    """Yield the results as a multipart body, with one part for each page as it arrives.

    With ``max_results``, all results are sorted and sent in a single part. If the results are
    degraded, an empty page after them says so.
    """
    query = search.query
    continuation = {}
    try:
        if query.results_max is None:
            async for page in pages:
                if page:
                    yield _part(_results(query, page))
        else:
            results = await _all_results(search, pages)
            yield _part(_results(query, results))
            continuation = _continuation(query, results)
        if request.is_degraded:
            yield _part(_results(query, []) | {"degraded": True})
        if continuation:
            yield _part(continuation)
    except DynamoError as error:
        yield _part({"error": error.message})
    yield f"\r\n--{_BOUNDARY}--\r\n".encode()


def _part(document: dict[str, Any]) -> bytes:
    head = f"\r\n--{_BOUNDARY}\r\nContent-Type: {JSON}\r\n\r\n"
    return head.encode() + msgspec.json.encode(document)
