"""Riak's secondary index queries: ``/buckets/B/index/F/V`` and ``…/V1/V2``, also in bucket types.

A query by a field sends `Find` requests, which use the index that each node derives from a value's
``X-Riak-Index-…`` headers (`dynamo_py.replica.index.index`). A query by ``$key`` or ``$bucket``
needs no index: it scans the keys in order, and stops soon after it has enough results.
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
from dynamo_py.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.http.riak import fields
from dynamo_py.http.riak.lists import LIST_S, Lists
from dynamo_py.http.riak.names import key_of, place_of, text_of
from dynamo_py.http.riak.term_regex import TermRegex
from dynamo_py.http.serving.descriptions import FOUND
from dynamo_py.http.serving.parameters import check_choices, is_chosen, timeout_s_of, whole_number
from dynamo_py.http.serving.resource import route
from dynamo_py.http.serving.rights import check_as
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.replica.index.index import entry_of, header_texts
from dynamo_py.wire.client.finding import Find, FoundPage
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import bucket_prefix, split_routing_key
from dynamo_py.wire.messages import Message
from dynamo_py.wire.terms import term_of

PAGE_KEYS = 200
PAGE_KEYS_BY_REGEX = 20
"""Less, since an expression may take a millisecond for a term."""
FOUND_PAGE = 128
"""Results that are asked of an index at a time."""
RESULTS_MAX = 100_000
"""How many results one response has, unless it is streamed."""
PAGE_RESULTS_MAX = 10_000
"""The most that ``max_results`` can ask for: a page is sorted."""
NUMBER_CHARACTERS_MAX = 18
"""Longer terms of an ``_int`` index are texts in a continuation: 64 bits may not hold them."""
_PATHS = (
    "/buckets/{bucket}/index/{field}/{first} /types/{type}/buckets/{bucket}/index/{field}/{first}"
)
_QUERY = "max_results continuation stream timeout"
_BY_KEY = ("$key", "$bucket")
_BOUNDARY = "index-results"
_NUMBER = re.compile(rb"[+-]?\d+")

Term = bytes | int
"""A number has its decimal digits read as hexadecimal ones. That keeps the order, and is quick for
any number of digits; Python refuses to read more than 4,300 decimal ones."""
Entry = tuple[Term, bytes]
"""A term and the key of a value that has it."""


class Indexes(Lists):
    """Answers queries from this node's view of all partitions."""

    @route("GET", _PATHS, {200: FOUND}, query=_QUERY)
    async def query_index(self, request: HttpRequest) -> HttpResponse:
        """The keys whose values have an index entry."""
        return await self._query(request)

    @route(
        "GET",
        _PATHS.replace("{first}", "{first}/{last}"),
        {200: FOUND},
        query=f"{_QUERY} return_terms term_regex",
    )
    async def query_index_range(self, request: HttpRequest) -> HttpResponse:
        """The keys whose values have an index entry between two, both included."""
        return await self._query(request)

    async def _query(self, request: HttpRequest) -> HttpResponse:
        bucket = place_of(self.node, request).native
        query = query_in(request)
        search = _Search(query, bucket_prefix(bucket))
        if search.is_by_key:
            pages = self.pages(request, search.message, search.results_in)
        else:
            pages = self._found(request, search)
        if is_chosen(request.query, "stream"):
            first = search.message(0, b"") if search.is_by_key else search.question(b"")
            check_as(first, self.node, request)
            kind = f"multipart/mixed; boundary={_BOUNDARY}"
            return HttpResponse(200, _streamed(search, pages), {"Content-Type": kind})
        results = await _all(search, pages)
        return json_response(_results(query, results) | _continuation(query, results))

    async def _found(self, request: HttpRequest, search: _Search) -> AsyncIterator[list[Entry]]:
        """The results, from the nodes' indexes."""
        wait_s, start = timeout_s_of(request.query, LIST_S), search.start
        while start is not None:
            reply, asked = AwaitedReply(), search.question(start)
            self.node.take_request(asked, timeout_s=wait_s, user=request.user, on_reply=reply)
            page = expected(FoundPage, await reply.wait(), asked)
            yield search.entries_in(page)
            start = None if search.is_full else page.next_start


# --- what is asked for ----------------------------------------------------------------------------


class Query(NamedTuple):
    """A query, as its path and its parameters say it."""

    field: str
    first: Term
    last: Term | None
    """None: there is no end."""
    has_terms: bool
    """Whether the results name their terms."""
    results_max: int | None
    after: Entry | None
    """The last result of the page before."""
    regex: TermRegex | None = None
    """What terms must have."""

    def has(self, entry: Entry) -> bool:
        """Whether an entry is a result."""
        term, _ = entry
        is_in = self.first <= term and (self.last is None or term <= self.last)  # type: ignore[operator]
        if not is_in or (self.after is not None and entry <= self.after):
            return False
        return self.regex is None or self.regex.matches(text_of(term))  # type: ignore[arg-type]


