"""Paginated listings of buckets, keys and index matches for the console.

One page of names is collected from many partitions. The node responds after a short time even if it
has not read all of them, and the browser then asks for the rest. As a result, the node stops
working on a page as soon as the user leaves it.

One reply can cover an *arc* of consecutive partitions. ``further`` is the number of partitions
after the first that a request may cover, or that a reply has covered. In a response, ``looked`` is
the share of the partitions that have been read.
"""

from __future__ import annotations

from typing import Any

import trio
from msgspec.structs import replace

from dynamo_py.client.scans.scan_ranges import GROUP_END, scan_range
from dynamo_py.client.scans.scanned import Found
from dynamo_py.client.scans.whole_buckets import records_in
from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.server.http.changes import feed_response
from dynamo_py.server.http.console.records import row
from dynamo_py.server.http.console.requests import bucket_and_key
from dynamo_py.server.http.protocol.exchange import HttpRequest, HttpResponse, json_response
from dynamo_py.server.http.riak.names import key_of, view_of
from dynamo_py.server.http.scans import finding_for
from dynamo_py.server.http.serving.descriptions import DOCUMENT, EVENTS
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.parameters import is_chosen
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_bucket
from dynamo_py.server.http.serving.server import HttpServer
from dynamo_py.wire.client.buckets import CountKeys, KeyCounts
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import SEPARATOR, bucket_prefix

ANSWER_S = 0.15
"""Time after which the node responds with the names that it has found so far."""
NAMES_MAX = 100
"""Maximum number of names on one page."""
ROWS_MAX = 50
"""Number of keys after which a page with values ends."""
MATCHES_BYTES_MAX = 4 * 1024 * 1024
"""Total size of records after which a page of an index query ends."""
PARTITIONS_IN_FLIGHT_MAX = 8
"""Maximum number of partitions that are queried concurrently."""
PARTITION_DIGITS_MAX = 9
LISTINGS_MAX = 16
LISTING_S = 20.0
"""How long a page of buckets is cached after its last progress, so that later requests can complete
or reuse it. The cache holds up to `LISTINGS_MAX` pages."""
AFTER_BUCKET = b"\x01"
"""Appending this byte to a bucket's name gives a key that sorts after all of its routing keys."""


class _Listing:
    """One page of bucket names, which is built up from the replies of all partitions."""

    def __init__(self, prefix: bytes, start: bytes, partitions: int, now_s: float) -> None:
        """The page starts after the routing key ``start``."""
        self.waiting = dict.fromkeys(range(partitions), max(start, prefix))
        """The key from which to continue each unfinished partition. A partition stays here while
        it is being read, because concurrent requests share the page."""
        self.advanced_s = now_s
        self.time_limit_s = ANSWER_S
        self._partitions = partitions
        self._prefix = prefix
        self._names: list[bytes] = []
        """The bucket names found so far, sorted."""
        self._end: bytes | None = None
        """The routing key at which the page ends, or None while the page is not full."""

    def add(self, partition: int, asked_start: bytes, page: KeyCounts) -> None:
        """Merge one partition's buckets into the page, and record where to continue reading.

        ``page`` is the reply to a request that began after the routing key ``asked_start``. A
        partition stays in `waiting` only if it may have more buckets for this page.
        """
        if self.waiting.get(partition) != asked_start:
            return  # A concurrent request has already added these buckets.
        arc = range(partition, partition + 1 + page.further)
        covered = [each for each in arc if self.waiting.get(each) == asked_start]
        for each in covered:
            del self.waiting[each]
        new = {each.bucket.encode() for each in page.counts}
        names = sorted(new.union(self._names))
        self._names = [name for name in names if name.startswith(self._prefix)]
        if len(self._names) > NAMES_MAX:
            del self._names[NAMES_MAX:]
            self._end = self._names[-1] + AFTER_BUCKET
        start = page.next_start
        # These partitions are finished if they have no more keys with the prefix.
        if start is None or not start.startswith(self._prefix):
            return
        # Buckets beyond the end of a full page belong to the next page.
        if self._end is None or start < self._end:
            self.waiting |= dict.fromkeys(covered, start)

    def document(self) -> dict[str, Any]:
        """Return the names found so far, as a JSON document.

        Once the page is complete, ``next`` is the cursor for the following page, if there is one.
        """
        return {
            "buckets": [name.decode() for name in self._names],
            "looked": 1 - len(self.waiting) / self._partitions,
            "next": self._end.hex() if self._end is not None and not self.waiting else None,
        }


