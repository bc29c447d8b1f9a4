"""Pushes the readable records of a partition that has malformed pages to another replica.

Anti-entropy cannot do that, because it needs a Merkle tree of the whole partition. A scan ends at a
malformed page, and can continue only from a key behind that page. The other replica has nearly the
same keys, so its keys divide the partition into short ranges. Each range is read from both ends.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ANSWER_S, send, wait_reply
from dynamo_py.background.repair.anti_entropy.exchange import LISTING_S, PAGE_ROWS, PUSHES_MAX
from dynamo_py.storage.engine import ABOVE_ALL, DamagedStore, KeyRange, Space
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.peer.replicas import GetPage, Page, ReplicaAcks, ReplicaPut, ReplicaPuts

Row = tuple[bytes, bytes]


def readable_rows(store: RowStore, partition: int, low: bytes, high: bytes) -> Iterator[Row]:
    """Yield the records in a range, except between its first and its last malformed page."""
    for is_reversed in (False, True):
        within = KeyRange(low, high, is_reversed)
        start: bytes | None = b""
        try:
            while start is not None:
                # Read one row at a time. A longer scan would fail as a whole, and hide the rows
                # before the damage.
                page = store.scan(Space.RECORDS, partition, start, 1, within)
                yield from page.rows
                start = page.next_start
        except DamagedStore:
            continue  # Read the rest from the other end.
        return


async def push_readable(
    context: BackgroundContext, store: RowStore, partition: int, peer: bytes
) -> None:
    """Send ``peer`` each readable record of the partition that differs from its own.

    Return when it has committed them. Raises `DynamoError`.
    """
    peers = context.peers
    view = context.view()
    digest = view.placement.digest(partition)

    async def push(low: bytes, high: bytes, known: Row | None) -> None:
        """Push the records in a range, except for the row ``known`` that the peer has."""
        for key, record in readable_rows(store, partition, low, high):
            if (key, record) != known:
                puts = ReplicaPuts([ReplicaPut(partition, key, digest, record, is_repair=True)])
                await wait_reply(send(peers, view, peer, puts, wait_s=ANSWER_S), ReplicaAcks)

    start: bytes | None = b""
    # Each range starts at one of the peer's rows, and ends before its next row.
    low = b""
    known: Row | None = None
    with peers.in_flight.work_on(partition):
        while start is not None:
            asked = GetPage(partition, digest, b"", start, PAGE_ROWS, bare=False, patient=True)
            page = await wait_reply(send(peers, view, peer, asked, wait_s=LISTING_S), Page)
            for number, (key, record) in enumerate(page.rows):
                if number % PUSHES_MAX == 0:
                    await context.throttle.permit()
                await push(low, key, known)
                low = key
                known = (key, record)
            start = page.next_start
        await push(low, ABOVE_ALL, known)
