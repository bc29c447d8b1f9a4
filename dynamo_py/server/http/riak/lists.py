"""Riak's routes that list buckets and keys, either in one response or as a stream."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable

import msgspec
from msgspec.structs import replace

from dynamo_py.client.routing.requests import expected
from dynamo_py.client.scans.arcs import ArcQueue, advance_of
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.server.http import scans
from dynamo_py.server.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak.names import (
    DEFAULT_TYPE,
    requested_bucket,
    require_type,
    text_of,
    types_in,
    view_of,
)
from dynamo_py.server.http.serving.descriptions import BUCKETS, KEY_COUNT, KEYS
from dynamo_py.server.http.serving.parameters import timeout_s_of
from dynamo_py.server.http.serving.resource import Resource, is_degraded, route
from dynamo_py.server.http.serving.rights import check_as
from dynamo_py.wire.client.buckets import TYPE_END, CountKeys, KeyCounts, type_of
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.messages import Message

PARTITIONS_IN_FLIGHT_MAX = 8
PAGE_KEYS = 200
LIST_S = 60.0
"""Default timeout for reading one page of a listing. A request can override it."""

Page = tuple[Iterable[str], bytes | None]
"""The names on one page, and the start of the partition's next page (None after the last page)."""


class Lists(Resource):
    """The routes that list buckets and keys across all partitions."""

    tag = "lists"

    @route("GET", "/buckets /types/{type}/buckets /riak", {200: BUCKETS}, query="buckets timeout")
    async def list_buckets(self, request: HttpRequest) -> HttpResponse:
        """List the buckets of a bucket type that contain keys."""
        view = view_of(self.node)
        bucket_type = request.parameters.get("type", DEFAULT_TYPE)
        require_type(self.node, request, bucket_type)
        types = types_in(view)
        seen: set[str] = set()

        def names_in(reply: Message, asked: Message) -> Page:
            page = expected(KeyCounts, reply, asked)
            # Many partitions have keys of the same bucket, which is listed only once.
            new = {counted.bucket for counted in page.counts} - seen
            seen.update(new)
            return _of_type(new, bucket_type, types), page.next_start

        pages = self.pages(request, lambda p, start: CountKeys(p, start, names_only=True), names_in)
        return await _listed(request, "buckets", _list_mode(request, "buckets"), pages)

    @route(
        "GET",
        "/buckets/{bucket}/keys /types/{type}/buckets/{bucket}/keys",
        {200: KEYS},
        query=f"keys timeout {scans.PARAMETERS}",
    )
    async def list_keys(self, request: HttpRequest) -> HttpResponse:
        """List the keys of a bucket.

        If the query has a scan parameter, such as a range, a limit, a cursor or ``values``, the
        response is one page of ``items``. Keys are sorted within each group of a sorted bucket.
        """
        prefix = requested_bucket(self.node, request).prefix
        if not request.query.keys().isdisjoint(scans.PARAMETERS.split()):
            return await scans.scan_response(self.node, request, prefix)

        def keys_in(reply: Message, asked: Message) -> Page:
            page = expected(ScanPage, reply, asked)
            return [text_of(split_routing_key(key)[1]) for key in page.keys], page.next_start

        def scan(partition: int, start: bytes) -> Scan:
            return Scan(partition, prefix, start, PAGE_KEYS, Quorum(), ring=0)

        wanted = _list_mode(request, "keys")
        if wanted not in ("true", "stream"):
            return json_response({})
        # Check the rights before the stream starts, because later errors can only be reported
        # inside it. Some clients hang if a stream's status is not 200.
        check_as(scan(0, b""), self.node, request)
        return await _listed(request, "keys", wanted, self.pages(request, scan, keys_in))

    @route(
        "GET",
        "/buckets/{bucket}/find /types/{type}/buckets/{bucket}/find",
        {200: KEYS},
        query="field value from to prefix where reverse limit values cursor timeout",
    )
    async def find_keys(self, request: HttpRequest) -> HttpResponse:
        """Query a secondary index.

        This equals a key listing with ``field``. Releases before 0.5 ignore ``where`` in a listing,
        but answer this route with 404.
        """
        prefix = requested_bucket(self.node, request).prefix
        if "field" not in request.query:
            # A user who may not scan the bucket gets a permission error instead.
            check_as(Scan(0, prefix, b"", PAGE_KEYS, Quorum(), 0), self.node, request)
            raise HttpError(400, "name an index, as in field=city")
        return await scans.scan_response(self.node, request, prefix)

    @route(
        "GET",
        "/buckets/{bucket}/count /types/{type}/buckets/{bucket}/count",
        {200: KEY_COUNT},
        query="prefix start stop timeout",
    )
    async def count_keys(self, request: HttpRequest) -> HttpResponse:
        """Count the keys of a bucket, or the keys in a range."""
        prefix = requested_bucket(self.node, request).prefix
        return await scans.count_response(self.node, request, prefix)

    async def pages[Found](
        self,
        request: HttpRequest,
        message: Callable[[int, bytes], Scan | CountKeys],
        found_in: Callable[[Message, Message], tuple[Iterable[Found], bytes | None]],
    ) -> AsyncIterator[list[Found]]:
        """Read all partitions, a few at a time, and yield the items from each round of replies.

        ``message`` builds the request for a partition and a start key. ``found_in`` takes a reply
        and its request, and returns the items and the start of the partition's next page.
        """
        wait_s = timeout_s_of(request.query, LIST_S)
        # An arc is a range of consecutive partitions. A reply may cover only the beginning of its
        # arc, and the rest is put back into the queue.
        waiting = ArcQueue(view_of(self.node).ring.partitions, {})
        while waiting:
            in_flight: list[tuple[range, bytes, Message, AwaitedReply]] = []
            while waiting and len(in_flight) < PARTITIONS_IN_FLIGHT_MAX:
                arc, start = waiting.take()
                reply = AwaitedReply()
                sent = replace(message(arc.start, start), further=len(arc) - 1)
                self.node.take_request(sent, timeout_s=wait_s, user=request.user, on_reply=reply)
                in_flight.append((arc, start, sent, reply))
            items: list[Found] = []
            for arc, start, asked, reply in in_flight:
                page = await reply.wait()
                page_items, next_start = found_in(page, asked)
                items += page_items
                assert isinstance(page, ScanPage | KeyCounts)
                if is_degraded(page):
                    prefix = asked.prefix if isinstance(asked, Scan) else b""
                    self.report_degraded(request, "HTTP list", prefix)
                # Use the `next_start` of `found_in`, which may end a partition early.
                waiting.put_back(arc, start, advance_of(page)._replace(next_start=next_start))
            yield items


