"""Lists of buckets and of keys, whole or streamed."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import TypeVar

import msgspec

from dynamo_py.client.routing.requests import expected
from dynamo_py.errors import DynamoError
from dynamo_py.http import scans
from dynamo_py.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.http.riak.names import (
    DEFAULT_TYPE,
    place_of,
    require_type,
    text_of,
    types_in,
    view_of,
)
from dynamo_py.http.serving.descriptions import BUCKETS, KEYS
from dynamo_py.http.serving.parameters import timeout_s_of
from dynamo_py.http.serving.resource import Resource, route
from dynamo_py.http.serving.rights import check_as
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.wire.client.buckets import TYPE_END, CountKeys, KeyCounts, type_of
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.messages import Message

PARTITIONS_AT_ONCE = 8
PAGE_KEYS = 200
LIST_S = 60.0
"""How long one page may take, unless the request says otherwise."""

Found = TypeVar("Found")
Page = tuple[Iterable[str], bytes | None]
"""Names, and where the next page of the partition begins; None at its end."""


class Lists(Resource):
    """Answers lists from this node's view of all partitions."""

    tag = "lists"

    @route("GET", "/buckets /types/{type}/buckets /riak", {200: BUCKETS}, query="buckets timeout")
    async def list_buckets(self, request: HttpRequest) -> HttpResponse:
        """The buckets.

        Those of a type that have keys.
        """
        view = view_of(self.node)
        bucket_type = request.parameters.get("type", DEFAULT_TYPE)
        require_type(self.node, request, bucket_type)
        types = types_in(view)
        seen: set[str] = set()

        def names_in(reply: Message, asked: Message) -> Page:
            page = expected(KeyCounts, reply, asked)
            new = {counted.bucket for counted in page.counts} - seen
            seen.update(new)
            return _of_type(new, bucket_type, types), page.next_start

        pages = self.pages(request, lambda p, start: CountKeys(p, start, True), names_in)
        return await _listed("buckets", _wanted(request, "buckets"), pages)

    @route(
        "GET",
        "/buckets/{bucket}/keys /types/{type}/buckets/{bucket}/keys",
        {200: KEYS},
        query=f"keys timeout {scans.PARAMETERS}",
    )
    async def list_keys(self, request: HttpRequest) -> HttpResponse:
        """The keys of a bucket.

        With a range, a limit, a cursor or values: the `items` of a page, in order within a group.
        """
        prefix = place_of(self.node, request).prefix
        if not request.query.keys().isdisjoint(scans.PARAMETERS.split()):
            return await scans.scan_response(self.node, request, prefix)

        def keys_in(reply: Message, asked: Message) -> Page:
            page = expected(ScanPage, reply, asked)
            return [text_of(split_routing_key(key)[1]) for key in page.keys], page.next_start

        def scan(partition: int, start: bytes) -> Message:
            return Scan(partition, prefix, start, PAGE_KEYS, Quorum(), 0)

        wanted = _wanted(request, "keys")
        if wanted not in ("true", "stream"):
            return json_response({})
        # Before a stream begins: later errors come in it. Some clients hang after any other status.
        check_as(scan(0, b""), self.node, request)
        return await _listed("keys", wanted, self.pages(request, scan, keys_in))

    async def pages(
        self,
        request: HttpRequest,
        message: Callable[[int, bytes], Message],
        found_in: Callable[[Message, Message], tuple[Iterable[Found], bytes | None]],
    ) -> AsyncIterator[list[Found]]:
        """What is found in all partitions, some of which are asked at a time.

        ``found_in`` takes it from a reply, and says where the next page of the partition begins.
        """
        wait_s = timeout_s_of(request.query, LIST_S)
        waiting = deque((each, b"") for each in range(view_of(self.node).ring.partitions))
        while waiting:
            asked = []
            for _ in range(min(PARTITIONS_AT_ONCE, len(waiting))):
                partition, start = waiting.popleft()
                reply, page = AwaitedReply(), message(partition, start)
                self.node.take_request(page, timeout_s=wait_s, user=request.user, on_reply=reply)
                asked.append((partition, page, reply))
            found: list[Found] = []
            for partition, page, reply in asked:
                more, next_start = found_in(await reply.wait(), page)
                found += more
                if next_start is not None:
                    waiting.appendleft((partition, next_start))
            yield found


def _wanted(request: HttpRequest, field: str) -> str | None:
    """Which list is asked for: ``true``, ``stream``, or none."""
    wanted = request.query.get(field)
    if wanted not in (None, "true", "stream", "false"):
        raise HttpError(400, f"{field}={wanted}: true, stream or false")
    return wanted


async def _listed(field: str, wanted: str | None, pages: AsyncIterator[list[str]]) -> HttpResponse:
    if wanted == "stream":
        return HttpResponse(200, _streamed(field, pages), {"Content-Type": JSON})
    if wanted != "true":
        return json_response({field: []})
    return json_response({field: [name async for page in pages for name in page]})


async def _streamed(field: str, pages: AsyncIterator[list[str]]) -> AsyncIterator[bytes]:
    """An object for each page that has any name. An error comes as the last object."""
    try:
        async for page in pages:
            if page:
                text = msgspec.json.encode({field: page})
                # Clients look for the end of an object by its brace, also inside of names.
                yield text[:-1].replace(b"}", rb"\u007d") + b"}"
    except DynamoError as error:
        yield msgspec.json.encode({"error": error.message})


def _of_type(buckets: Iterable[str], bucket_type: str, types: set[str]) -> list[str]:
    """Those of ``buckets`` that are of a type, by their names in it. ``types`` end in a slash."""
    if bucket_type == DEFAULT_TYPE:
        return [bucket for bucket in buckets if type_of(bucket) not in types]
    begin = bucket_type + TYPE_END
    return [bucket.removeprefix(begin) for bucket in buckets if bucket.startswith(begin)]