def query_in(request: HttpRequest) -> Query:
    """The query of a request; raises `HttpError` 400."""
    parameters, asked = request.parameters, request.query
    field = parameters["field"].lower()
    check_choices(asked)
    first = _term(field, key_of(parameters["first"]))
    last: Term | None = first
    if "last" in parameters:
        last = _term(field, key_of(parameters["last"]))
    has_terms = is_chosen(asked, "return_terms") and "last" in parameters and field not in _BY_KEY
    results_max, after = _results_max(asked), _after(asked, field)
    if field == "$bucket":
        first, last = b"", None
    regex = TermRegex(asked["term_regex"]) if asked.get("term_regex") else None
    if regex is not None and isinstance(first, int):
        raise HttpError(400, "term_regex: the terms of this index are numbers")
    return Query(field, first, last, has_terms, results_max, after, regex)


def terms_in(field: str, text: bytes) -> list[Term]:
    """The terms in an ``X-Riak-Index-…`` header; raises `HttpError` 400."""
    if field in _BY_KEY:
        raise HttpError(400, f"{field}: this index is there for every key")
    return [_term(field, each) for each in header_texts(field, text)]


def _term(field: str, text: bytes) -> Term:
    if field.endswith("_int"):
        if _NUMBER.fullmatch(text) is None:
            raise HttpError(400, f"{field}: {text_of(text[:40])} is no whole number")
        return int(text, 16)
    if not field.endswith("_bin") and field not in _BY_KEY:
        raise HttpError(400, f"{field}: an index ends in _bin or _int, or is $key or $bucket")
    return text


def _shown(term: Term) -> str:
    return f"{term:x}" if isinstance(term, int) else text_of(term)


def _results_max(asked: Mapping[str, str]) -> int | None:
    text = asked.get("max_results")
    if text is None:
        return None
    number = whole_number(text)
    if number is None or not 0 < number <= PAGE_RESULTS_MAX:
        raise HttpError(400, f"max_results={text[:40]}: 1 to {PAGE_RESULTS_MAX}")
    return number


def _after(asked: Mapping[str, str], field: str) -> Entry | None:
    text = asked.get("continuation")
    if text is None:
        return None
    try:
        packed = base64.urlsafe_b64decode(text)
        if not field.endswith("_int"):
            return msgspec.msgpack.decode(packed, type=tuple[bytes, bytes])
        number, key = msgspec.msgpack.decode(packed, type=tuple[int | str, bytes])
        return _term(field, str(number).encode()), key
    except (ValueError, binascii.Error, HttpError, *UNREADABLE):
        raise HttpError(400, "continuation: not what an earlier response had") from None


# --- how it is found ------------------------------------------------------------------------------