def _list_mode(request: HttpRequest, field: str) -> str | None:
    """Return the validated list mode: ``true``, ``stream``, ``false``, or None if it is absent."""
    wanted = request.query.get(field)
    if wanted not in (None, "true", "stream", "false"):
        raise HttpError(400, f"{field}={wanted}: true, stream or false")
    return wanted


async def _listed(
    request: HttpRequest, field: str, wanted: str | None, pages: AsyncIterator[list[str]]
) -> HttpResponse:
    """Return the names under ``field``, as ``wanted`` (a result of `_list_mode`) asks for them."""
    if wanted == "stream":
        return HttpResponse(200, _streamed(request, field, pages), {"Content-Type": JSON})
    if wanted != "true":
        return json_response({field: []})
    return json_response({field: [name async for page in pages for name in page]})


async def _streamed(
    request: HttpRequest, field: str, pages: AsyncIterator[list[str]]
) -> AsyncIterator[bytes]:
    """Yield one JSON object for each non-empty page.

    A final object reports an error or a degraded result, because the headers have been sent.
    """
    try:
        async for page in pages:
            if page:
                text = msgspec.json.encode({field: page})
                # Escape braces in names, because clients treat any `}` as the end of the object.
                yield text[:-1].replace(b"}", rb"\u007d") + b"}"
        if request.is_degraded:  # Riak's clients need the field in every object.
            yield msgspec.json.encode({field: [], "degraded": True})
    except DynamoError as error:
        yield msgspec.json.encode({"error": error.message})


def _of_type(buckets: Iterable[str], bucket_type: str, types: set[str]) -> list[str]:
    """Return the buckets that belong to ``bucket_type``, without the type prefix.

    ``types`` contains the names of all non-default bucket types, each with a trailing slash.
    """
    if bucket_type == DEFAULT_TYPE:
        return [bucket for bucket in buckets if type_of(bucket) not in types]
    prefix = bucket_type + TYPE_END
    return [bucket.removeprefix(prefix) for bucket in buckets if bucket.startswith(prefix)]
