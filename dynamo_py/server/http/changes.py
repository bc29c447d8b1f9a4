"""The change feed as server-sent events: ``/buckets/B/changes``.

Each stream runs the Python client's `FeedReader` on the node, with the rights of the request's
user. It reads the next page only after the socket has accepted the previous page, so a stalled
client holds one small page. `dynamo_py.server.http.serving.event_streams` bounds all streams
together.

The streams that share a sweep get the same page, which is decoded and encoded only once.

A *sweep* is one pass over the partitions for new changes. A *comment* is the keep-alive line that a
quiet stream sends.
"""

from __future__ import annotations

import base64
import math
from typing import Any
from weakref import WeakValueDictionary

import trio

from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.client.changes.reader import (
    MAY_LACK_WRITE,
    ChangedRecord,
    DecodedPage,
    FeedReader,
    ReaderLimits,
    decode_page,
)
from dynamo_py.client.scans.scan_ranges import scan_range
from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable, PermissionDenied
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.server.http.protocol.exchange import HttpRequest, HttpResponse
from dynamo_py.server.http.riak.found import found_in
from dynamo_py.server.http.riak.names import key_of, requested_bucket, text_of, view_of
from dynamo_py.server.http.scans import json_value
from dynamo_py.server.http.serving.descriptions import EVENTS, EXPIRED
from dynamo_py.server.http.serving.event_streams import (
    COMMENT_S,
    cursor_event,
    error_event,
    event_data,
    event_response,
    is_event_source,
    warning_event,
)
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.parameters import TIMEOUT_S, is_true, timeout_s_of
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.wire.client.changes import ChangePage
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

LIMITS = ReaderLimits(page_keys=200, page_bytes=32 * 1024, remembered_keys=1000)
"""Smaller than a client's limits, because a node runs the readers of all its streams."""
LATE_S = 1.0
"""Maximum time by which a sweep may delay a comment."""


class ChangeRoutes(Resource):
    """The route that streams the changes to a bucket."""

    tag = "lists"

    @route(
        "GET",
        "/buckets/{bucket}/changes /types/{type}/buckets/{bucket}/changes",
        {200: EVENTS, 410: EXPIRED},
        query="prefix cursor follow values timeout",
        headers="Last-Event-ID",
    )
    async def get_changes(self, request: HttpRequest) -> HttpResponse:
        """Stream the changes to a bucket's keys as server-sent events."""
        return await feed_response(self.node, request, requested_bucket(self.node, request).prefix)


async def feed_response(node: NodeApi, request: HttpRequest, bucket: bytes) -> HttpResponse:
    """Start the feed that the request describes. ``bucket`` is the prefix of the routing keys."""
    query = request.query
    if "since" in query:  # Ignoring CouchDB's parameter would silently repeat all keys.
        raise InvalidRequest("since: this parameter is called cursor")
    follow = is_true(query, "follow", default=True)
    has_values = is_true(query, "values", default=True)
    requests = _LocalRequests(node, request)
    reader = FeedReader(
        requests,
        scan_range(bucket, key_of(query.get("prefix", ""))).prefix,
        # A browser reconnects to the same URL, so the header is newer than the parameter.
        request.headers.get("last-event-id") or query.get("cursor") or None,
        follow=follow,
        timeout_s=timeout_s_of(query, math.inf if follow else 2 * TIMEOUT_S),
        limits=LIMITS,
        decode=requests.decode,
    )
    try:
        await reader.start()  # An error in the first page can still set the HTTP status.
    except _NodeClosed as closed:
        raise closed.error from None
    events = _Events(node, request, reader, requests, follow=follow, has_values=has_values)
    return event_response(events)


class _NodeClosed(Exception):
    """Carries an error past the reader's retries, because the client should try another node."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.error = NodeUnavailable(reason, outcome="not_applied")


class _PageWork:
    """A cache of one page's decoded records and encoded events, for the streams that share it."""

    def __init__(self, page: object = None) -> None:
        self._page = page  # Keeps the page's id from being reused.
        self.decoded: DecodedPage | None = None
        self.events: dict[tuple[bytes, str, bool], bytes] = {}
        """The events by key, by cursor and by whether they have values."""


_WORK: WeakValueDictionary[int, _PageWork] = WeakValueDictionary()
"""The work by the id of its page. An entry ends when its last stream has encoded the page."""


