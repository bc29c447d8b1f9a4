"""Lists the rows that a request to a replica reads, and the requests that it must not overtake.

The rows are loaded in advance, so that the request's handler does not wait for the disk. A get or
put with a ``ballot`` belongs to Paxos. A *fence* is the strictest order, and so is the default.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from dynamo_py.config import PARTITIONS_MAX
from dynamo_py.requests.feed.listing import LISTED_PARTITIONS_MAX, SCANNED_ROWS
from dynamo_py.server.peers.exchange_requests import RECORDS_MAX
from dynamo_py.storage.engine import ALL_KEYS, KeyAddress, Space, with_prefix
from dynamo_py.storage.prefetch import PageRead
from dynamo_py.storage.replica.change_log.entries import EntryStore
from dynamo_py.storage.replica.paging import COUNTED_ROWS, keys_of, limit_of
from dynamo_py.wire.bitmaps import bitmap_of, members_of
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.changes import PAGE_KEYS_MAX
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import GetRecords
from dynamo_py.wire.peer.ballots import Chosen
from dynamo_py.wire.peer.change_log import GetLogEntries, ListChanges, ReadStates
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.peer.regions import RegionPuts
from dynamo_py.wire.peer.replicas import (
    AskHintsHeld,
    CountShare,
    GetArc,
    GetPage,
    HandOff,
    ReplicaGets,
    ReplicaPuts,
)
from dynamo_py.wire.peer.roster import OfferRecords
from dynamo_py.wire.peer.tombstones import Collect, CollectBatch, InspectBatch, InspectKeys
from dynamo_py.wire.peer.transfers import AskLosses, GetHistories, ShareDisplaced


class RequestOrder(Enum):
    """The earlier requests for which a request waits."""

    GET = auto()
    """None."""
    MERGE = auto()
    """None, because merges commute."""
    PAXOS = auto()
    """Fences, which include promises, and Paxos requests for the same keys."""
    READ = auto()
    """Merges, Paxos requests and fences."""
    FENCE = auto()
    """The same as `READ`, but later requests wait for it. This is safe for any request."""


class ReadNeeds(NamedTuple):
    """Everything that a request waits for."""

    order: RequestOrder
    records: Sequence[KeyAddress] = ()
    pages: Sequence[PageRead] = ()


def needs_of(asked: Message, log: EntryStore) -> ReadNeeds:
    """Return the needs of a request, which has not been validated yet."""
    try:
        return _needs_of(asked, log)
    except Exception:  # Raising would close the link. The handler meets the same problem.
        return ReadNeeds(RequestOrder.FENCE)


def _needs_of(asked: Message, log: EntryStore) -> ReadNeeds:
    match asked:
        case ReplicaGets(gets=gets):
            order = RequestOrder.PAXOS if gets and gets[0].ballot else RequestOrder.GET
            return ReadNeeds(order, [(get.partition, get.key) for get in gets])
        case ReplicaPuts(puts=puts):
            order = RequestOrder.PAXOS if puts and puts[0].ballot else RequestOrder.MERGE
            # Hints are not stored among the partition's records, so nothing is loaded for them.
            return ReadNeeds(order, [(p.partition, p.key) for p in puts if p.hinted_for is None])
        case OfferRecords():
            return ReadNeeds(RequestOrder.GET, [(put.partition, put.key) for put in asked.puts])
        case GetHistories() | ShareDisplaced() | AskLosses() | AskHintsHeld():
            return ReadNeeds(RequestOrder.GET)
        case Chosen():
            # Each row starts with its partition and its key, here and in `RegionPuts`.
            return ReadNeeds(RequestOrder.PAXOS, [each[:2] for each in asked.records])
        case HandOff():
            return ReadNeeds(RequestOrder.MERGE, [(asked.partition, asked.key)])
        case RegionPuts():
            return ReadNeeds(RequestOrder.MERGE, [row[:2] for row in asked.rows])
        case Collect():
            return ReadNeeds(RequestOrder.FENCE, [(asked.partition, row.key) for row in asked.rows])
        case CollectBatch():
            rows = [(each.partition, row.key) for each in asked.partitions for row in each.rows]
            return ReadNeeds(RequestOrder.FENCE, rows[:RECORDS_MAX])
        case InspectBatch():
            return ReadNeeds(RequestOrder.READ, asked.addresses()[:RECORDS_MAX])
        case GetRecords() | InspectKeys():
            keys = asked.keys[:RECORDS_MAX]
            return ReadNeeds(RequestOrder.READ, [(asked.partition, key) for key in keys])
        case ReadStates():
            return ReadNeeds(RequestOrder.READ, asked.keys[:PAGE_KEYS_MAX])
        case GetPage():
            within = keys_of(asked).after(asked.start)
            limit = limit_of(asked)
            pages = [PageRead(Space.RECORDS, asked.partition, within, limit)]
        case CountKeys():
            within = ALL_KEYS.after(asked.start)
            pages = [PageRead(Space.RECORDS, asked.partition, within, COUNTED_ROWS)]
        case GetLogEntries():
            pages = log.pages_after(asked.partition, asked.after)
        case ListChanges():
            pages = list(islice(_listed_pages(asked, log), LISTED_PARTITIONS_MAX))
        case GetEntries() | GetArc() | CountShare():
            pages = []  # Each of its reads depends on the previous read.
        case _:
            return ReadNeeds(RequestOrder.FENCE)
    return ReadNeeds(RequestOrder.READ, (), pages)


def _listed_pages(asked: ListChanges, log: EntryStore) -> Iterator[PageRead]:
    """Yield the pages that a listing for the change feed will probably read.

    For an *unscanned* partition, the reader still needs the existing keys, so these are records.
    For any other partition, they are the entries of its change log after the time ``since``.
    ``asked.offset`` is the position at which the previous listing stopped.
    """
    offset = asked.offset
    unscanned = set(asked.unscanned)
    rows = min(asked.limit, PAGE_KEYS_MAX)
    # Each item is a partition, its placement digest (not used here), and its time `since`.
    listed: Iterable[tuple[int, int, int]] = asked.partitions
    if (arc := asked.arc) and not arc.is_unscanned:
        # The request names a range of partitions. Only those with new changes will be read.
        wanted = bitmap_of(range(arc.first, min(arc.stop, PARTITIONS_MAX)))
        listed = ((at, 0, arc.since) for at in members_of(wanted & log.changed_since(arc.since)))
    for partition, _, since in listed:
        is_resumed = partition == offset.partition
        if partition in unscanned:
            within = with_prefix(asked.prefix).after(offset.key if is_resumed else b"")
            yield PageRead(Space.RECORDS, partition, within, rows)
            # The listing reaches later partitions only if partitions are small.
            rows = max(SCANNED_ROWS, rows // 2)
        else:
            # In the resumed partition, all changes up to `offset.floor` have been returned.
            yield from log.pages_after(partition, max(since, offset.floor) if is_resumed else since)
