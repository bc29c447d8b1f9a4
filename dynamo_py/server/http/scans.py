"""Paginated scans and index queries: ``/buckets/B/keys`` with at least one of `PARAMETERS`.

This runs the same code as the Python client, with the rights of the request's user.
"""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from dynamo_py.client.routing.requests import Task
from dynamo_py.client.scans.conditions import filters_of, find_message
from dynamo_py.client.scans.finding import IndexQuery, IndexScan
from dynamo_py.client.scans.scan_ranges import scan_range, why_unsorted
from dynamo_py.client.scans.scanned import Found, Scanned
from dynamo_py.client.scans.scanning import BucketScan, count_keys
from dynamo_py.client.scans.written_queries import written_range, written_where
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.client.values.codecs import codec_named
from dynamo_py.client.values.standard_json import standard_json
from dynamo_py.errors import UNREADABLE, DynamoError, InvalidRequest
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.observability.printable import shortened
from dynamo_py.server.http.protocol.exchange import (
    JSON,
    REPEATED,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak.found import RiakValue, found_in
from dynamo_py.server.http.riak.names import key_of, text_of, view_of
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.parameters import is_true, timeout_s_of, whole_number
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.finding import Find, FoundPage
from dynamo_py.wire.client.values import Fetched, ScanPage
from dynamo_py.wire.costly_cbor import is_cheap_to_display
from dynamo_py.wire.messages import Message

PARAMETERS = "prefix start stop reverse limit values cursor field value from to where"
PAGE_S = 60.0
"""Default timeout for reading one page of a partition. A request can override it."""
CHUNK_BYTES = 64 * 1024
"""Approximate size of the chunks in which a long response is streamed."""
_FIND_PARAMETERS = ("field", "value", "from", "to", "where")


class LocalRequester:
    """Sends a scan's requests to the local node, with the rights of the HTTP request's user."""

    def __init__(self, node: NodeApi, request: HttpRequest) -> None:
        self._node = node
        self._request = request
        self._wait_s = timeout_s_of(request.query, PAGE_S)
        self.partitions = view_of(node).ring.partitions
        # 0 tells the node that no ring was used to choose it.
        self.ring_digest = 0
        self.default_timeout = DefaultTimeout()
        self.partition_of = view_of(node).partition_of
        self.monotonic = node.environment.clock.monotonic

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        reply, user = AwaitedReply(), self._request.user
        self._node.take_request(message, timeout_s=self._wait_s, user=user, on_reply=reply)
        answer = await reply.wait()
        self._request.is_degraded |= isinstance(answer, ScanPage | FoundPage) and answer.degraded
        return answer

    async def in_parallel(self, task: Task, count: int) -> None:
        await in_parallel(task, count)


async def scan_response(node: NodeApi, request: HttpRequest, bucket: bytes) -> HttpResponse:
    """Run the scan or find that the query parameters describe, and return its results as JSON.

    ``bucket`` is the prefix that all routing keys of the bucket start with.
    """
    query = request.query
    reverse = is_true(query, "reverse")
    has_values = is_true(query, "values")
    limit = _limit_in(query)
    properties = view_of(node).buckets.properties_of_key(bucket)
    show = partial(_item, bucket, properties) if has_values else None
    scan: Scanned
    warning = ""
    if query.keys().isdisjoint(_FIND_PARAMETERS):
        prefix, start, stop = (key_of(query.get(name, "")) for name in ("prefix", "start", "stop"))
        within = scan_range(bucket, prefix, start, stop, reverse=reverse)
        requests = LocalRequester(node, request)
        warning = why_unsorted(within, limit)
        scan = BucketScan(requests, within, show=show, limit=limit, cursor=query.get("cursor"))
    else:
        scan = finding_for(node, request, bucket, show=show, limit=limit)
    chunks = _chunks(scan, warning)
    first = await anext(chunks)  # An error in the first chunk can still set the HTTP status.
    # A body of one chunk is sent whole, and a longer body is streamed.
    second = await anext(chunks, None)
    body = first if second is None else _joined(first, second, chunks)
    return HttpResponse(200, body, {"Content-Type": JSON})


def _limit_in(query: Mapping[str, str]) -> int | None:
    if "limit" not in query:
        return None
    limit = whole_number(query["limit"])
    if limit is None:
        raise HttpError(400, f"limit={shortened(query['limit'])}: a whole number")
    return limit


def finding_for(
    node: NodeApi,
    request: HttpRequest,
    bucket: bytes,
    *,
    show: Callable[[Found], Any] | None,
    limit: int | None,
) -> IndexScan:
    """Return an iterator over the matches of the index query in the request's parameters."""
    query = request.query
    properties = view_of(node).buckets.properties_of_key(bucket)
    asked = _find_in(query, bucket, properties, reverse=is_true(query, "reverse"))
    where_texts = query["where"].split(REPEATED) if "where" in query else ()
    where = filters_of(written_where(where_texts))
    return IndexScan(
        LocalRequester(node, request),
        IndexQuery(message=msgspec.structs.replace(asked, where=where), codec=properties.codec),
        show=show,
        limit=limit,
        cursor=query.get("cursor"),
        timeout_s=timeout_s_of(query, PAGE_S),  # This limits only the wait for a new index.
    )


def _find_in(
    query: Mapping[str, str], bucket: bytes, properties: BucketProperties, *, reverse: bool
) -> Find:
    """Return the index query that the parameters describe."""
    if not query.get("field"):
        raise HttpError(
            400, "where, value, from and to need the name of an index, as in field=city"
        )
    if "start" in query or "stop" in query:
        raise HttpError(400, "start and stop select keys; for a range of a field, use from and to")
    field = query["field"]
    names = properties.indexed.split(",")
    if field not in names:  # A URL turns the + of a compound index into a space.
        field = next((name for name in names if name.replace("+", " ") == field), field)
    ends = written_range(field, query.get("value"), query.get("from"), query.get("to"))
    return find_message(bucket, field, *ends, reverse=reverse, prefix=query.get("prefix") or None)


async def count_response(node: NodeApi, request: HttpRequest, bucket: bytes) -> HttpResponse:
    """Count the keys that a scan with the same query parameters would return."""
    if not request.query.keys().isdisjoint(_FIND_PARAMETERS):
        raise HttpError(400, "a count selects keys by prefix, start and stop, not by a field")
    bounds = (key_of(request.query.get(name, "")) for name in ("prefix", "start", "stop"))
    count = await count_keys(LocalRequester(node, request), scan_range(bucket, *bounds), None)
    return json_response({"count": count})


async def _joined(first: bytes, second: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    yield second
    async for chunk in rest:
        yield chunk


async def _chunks(scan: Scanned, warning: str) -> AsyncIterator[bytes]:
    """Yield the JSON response body in chunks.

    An error is raised if no chunk has been yielded yet. A later error ends the body with an
    ``error`` field and a cursor from which the client can resume.
    """
    text = b'{"items":['
    separator = b""
    is_started = False
    end: dict[str, str] = {}
    try:
        async for found in scan:
            # A scan without values yields bare keys.
            if not isinstance(found, dict):
                found = {"key": found if isinstance(found, str) else text_of(found)}
            text += separator + msgspec.json.encode(found)
            separator = b","
            if len(text) >= CHUNK_BYTES:
                yield text
                text = b""
                is_started = True
    except DynamoError as error:
        if not is_started:
            raise
        end = {"error": error.message}
    if isinstance(scan, IndexScan):
        warning = scan.warning
    if scan.degraded:  # This matters more than advice about the query.
        warning = "keys may be missing or stale: too few replicas in sync have answered"
    if warning:
        end["warning"] = warning
    # Without its opening brace, this object continues and closes the outer object.
    last_fields = msgspec.json.encode({"cursor": scan.cursor, **end}).removeprefix(b"{")
    yield text + b"]," + last_fields


# --- items ----------------------------------------------------------------------------------------


def _item(bucket: bytes, properties: BucketProperties, found: Found) -> dict[str, Any]:
    """Return the JSON item for one key.

    The item has a ``value``, or ``values`` if the key has siblings (a GET would return status 300).
    """
    key = text_of(found.key)
    # Present the record as the reply to a get, to show the same values as a GET would.
    reply = Fetched(found.record, found.now_ms, replied=[], degraded=False, primaries=0)
    values = list(map(json_value, found_in(bucket + found.key, reply, properties).values))
    return {"key": key, "value": values[0]} if len(values) == 1 else {"key": key, "values": values}


def json_value(value: RiakValue) -> Any:
    """Convert a stored value for embedding in a JSON document.

    JSON and CBOR values are embedded as JSON, other text as a string, and binary data as base64.
    """
    body = value.body
    kind = value.content_type.partition(";")[0].strip().lower()
    with suppress(InvalidRequest, TypeError, ValueError, OverflowError, *UNREADABLE):
        if kind == "application/cbor" and is_cheap_to_display(body):
            # Types that JSON lacks become strings. `Raw` embeds the encoded JSON unchanged.
            return msgspec.Raw(msgspec.json.encode(codec_named("cbor").decode(body), enc_hook=str))
        text = body.decode()
        if kind != "application/json":
            return text
        return msgspec.json.decode(standard_json(body), type=msgspec.Raw)
    # The body is not what its content type says, or it is binary.
    try:
        return body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}
