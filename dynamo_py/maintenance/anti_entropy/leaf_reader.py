"""Reads the records in some leaves of a partition's hash tree, for `GetLeaves` and for exchanges.

No index says which keys a leaf has, so the partition is scanned in key order, a page in each
permit of background work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Container
from functools import partial

import msgspec
import trio

from dynamo_py.causality import Context, decode_record, encode_context
from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.net.links.link import OnReply
from dynamo_py.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.trees.hash_tree import LEAVES, digest_of, leaf_of
from dynamo_py.storage.engine import ALL_KEYS
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import GetLeaves, LeafRow, Leaves

PAGE_ROWS = 200
"""Rows scanned with one permit."""
WAITING_MAX = 64
"""Requests in one queue; one more is refused."""
PAGES_MAX = 50
"""Pages scanned for one answer: some seconds at the throttle's lowest rate."""
ROWS_MAX = 2000
"""Rows in one answer: some 150 KiB."""


class LeafRange(msgspec.Struct, frozen=True):
    """The keys of some leaves of a partition after ``start``, up to ``end`` (None: the last)."""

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
    """Pass each key and record of ``asked`` to ``take``, until that returns True.

    ``wait_permit`` waits until the next page may be scanned. Stops after `PAGES_MAX` pages. Returns
    the last key scanned, or None when the whole range was. Damaged records are left out.
    """
    start: bytes | None = asked.start
    within = ALL_KEYS.until(asked.end)
    for _ in range(PAGES_MAX):
        if start is None:
            break
        await wait_permit()
        page = replica.scan(asked.partition, start, PAGE_ROWS, within)
        for key, record in page.rows:
            if leaf_of(key) in asked.leaves and take(key, record):
                return key
        start = page.next_start
    return start


WaitPermit = Callable[[], Awaitable[None]]
Reading = Callable[[WaitPermit], Awaitable[Message]]
"""Reads an answer, a permit for each page."""


class _Queue:
    """Requests that are answered one after the other."""

    def __init__(self, wait_permit: WaitPermit) -> None:
        self.wait_permit = wait_permit
        self.waiting: deque[tuple[Reading, OnReply]] = deque()
        self.added = trio.Event()


class LeafReader:
    """Answers other nodes' `GetLeaves`, and other requests that read in the background.

    Answers one request at a time, while `run` runs. Urgent ones have a queue of their own, and do
    not ask the throttle.
    """

    def __init__(self, replica: Replica, throttle: Throttle, on_unexpected: OnUnexpected) -> None:
        self._replica = replica
        self._throttled = _Queue(throttle.permit)
        self._urgent = _Queue(trio.lowlevel.checkpoint)
        self._on_unexpected = on_unexpected

    def answer(self, asked: GetLeaves, reply: OnReply) -> None:
        """Call ``reply`` with the answer later. Raises `Overloaded`."""
        queue = self._urgent if asked.urgent else self._throttled
        self._add(queue, partial(self._list, asked), reply)

    def answer_later(self, read: Callable[[], Message], reply: OnReply) -> None:
        """Call ``reply`` with what ``read`` returns or raises, with a permit of its own.

        Raises `Overloaded`.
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
        """Answer until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve, self._throttled)
            nursery.start_soon(self._serve, self._urgent)

    async def _serve(self, queue: _Queue) -> None:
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
                reply(refusal())
                self._on_unexpected(error)
            else:
                reply(answer)

    async def _list(self, asked: GetLeaves, wait_permit: WaitPermit) -> Leaves:
        unmet = {digest: index for index, digest in enumerate(asked.known)}
        rows: list[LeafRow] = []

        def take(key: bytes, record: bytes) -> bool:
            digest = digest_of(key, record)
            if unmet.pop(digest, None) is None:
                rows.append(LeafRow(key, _context_of(record), digest))
            return len(rows) >= ROWS_MAX

        leaves = frozenset(asked.leaves) or range(LEAVES)
        wanted = LeafRange(asked.partition, leaves, asked.start, asked.end)
        reached = await read_leaves(self._replica, wait_permit, wanted, take)
        return Leaves(rows, sorted(unmet.values()), reached)


def _context_of(record: bytes) -> bytes:
    return encode_context(Context(decode_record(record).vector))
