"""Pages of buckets and of keys.

The names of a page come from many partitions. A page is answered after a short while even if some
partitions are left, and the browser asks for the rest. So the node does no work for a page that
nobody looks at any more.
"""

from __future__ import annotations

from typing import Any

import trio

from dynamo_py.errors import InvalidRequest
from dynamo_py.http.console.requests import place_of
from dynamo_py.http.protocol.exchange import HttpRequest, HttpResponse, json_response
from dynamo_py.http.riak.names import key_of as key_bytes
from dynamo_py.http.serving.descriptions import DOCUMENT
from dynamo_py.http.serving.node_api import NodeApi
from dynamo_py.http.serving.resource import Resource, route
from dynamo_py.http.serving.server import HttpServer
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client.buckets import CountKeys, KeyCounts
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import bucket_prefix

ANSWER_S = 0.15
"""A page is answered after this time, with the names that were found by then."""
NAMES_MAX = 100
"""How many names a page has."""
AT_ONCE = 8
"""How many partitions are asked for buckets at the same time."""
PARTITION_DIGITS_MAX = 9
LISTINGS_MAX = 16
LISTING_S = 20.0
"""How many pages of buckets are kept, and for how long, to be completed or shown again."""
AFTER_BUCKET = b"\x01"
"""A bucket's name with this behind it sorts after all routing keys of the bucket."""


class _Listing:
    """One page of buckets, to which partitions are still being added."""

    def __init__(self, prefix: bytes, start: bytes, partitions: int, now_s: float) -> None:
        """``start`` is a routing key, after which the page begins."""
        self.waiting = [(partition, max(start, prefix)) for partition in range(partitions)]
        """What is left to be looked through: partitions, and from where on."""
        self.began_s = now_s
        self.patience_s = ANSWER_S
        self._partitions = partitions
        self._prefix = prefix
        self._names: list[bytes] = []
        """In order."""
        self._end: bytes | None = None
        """The routing key at which the page ends; None while it has room."""

    def add(self, partition: int, page: KeyCounts) -> None:
        """Add buckets of one partition, and note whether more of it may belong to the page."""
        new = {each.bucket.encode() for each in page.counts}
        names = sorted(new.union(self._names))
        self._names = [name for name in names if name.startswith(self._prefix)]
        if len(self._names) > NAMES_MAX:
            del self._names[NAMES_MAX:]
            self._end = self._names[-1] + AFTER_BUCKET
        start = page.next_start
        if start is None or not start.startswith(self._prefix):
            return
        if self._end is None or start < self._end:
            self.waiting.append((partition, start))

    def document(self) -> dict[str, Any]:
        """The names so far; once the page is complete, ``next`` is where the next one begins."""
        return {
            "buckets": [name.decode() for name in self._names],
            "looked": 1 - len(self.waiting) / self._partitions,
            "next": self._end.hex() if self._end is not None and not self.waiting else None,
        }


class Browser(Resource):
    """Lists buckets and keys through this node."""

    tag = "console"

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        super().__init__(node, server)
        self._monotonic = node.environment.clock.monotonic
        self._listings: dict[tuple[str | None, str, str], _Listing] = {}

    @route("GET", "/console/data/buckets", {200: DOCUMENT}, query="prefix cursor")
    async def console_buckets(self, request: HttpRequest) -> HttpResponse:
        """A page of buckets.

        It is complete once ``looked`` is 1; until then the browser has to ask for it again.
        """
        listing = self._listing(request)

        async def gather() -> None:
            while listing.waiting:
                partition, start = waiting = listing.waiting.pop()
                is_done = False
                try:
                    message = CountKeys(partition, start, names_only=True)
                    listing.add(partition, await self.ask(request, message, KeyCounts))
                    is_done = True
                finally:
                    if not is_done:
                        listing.waiting.append(waiting)

        before = set(listing.waiting)
        with trio.move_on_after(listing.patience_s):
            await in_parallel(gather, AT_ONCE)
        if before == set(listing.waiting):  # The node is under load: give it more time.
            listing.patience_s *= 2
        return json_response({"user": request.user, **listing.document()})

    def _listing(self, request: HttpRequest) -> _Listing:
        prefix, cursor = (request.query.get(name, "") for name in ("prefix", "cursor"))
        now_s, key = self._monotonic(), (request.user, prefix, cursor)
        kept = self._listings.pop(key, None)
        if kept is None or now_s - kept.began_s > LISTING_S:
            partitions = self.node.view.ring.partitions
            kept = _Listing(key_bytes(prefix), _from_hex(cursor), partitions, now_s)
        while len(self._listings) >= LISTINGS_MAX:
            del self._listings[next(iter(self._listings))]
        self._listings[key] = kept
        return kept

    @route("GET", "/console/data/keys", {200: DOCUMENT}, query="bucket prefix cursor")
    async def console_keys(self, request: HttpRequest) -> HttpResponse:
        """A page of keys.

        They are in the order of the ring.
        """
        bucket, prefix, cursor = (
            request.query.get(name, "") for name in ("bucket", "prefix", "cursor")
        )
        partitions = self.node.view.ring.partitions
        partition, start = _read_cursor(cursor)
        begin = bucket_prefix(bucket) + key_bytes(prefix)
        found: list[bytes] = []
        ends_s, at_once = self._monotonic() + ANSWER_S, 1
        while partition < partitions and len(found) < NAMES_MAX and self._monotonic() < ends_s:
            asked = range(partition, min(partition + at_once, partitions))
            for page in await self._scan(request, asked, begin, start, NAMES_MAX - len(found)):
                found += page.keys
                if page.next_start is not None:
                    start = page.next_start
                    break
                partition, start = partition + 1, b""
                if len(found) >= NAMES_MAX:
                    break
            at_once = min(2 * at_once, AT_ONCE)  # Most partitions have few keys of the bucket.
        return json_response(
            {
                "keys": [place_of(key)["key"] for key in found],
                "looked": partition / partitions,
                "next": f"{partition}.{start.hex()}" if partition < partitions else None,
            }
        )

    async def _scan(
        self, request: HttpRequest, partitions: range, begin: bytes, start: bytes, limit: int
    ) -> list[ScanPage]:
        """A page of each partition's keys. In the first one it begins at ``start``."""
        pages: dict[int, ScanPage] = {}
        waiting = iter(partitions)

        async def ask() -> None:
            partition = next(waiting)
            after = start if partition == partitions[0] else b""
            digest = self.node.view.client_digest
            message = Scan(partition, begin, after, limit, Quorum(), digest)
            pages[partition] = await self.ask(request, message, ScanPage)

        await in_parallel(ask, len(partitions))
        return [pages[partition] for partition in partitions]


def _read_cursor(cursor: str) -> tuple[int, bytes]:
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
