"""Reads the records that belong to given leaves of a partition's Merkle tree.

This is used by this node's own anti-entropy exchanges, and to answer other nodes' `GetLeaves`
requests. There is no index from a leaf to its keys, so the partition is scanned in key order, one
page per throttle permit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Container
from functools import partial

import msgspec
import trio

from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import Context, decode_record, encode_context
from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.storage.engine import ALL_KEYS, Space
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.trees.hash_tree import LEAVES, digest_of, leaf_of
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import GetLeaves, LeafRow, Leaves

PAGE_ROWS = 200
"""Number of rows scanned per throttle permit."""
WAITING_MAX = 64
"""Maximum number of requests in one queue. Further requests are rejected."""
PAGES_MAX = 50
"""Maximum number of pages scanned for one reply. That takes seconds at the throttle's lowest
rate."""
ROWS_MAX = 2000
"""Maximum number of rows in one reply (about 150 KiB)."""


class LeafRange(msgspec.Struct, frozen=True):
    """The keys of a partition that are in ``leaves``, after ``start`` and up to ``end``.

    If ``end`` is None, the range extends to the end of the partition.
    """

    partition: int
    leaves: Container[int]
    start: bytes
    end: bytes | None


async def read_leaves(
    replica: Replica,
    wait_permit: Callable[[], Awaitable[None]],
    asked: LeafRange,
    take: Callable[[bytes, bytes], bool],
) -> bytes | None:
    """Call ``take`` with each key and record in the range ``asked``, until ``take`` returns True.

    ``wait_permit`` is awaited before each page, and the scan stops after `PAGES_MAX` pages. Damaged
    records are skipped. Return the last key that was scanned, or None if the whole range was
    scanned.
    """
    start: bytes | None = asked.start
    within = ALL_KEYS.until(asked.end)
    for _ in range(PAGES_MAX):
        if start is None:
            break
        await wait_permit()
        await replica.prefetch.page(Space.RECORDS, asked.partition, start, PAGE_ROWS, within)
        page = replica.scan(asked.partition, start, PAGE_ROWS, within)
        for key, record in page.rows:
            if leaf_of(key) in asked.leaves and take(key, record):
                return key
        start = page.next_start
    return start


WaitPermit = Callable[[], Awaitable[None]]
Reading = Callable[[WaitPermit], Awaitable[Message]]
"""A function that reads the data for a reply, and awaits its argument before each page."""


class _Queue:
    """A queue of requests that are answered one at a time."""

    def __init__(self, wait_permit: WaitPermit) -> None:
        self.wait_permit = wait_permit
        self.waiting: deque[tuple[Reading, OnReply]] = deque()
        self.added = trio.Event()


class LeafReader:
    """Answers `GetLeaves` and other requests from peers that read records as background work.

    Requests are answered one at a time, and only while `run` is running. Urgent requests have a
    separate queue and bypass the throttle.
    """

    def __init__(self, replica: Replica, throttle: Throttle, on_unexpected: OnUnexpected) -> None:
        self._replica = replica
        self._throttled = _Queue(throttle.permit)
        self._urgent = _Queue(trio.lowlevel.checkpoint)
        self._on_unexpected = on_unexpected

    def answer(self, asked: GetLeaves, reply: OnReply) -> None:
        """Queue the request, and call ``reply`` later. Raises `Overloaded` if the queue is full."""
        queue = self._urgent if asked.urgent else self._throttled
        self._add(queue, partial(self._list, asked), reply)

    def answer_later(self, read: Callable[[], Message], reply: OnReply) -> None:
        """Queue a call of ``read``, which runs after getting its own throttle permit.

        ``reply`` is called with the result, or with the error that ``read`` raises. Raises
        `Overloaded` if the queue is full.
        """

        async def read_in_turn(wait_permit: WaitPermit) -> Message:
            await wait_permit()
            return read()

        self._add(self._throttled, read_in_turn, reply)

    def _add(self, queue: _Queue, reading: Reading, reply: OnReply) -> None:
        if len(queue.waiting) >= WAITING_MAX:
            raise Overloaded(f"{len(queue.waiting)} background reads are waiting already")
        queue.waiting.append((reading, reply))
        queue.added.set()

    async def run(self) -> None:
        """Answer queued requests until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve, self._throttled)
            nursery.start_soon(self._serve, self._urgent)

    async def _serve(self, queue: _Queue) -> None:
        """Answer the requests in ``queue`` one after another, until cancelled."""
        while True:
            if not queue.waiting:
                queue.added = trio.Event()
                await queue.added.wait()
            reading, reply = queue.waiting.popleft()
            try:
                answer = await reading(queue.wait_permit)
            except DynamoError as error:
                reply(error)
            except Exception as error:
                # This is a bug. Give the peer a generic error, and report the real one locally.
                reply(refusal())
                self._on_unexpected(error)
            else:
                reply(answer)

    async def _list(self, asked: GetLeaves, wait_permit: WaitPermit) -> Leaves:
        """Compare this node's records in the requested leaves with the sender's digests.

        The reply lists the records whose digests the sender lacks, and the indices of the sender's
        digests that match no record here.
        """
        unmatched = {digest: index for index, digest in enumerate(asked.known)}
        rows: list[LeafRow] = []

        def take(key: bytes, record: bytes) -> bool:
            digest = digest_of(key, record)
            if unmatched.pop(digest, None) is None:
                rows.append(LeafRow(key, _context_of(record), digest))
            return len(rows) >= ROWS_MAX

        leaves = frozenset(asked.leaves) or range(LEAVES)  # An empty list means all leaves.
        wanted = LeafRange(asked.partition, leaves, asked.start, asked.end)
        reached = await read_leaves(self._replica, wait_permit, wanted, take)
        return Leaves(rows, sorted(unmatched.values()), reached)


def _context_of(record: bytes) -> bytes:
    return encode_context(Context(decode_record(record).vector))