class _Search:
    """Reads the keys of one bucket, page by page, for one query."""

    def __init__(self, query: Query, prefix: bytes) -> None:
        self.query = query
        self._prefix = prefix
        self.is_by_key = query.field in _BY_KEY
        self._smallest: list[Entry] = []
        """What a query found for one page, without most of what follows the page."""
        self._end: Entry | None = None
        """Nothing after this one is on the page; None while that is not known."""

    def message(self, partition: int, start: bytes) -> Message:
        """Asks for the keys of a partition after ``start``, at first empty."""
        limit = PAGE_KEYS if self.query.regex is None else PAGE_KEYS_BY_REGEX
        start = start or self._prefix + _before(self._first_key)
        return Scan(partition, self._prefix, start, limit, Quorum(), 0)

    @property
    def _first_key(self) -> bytes:
        query = self.query
        first = query.first if query.after is None else max(query.first, query.after[1])
        assert isinstance(first, bytes)
        return first

    def results_in(self, reply: Message, asked: Message) -> tuple[list[Entry], bytes | None]:
        """The results on a page, and where the next page starts."""
        page = expected(ScanPage, reply, asked)
        keys = [split_routing_key(each)[1] for each in page.keys]
        entries: list[Entry] = [(key, key) for key in keys]
        return self._take(entries), None if self._is_enough(page.next_start) else page.next_start

    def _take(self, entries: list[Entry]) -> list[Entry]:
        """The results among ``entries``; of a query for a page they are kept for `page`."""
        results_max = self.query.results_max
        found = [each for each in entries if self.query.has(each)]
        if results_max is None:
            return found
        self._smallest += [each for each in found if self._end is None or each < self._end]
        if len(self._smallest) >= 2 * results_max:
            self.page()
        return []

    # By the nodes' indexes, whose entries come in order:

    @property
    def start(self) -> bytes | None:
        """The entry after which the first page begins."""
        if self.query.after is None:
            return b""
        term, key = self.query.after
        return entry_of(term_of(term) or b"", key)

    def question(self, start: bytes) -> Find:
        """Asks for the entries that follow ``start``."""
        query = self.query
        low, high = term_of(query.first) or b"", b"" if query.last is None else term_of(query.last)
        limit = query.results_max or FOUND_PAGE
        name = fields.INDEX + query.field
        return Find(self._prefix, name, low, high or b"", start, limit, each_term=True)

    def entries_in(self, page: FoundPage) -> list[Entry]:
        """The results on a page."""
        name, entries = fields.INDEX + self.query.field, list[Entry]()
        # A record comes once for each of its terms, and may have thousands. Parse it only once.
        heads: dict[tuple[bytes, bytes], set[bytes]] = {}
        for routing, record, position in zip(page.keys, page.records, page.positions, strict=True):
            key = split_routing_key(routing)[1]
            heads.setdefault((key, record), set()).add(position.removesuffix(key))
        for (key, record), wanted in heads.items():
            contents = [
                content
                for sibling in decode_record(record).siblings
                if type(sibling) is SiblingWithFields
                for field, content in sibling.fields
                if field == name
            ]
            terms = _terms_held(self.query.field, contents)
            entries += ((t, key) for t in terms if entry_of(term_of(t) or b"", b"") in wanted)
        return self._take(sorted(entries))

    @property
    def is_full(self) -> bool:
        """Whether there are as many results as one page may have."""
        return self.query.results_max is not None and len(self._smallest) >= self.query.results_max

    def page(self) -> list[Entry]:
        """The results so far of a query for a page, in order."""
        self._smallest = heapq.nsmallest(self.query.results_max or 0, self._smallest)
        if len(self._smallest) == self.query.results_max:
            self._end = self._smallest[-1]
        return self._smallest

    def _is_enough(self, next_start: bytes | None) -> bool:
        """Whether the keys of this partition after ``next_start`` can be left out."""
        if next_start is None:
            return False
        next_key, last = next_start[len(self._prefix) :], self.query.last
        is_after_page = self._end is not None and next_key >= self._end[1]
        return is_after_page or (isinstance(last, bytes) and next_key >= last)


def _terms_held(field: str, contents: list[bytes]) -> set[Term]:
    """The terms of a key. What another program has stored there may be anything."""
    with suppress(HttpError):
        return {term for text in contents for term in terms_in(field, text)}
    return set()


def _before(key: bytes) -> bytes:
    """A key that comes before ``key``, with hardly any between them."""
    if not key or not key[-1]:
        return key[:-1]
    return key[:-1] + bytes([key[-1] - 1]) + b"\xff" * 8


# --- how it is answered ---------------------------------------------------------------------------


async def _all(search: _Search, pages: AsyncIterator[list[Entry]]) -> list[Entry]:
    """All results; raises `HttpError` if they are too many to be held. A page is in order."""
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
        return {"results": [{_shown(term): text_of(key)} for term, key in results]}
    return {"keys": [text_of(key) for _, key in results]}


def _continuation(query: Query, results: list[Entry]) -> dict[str, str]:
    """Where the next page begins; empty after the last one."""
    if len(results) != query.results_max:
        return {}
    last: bytes | int | str
    last, key = results[-1]
    if isinstance(last, int):
        shown = _shown(last)
        last = int(shown) if len(shown) <= NUMBER_CHARACTERS_MAX else shown
    packed = msgspec.msgpack.encode((last, key))
    return {"continuation": base64.urlsafe_b64encode(packed).decode()}


async def _streamed(search: _Search, pages: AsyncIterator[list[Entry]]) -> AsyncIterator[bytes]:
    """A part for each page, as it is found; one, in order, if the number is bounded."""
    query = search.query
    try:
        if query.results_max is None:
            async for page in pages:
                if page:
                    yield _part(_results(query, page))
        else:
            results = await _all(search, pages)
            yield _part(_results(query, results))
            if continuation := _continuation(query, results):
                yield _part(continuation)
    except DynamoError as error:
        yield _part({"error": error.message})
    yield f"\r\n--{_BOUNDARY}--\r\n".encode()


def _part(document: dict[str, Any]) -> bytes:
    head = f"\r\n--{_BOUNDARY}\r\nContent-Type: {JSON}\r\n\r\n"
    return head.encode() + msgspec.json.encode(document)