class Browser(Resource):
    """The console's routes that list buckets and keys."""

    tag = "console"

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        super().__init__(node, server)
        self._monotonic = node.environment.clock.monotonic
        self._listings: dict[tuple[str | None, str, str], _Listing] = {}

    @route("GET", "/console/data/buckets", {200: DOCUMENT}, query="prefix cursor")
    async def console_buckets(self, request: HttpRequest) -> HttpResponse:
        """List one page of buckets.

        The page is complete when ``looked`` is 1. Until then, the browser must repeat the request.
        """
        listing = self._listing(request)
        waiting_before = dict(listing.waiting)
        partitions = view_of(self.node).ring.partitions
        arc_length = max(1, partitions // PARTITIONS_IN_FLIGHT_MAX)
        arc_starts = iter(range(0, partitions, arc_length))

        # The ring is split into arcs, and each of the concurrent tasks reads one of them.
        async def read_arc() -> None:
            first = next(arc_starts, partitions)  # A small ring has fewer arcs than tasks.
            stop = first + arc_length
            for partition in range(first, stop):
                while (start := listing.waiting.get(partition)) is not None:
                    # One request can cover several partitions only from the same key.
                    next_has_same_start = listing.waiting.get(partition + 1) == start
                    further = stop - partition - 1 if next_has_same_start else 0
                    message = CountKeys(partition, start, names_only=True, further=further)
                    listing.add(partition, start, await self.ask(request, message, KeyCounts))

        with trio.move_on_after(listing.time_limit_s):
            await in_parallel(read_arc, PARTITIONS_IN_FLIGHT_MAX)
        if waiting_before != listing.waiting:
            listing.advanced_s = self._monotonic()
        elif waiting_before:  # No progress, so allow the busy node more time.
            listing.time_limit_s *= 2
        return json_response({"user": request.user, **listing.document()})

    def _listing(self, request: HttpRequest) -> _Listing:
        """Return the cached page for this request or a new page, and mark it as recently used."""
        prefix = request.query.get("prefix", "")
        cursor = request.query.get("cursor", "")
        now_s = self._monotonic()
        key = (request.user, prefix, cursor)
        listing = self._listings.pop(key, None)
        if listing is None or now_s - listing.advanced_s > LISTING_S:
            partitions = view_of(self.node).ring.partitions
            listing = _Listing(key_of(prefix), _from_hex(cursor), partitions, now_s)
        # Each use reinserts a page, so the first entry is the least recently used.
        while len(self._listings) >= LISTINGS_MAX:
            del self._listings[next(iter(self._listings))]
        self._listings[key] = listing
        return listing

    @route("GET", "/console/data/keys", {200: DOCUMENT}, query="bucket prefix cursor")
    async def console_keys(self, request: HttpRequest) -> HttpResponse:
        """List one page of keys.

        The keys are ordered by partition, following the ring. In a sorted bucket, each group is
        listed once, as its name and a ``/``, unless the prefix lies within one group.
        """
        pages, position = await self._walk(request, NAMES_MAX, with_records=False)
        keys = [bucket_and_key(key)["key"] for page in pages for key in page.keys]
        return json_response({"keys": keys, **position})

    @route("GET", "/console/data/changes", {200: EVENTS}, query="bucket prefix cursor values")
    async def console_changes(self, request: HttpRequest) -> HttpResponse:
        """Stream the changes to a bucket.

        The bucket is in the query, because a browser cannot send a name such as ``..`` in a path.
        """
        bucket = bucket_prefix(request.query.get("bucket", ""))
        return await feed_response(self.node, request, bucket)

    @route("GET", "/console/data/rows", {200: DOCUMENT}, query="bucket prefix reverse cursor")
    async def console_rows(self, request: HttpRequest) -> HttpResponse:
        """List one page of keys, each with the start of its value.

        Within a group of a sorted bucket, the keys are in ascending or descending order.
        """
        pages, position = await self._walk(request, ROWS_MAX, with_records=True)
        properties = view_of(self.node).buckets.properties_of(request.query["bucket"])

        def rows() -> list[dict[str, Any]]:
            return [
                row(key, record, properties, page.now_ms)
                for page in pages
                for key, record in zip(page.keys, records_in(page), strict=True)
            ]

        return json_response({"rows": await self.node.environment.offload(rows), **position})

    @route(
        "GET",
        "/console/data/find",
        {200: DOCUMENT},
        query="bucket field value from to prefix reverse cursor timeout",
    )
    async def console_find(self, request: HttpRequest) -> HttpResponse:
        """List one page of the keys that match an index query, each with the start of its value."""
        bucket = bucket_prefix(request.query.get("bucket", ""))
        check_bucket(request.query["bucket"], self.node, request)
        properties = view_of(self.node).buckets.properties_of_key(bucket)
        finding = finding_for(self.node, request, bucket, show=lambda found: found, limit=ROWS_MAX)
        matches: list[Found] = []
        async for found in finding:
            matches.append(found)
            if sum(len(each.record) for each in matches) >= MATCHES_BYTES_MAX:
                break

        def rows() -> list[dict[str, Any]]:
            return [
                row(bucket + each.key, each.record, properties, each.now_ms) for each in matches
            ]

        return json_response(
            {
                "rows": await self.node.environment.offload(rows),
                "next": finding.cursor,
                "degraded": finding.degraded,
                "warning": finding.warning,
            }
        )

    async def _walk(
        self, request: HttpRequest, keys_max: int, *, with_records: bool
    ) -> tuple[list[ScanPage], dict[str, Any]]:
        """Read the request's range from its cursor until there are enough keys or time is up.

        Returns the pages, and the fields that tell the browser how to continue.
        """
        query = request.query
        view = view_of(self.node)
        bucket = bucket_prefix(query.get("bucket", ""))
        prefix = key_of(query.get("prefix", ""))
        asked = scan_range(bucket, prefix, reverse=is_chosen(query, "reverse"))
        partition, start = _read_cursor(query.get("cursor", ""))
        end = view.ring.partitions
        if asked.is_in_group:  # All keys of a group are in one partition.
            partition = view.partition_of(asked.prefix)
            end = partition + 1
        # A listing of the keys of a sorted bucket shows each group as one entry, like a folder.
        lists_groups = is_sorted(bucket) and not (asked.is_in_group or with_records)
        # This is a template. Each request sets its own partition, start and limit.
        scan = Scan(0, asked.prefix, b"", 0, Quorum(), view.client_digest)
        scan = replace(scan, with_records=with_records, reverse=asked.reverse)
        pages: list[ScanPage] = []
        deadline_s = self._monotonic() + ANSWER_S
        concurrency = 1
        wanted = keys_max
        while partition < end and wanted > 0 and self._monotonic() < deadline_s:
            first = replace(scan, partition=partition, start=start, limit=wanted)
            count = min(concurrency, end - partition)
            for scanned in await self._scan(request, first, count, end):
                page = _groups_in(scanned) if lists_groups else scanned
                pages.append(page)
                wanted -= len(page.keys)
                # If this partition has more keys, they come next. The pages of later partitions are
                # then discarded, and read again later.
                if page.next_start is not None:
                    start = page.next_start
                    break
                partition += 1 + page.further
                start = b""
                if wanted <= 0:
                    break
            # Most partitions hold only a few keys of the bucket, so read more of them in the next
            # round, unless a single page already covers several.
            concurrency = 1 if page.further else min(2 * concurrency, PARTITIONS_IN_FLIGHT_MAX)
        return pages, {
            "looked": partition / end,
            "next": f"{partition}.{start.hex()}" if partition < end else None,
            "degraded": any(page.degraded for page in pages),
        }

    async def _scan(
        self, request: HttpRequest, first: Scan, count: int, end: int
    ) -> list[ScanPage]:
        """Read the page ``first``, and the first pages of the next ``count - 1`` partitions.

        The last page may also cover further partitions before ``end``.
        """
        pages: dict[int, ScanPage] = {}
        offsets = iter(range(count))

        async def ask() -> None:
            offset = next(offsets)
            start = b"" if offset else first.start
            message = replace(first, partition=first.partition + offset, start=start)
            # `start` would apply to all covered partitions, so only a first page can cover more.
            if offset == count - 1 and not start:
                message = replace(message, further=end - message.partition - 1)
            pages[offset] = await self.ask(request, message, ScanPage)

        await in_parallel(ask, count)
        return [pages[offset] for offset in range(count)]


def _groups_in(page: ScanPage) -> ScanPage:
    """Replace the keys of each group by the group's prefix, and skip the rest of the last group."""
    groups = list(dict.fromkeys(map(_group_of, page.keys)))
    start = page.next_start
    if start is not None and groups and groups[-1].endswith(GROUP_END):
        size_left = KEY_BYTES_MAX - len(groups[-1].partition(SEPARATOR)[2])
        # A scan begins after `start`, so continue after the greatest key that the group can have.
        last_possible_key = groups[-1] + b"\xff" * size_left
        start = max(start, last_possible_key)
    return replace(page, keys=groups, next_start=start)


def _group_of(routing: bytes) -> bytes:
    """Return the prefix of a routing key's group, or the whole key if it contains no ``/``."""
    end = routing.find(GROUP_END, routing.index(SEPARATOR))
    return routing if end < 0 else routing[: end + 1]


def _read_cursor(cursor: str) -> tuple[int, bytes]:
    """Split a cursor of the form ``PARTITION.HEX`` into its partition and its start key."""
    partition, _, start = (cursor or "0.").partition(".")
    if not partition.isdecimal() or len(partition) > PARTITION_DIGITS_MAX:
        raise _no_cursor()
    return int(partition), _from_hex(start)


def _from_hex(cursor: str) -> bytes:
    try:
        return bytes.fromhex(cursor)
    except ValueError:
        raise _no_cursor() from None


def _no_cursor() -> InvalidRequest:
    return InvalidRequest("not a cursor: pass the one of the page before")