class _LocalRequests:
    """Sends a feed's requests to the local node, while the HTTP request's login remains valid."""

    ring_digest = 0
    """0 tells the node that no ring was used to choose it."""

    def __init__(self, node: NodeApi, request: HttpRequest) -> None:
        self._node = node
        self._user, self._login = request.user, request.login
        self.cluster_id = view_of(node).cluster_id.hex()
        self.monotonic = node.environment.clock.monotonic
        self.work = _PageWork()
        """The work on the last reply."""

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Send one request of the feed to the node, and return the reply.

        `work` then refers to the cache that all streams with this same reply share.
        """
        node = self._node
        reply = AwaitedReply()
        work = self.work

        def on_reply(outcome: Message | DynamoError) -> None:
            # Streams that share a sweep get the same reply object. Their callbacks all run before
            # any of them continues, so they find the same cache entry.
            nonlocal work
            shared = _WORK.get(id(outcome))
            if shared is None:
                shared = _WORK[id(outcome)] = _PageWork(outcome)
            work = shared
            reply(outcome)

        self._check_login()
        if reason := node.requests.why_closed:
            raise _NodeClosed(reason)
        timeout_s = min(timeout_s, TIMEOUT_S)  # This is one attempt, and the reader retries.
        node.take_request(message, timeout_s=timeout_s, user=self._user, on_reply=on_reply)
        answer = await reply.wait()
        self._check_login()  # It may have been revoked during the wait.
        self.work = work
        return answer

    def _check_login(self) -> None:
        control = self._node.access_control
        if control is not None and not control.is_valid(self._login):
            raise PermissionDenied("the login of this stream is no longer valid: log in again")

    def decode(self, page: ChangePage, cursors: CursorCodec) -> DecodedPage:
        if self.work.decoded is None:
            self.work.decoded = decode_page(page, cursors)
        return self.work.decoded

    async def pause(self, seconds_max: float) -> None:
        await trio.sleep(self._node.environment.random.uniform(0, seconds_max))


class _Events:
    """The body of a stream. Each piece holds the events of one page, or a comment."""

    def __init__(
        self,
        node: NodeApi,
        request: HttpRequest,
        reader: FeedReader,
        requests: _LocalRequests,
        *,
        follow: bool,
        has_values: bool,
    ) -> None:
        self._node = node
        self._is_event_source = is_event_source(request)
        self._reader = reader
        self._requests = requests
        self._follow = follow
        self._has_values = has_values
        # When the next comment is due. The first is sent immediately.
        self._comment_at_s = -math.inf
        self._sent_cursor = ""
        self._is_ended = False
        self._has_warned = False

    def __aiter__(self) -> _Events:
        return self

    async def __anext__(self) -> bytes:
        if self._is_ended:
            raise StopAsyncIteration
        try:
            return await self._next_piece()
        except DynamoError as error:
            return self._end_with(error)
        except _NodeClosed as closed:
            return self._end_with(closed.error)

    async def _next_piece(self) -> bytes:
        """Wait for changes until the next comment is due, and return the events to send."""
        reader = self._reader
        wait_s = self._comment_at_s - trio.current_time()
        if wait_s > 0:
            # `fill` ends its wait with a sweep, which may delay the comment by at most `LATE_S`.
            with trio.CancelScope(deadline=self._comment_at_s + LATE_S):
                await reader.fill(wait_s)
        events = self._take_change_events()
        if reader.is_degraded and not self._has_warned:
            self._has_warned = True
            events.insert(0, warning_event(MAY_LACK_WRITE, is_dispatched=self._is_event_source))
        self._is_ended = reader.is_caught_up and not self._follow
        # The feed can advance without an event, and the client should resume from there.
        if reader.cursor != self._sent_cursor:
            events.append(cursor_event(reader.cursor, is_dispatched=self._is_event_source))
            self._sent_cursor = reader.cursor
        if trio.current_time() >= self._comment_at_s:
            # Round the time down to a common grid. Each wait ends with a sweep, and streams whose
            # comments are due together can share that sweep.
            latest_s = trio.current_time() + COMMENT_S
            self._comment_at_s = latest_s - latest_s % (COMMENT_S / 2)
            events.insert(0, b": keep-alive\n")
        return b"".join(events)

    def _take_change_events(self) -> list[bytes]:
        """Return an event for each change that the reader holds, reusing other streams' events."""
        shared_events = self._requests.work.events
        self._requests.work = _PageWork()  # A waiting stream must not keep the page in memory.
        events = []
        while (change := self._reader.take()) is not None:
            cache_key = change.key, change.cursor, self._has_values
            event = shared_events.get(cache_key)
            if event is None:
                data = event_data(self._document(change))
                event = shared_events[cache_key] = f"id: {change.cursor}\n".encode() + data
            events.append(event)
            self._sent_cursor = change.cursor
        return events

    def _document(self, change: ChangedRecord) -> dict[str, Any]:
        """Return the JSON data of the event for one changed key."""
        properties = self._node.view.buckets.properties_of_key(change.key)
        # Present the record as the reply to a get, to show the same values as a GET would.
        reply = Fetched(change.record, change.now_ms, replied=[], degraded=False, primaries=0)
        values = found_in(change.key, reply, properties).values
        key = change.key.partition(SEPARATOR)[2]
        text = text_of(key)
        document = {"key": text, "exists": bool(values)}
        if text.encode() != key:  # The escaped text could also be the name of another key.
            document["key_base64"] = base64.b64encode(key).decode()
        if self._has_values:
            document["values"] = [json_value(value) for value in values]
        return document

    def _end_with(self, error: DynamoError) -> bytes:
        self._is_ended = True
        return error_event(error)
