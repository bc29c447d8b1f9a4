"""Handles the requests that coordinators and other nodes send to this node's replicas.

This module is independent of links and frames. `ReplicaRequests.answer` takes a message, and calls
``reply`` exactly once with the result or an error. It does so either immediately, or after a
commit, a listing or a barrier has finished.

Each request carries a placement digest, a hash of the token owners from which the sender derived
the partition's primaries. If this node's digest differs, it does not execute the request and
replies with `OtherPlacement`. Nodes that disagree about the primaries can therefore never
acknowledge the same write.

A replica is *voting* if it is in sync, and so counts towards quorums. A get or put with a
``ballot`` belongs to Paxos, in a strong bucket. A *cut* is a consistent snapshot for a backup.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from dynamo_py.causality.bare_records import bare_record
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import (
    Damaged,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    StorageError,
    WrongState,
    only_replica_damaged,
)
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.raw_records import covers_strong_keys
from dynamo_py.requests.cuts.requests import SnapshotRequests
from dynamo_py.requests.strong.ballots import Proposal
from dynamo_py.requests.strong.requests import AcceptorRequests
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.server.dispatch import NodeHandler, NodeHandlers, one_table
from dynamo_py.server.peers.arc_reading import ArcReader
from dynamo_py.server.peers.exchange_requests import ExchangeRequests
from dynamo_py.storage.engine import DamagedStore, KeyRange, with_prefix
from dynamo_py.storage.replica.index.entries import key_of_entry
from dynamo_py.storage.replica.index.index import ENTRY_RECORDS_BYTES_MAX, Index, part_id_of
from dynamo_py.storage.replica.paging import count_keys, keys_of, page_reader
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.bitmaps import bitmap_of
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.anti_entropy import GetLeaves, GetRoots, GetRootSums
from dynamo_py.wire.peer.ballots import AskPromises, GetBallots
from dynamo_py.wire.peer.index import Entries, GetEntries
from dynamo_py.wire.peer.membership import ClaimActors
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    AskHintsHeld,
    CountShare,
    GetArc,
    GetPage,
    HandOff,
    HintsHeld,
    OtherPlacement,
    Page,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecord,
    ReplicaRecords,
)
from dynamo_py.wire.peer.roster import ShareRoster
from dynamo_py.wire.peer.tombstones import AskWatermark

NAMED_MAX = 5
"""Maximum number of unreachable members that an error message lists."""
ANY_PLACEMENT = 0
"""A placement digest that skips the check, to access this node's replica regardless of which nodes
are the primaries."""


def not_serving_yet(view: ClusterView | None = None) -> NodeUnavailable:
    """Return the error for a newly started node that has not yet verified that its data is current.

    If ``view`` is given, the message names the members that the node is waiting for. It does not
    suggest removing them, because after a restart of the whole cluster they may be back shortly.
    """
    missing = sorted(map(view.name_of, view.local_nodes.keys() - view.up)) if view else []
    more = f" and {len(missing) - NAMED_MAX} more" if len(missing) > NAMED_MAX else ""
    advice = f"wait for {', '.join(missing[:NAMED_MAX])}{more}, or start them if they are down"
    share = "enough" if view and view.members.has_neighbourhoods else "a majority"
    return NodeUnavailable(
        f"this node has just started, and has not heard from {share} of the members yet: "
        + (advice if missing else "try again in a moment"),
        outcome="not_applied",
    )


class ReplicaRequests:
    """Handles reads, writes and maintenance requests for this node's replicas."""

    def __init__(
        self,
        replica: Replica,
        in_sync_replicas: InSyncReplicas,
        view: Callable[[], ClusterView],
        *,
        is_durable: bool,
        has_transactions: Callable[[], bool],
        exchanges: ExchangeRequests | None,
        ballots: AcceptorRequests | None,
        index: Index | None,
        snapshots: SnapshotRequests | None,
    ) -> None:
        """The arguments from ``exchanges`` to ``snapshots`` each handle one family of requests. If
        one of them is None, its requests are rejected. `include` adds further families."""
        self._replica = replica
        self._in_sync_replicas = in_sync_replicas
        self._view = view
        self._is_durable = is_durable
        self._has_transactions = has_transactions
        self._exchanges = exchanges
        own: NodeHandlers = {
            ReplicaPuts: self._puts,
            ReplicaGets: self._gets,
            HandOff: self._take_hint,
            AskHintsHeld: self._report_hints,
            GetPage: self._get_page,
            GetArc: self._get_arc,
            CountKeys: self._count_keys,
            CountShare: self._count_keys,
        }
        if index is not None:
            own[GetEntries] = self._get_entries
        self._index = index
        if ballots is not None:
            own |= {GetBallots: self._report_ballots, AskPromises: self._promise_arc}
        if exchanges is not None:
            own |= {GetRoots: self._roots, GetRootSums: self._root_sums, GetLeaves: self._leaves}
        self._ballots = ballots
        self._snapshots = snapshots
        proposals = ballots.proposals if ballots else None
        self._arcs = ArcReader(replica, in_sync_replicas, proposals, snapshots)
        parts = (exchanges, ballots, snapshots)
        self.handlers: NodeHandlers = {}
        self.include(own, *(part.handlers for part in parts if part is not None))

    def include(self, *tables: NodeHandlers) -> None:
        """Add handlers, which then run only on a serving node with the request's placement."""
        added = one_table(*tables)
        for kind, handler in added.items():
            if "placement_digest" in kind.__struct_fields__:
                added[kind] = partial(self._if_placement_matches, handler)
        self.handlers = one_table(self.handlers, added)

    def answer(self, message: Message, reply: OnReply) -> None:
        """Execute ``message``, and call ``reply`` with the result or an error.

        The node rejects almost all requests until it has verified that its data directory was not
        rolled back to an older state. Until then, its records may have been deleted in the cluster,
        and any writes that it accepted might have to be discarded.
        """
        try:
            # Other starting nodes need these requests before they serve.
            if self._in_sync_replicas.is_suspended and not isinstance(
                message, AskWatermark | ShareRoster | ClaimActors
            ):
                raise not_serving_yet(self._view())
            handler = self.handlers.get(type(message))
            if handler is None:
                raise InvalidRequest(f"{type(message).__name__} is no request to a replica")
            handler(message, reply)
        except (DynamoError, MemoryError) as error:
            reply(refusal_of(error))

    # --- gets and puts ----------------------------------------------------------------------------

    def _gets(self, asked: ReplicaGets, reply: OnReply) -> None:
        """Read the records, unless the placement differs or a Paxos ballot is refused."""
        gets = asked.gets
        ballots = self._ballots
        refused: Message | None = self._placement_mismatch(gets)
        if refused is None and ballots and gets and gets[0].ballot:
            refused = ballots.refusal_of(gets)
        reply(refused or self.read(gets))

    def read(self, gets: Sequence[ReplicaGet]) -> ReplicaRecords:
        """Read the record for each get, with None in place of a damaged record.

        The result stops early once its size reaches `BATCH_BYTES_MAX`.
        """
        addresses = [(get.partition, get.key) for get in gets]
        # Read in bulk first. The keys that this leaves out, such as hinted ones, are read singly.
        ordinary = self._replica.read_ordinary(addresses)
        voting = self._in_sync_replicas.voting()
        records: list[ReplicaRecord | None] = []
        size_bytes = 0
        for get, address in zip(gets, addresses, strict=True):
            if address in ordinary:
                record = ordinary[address]
                targets = []
            else:
                try:
                    record, hinted_for = self._replica.read(*address)
                except Damaged:
                    records.append(None)
                    continue
                targets = list(hinted_for)
            sent = bare_record(record) if get.bare else record
            # `targets` are the nodes for which the record is a hint.
            records.append(ReplicaRecord(sent, get.partition in voting, targets))
            if record is not None:  # The limit also bounds the bytes that are read.
                size_bytes += len(record)
                if size_bytes >= BATCH_BYTES_MAX:
                    break
        return ReplicaRecords(records)

    def _puts(self, asked: ReplicaPuts, reply: OnReply) -> None:
        """Merge all records into the store, and reply once they are committed.

        If the placement digest of any put differs from this node's, nothing is stored.
        """
        puts = asked.puts
        other = self._placement_mismatch(puts)
        if other is not None:
            reply(other)
            return

        def on_commit(error: StorageError | None) -> None:
            voting = self._in_sync_replicas.voting()
            non_voting = [at for at, put in enumerate(puts) if put.partition not in voting]
            reply(error or ReplicaAcks(self._is_durable, non_voting, has_no_siblings))

        has_no_siblings = False
        # All puts of a batch are of the same kind: repairs, ordinary writes or Paxos proposals.
        if puts and puts[0].is_repair and not puts[0].ballot:
            self._replica.merge_many(puts, on_commit)
        elif not puts or not puts[0].ballot:
            for change in self._replica.merge(puts, on_commit):
                has_no_siblings = change.record is not None and len(change.record.siblings) == 1
                if not has_no_siblings:
                    break
        elif self._ballots is None:
            raise InvalidRequest("this node has no strong buckets")
        elif refused := self._ballots.accept(puts, on_commit):
            reply(refused)

    def _report_hints(self, asked: AskHintsHeld, reply: OnReply) -> None:
        reply(HintsHeld(self._replica.hints.may_have_any(asked.partition)))

    def _take_hint(self, hand_off: HandOff, reply: OnReply) -> None:
        """Store a handed-off hint. It is synced to disk first, because the sender then
        deletes it."""
        view = self._view()
        if not view.is_primary(hand_off.partition, view.me):
            raise WrongState("a hint is handed to a primary of its key; this node is none")

        def on_commit(error: StorageError | None) -> None:
            reply(error or Done())

        partition = hand_off.partition
        digest = hand_off.placement_digest
        put = ReplicaPut(partition, hand_off.key, digest, hand_off.record)
        self._replica.merge([put], on_commit, durable=True)

    # --- pages and comparisons --------------------------------------------------------------------

    def _get_page(self, get: GetPage, reply: OnReply) -> None:
        if get.patient and self._exchanges:
            # This is another node's background work, so it must not delay this node's clients.
            self._exchanges.answer_later(partial(self._page, get), reply)
        else:
            reply(self._page(get))

    def _get_arc(self, asked: GetArc, reply: OnReply) -> None:
        pages = self._arcs.pages(self._view(), asked, self._page_reader(asked.first))
        reply(msgspec.structs.replace(pages, has_transactions=self._has_transactions()))

    def _count_keys(self, asked: CountKeys | CountShare, reply: OnReply) -> None:
        count = asked.count if isinstance(asked, CountShare) else asked
        if count.names_only or not self._exchanges:
            reply(self._count(asked))  # This costs no more than reading a page of keys.
        else:
            self._exchanges.answer_later(partial(self._count, asked), reply)

    def _page(self, get: GetPage) -> Message:
        other = self._placement_mismatch((get,))
        if other is not None:
            return other
        try:
            return self._page_reader(get)(get.partition)
        except DamagedStore as error:
            raise Damaged(error.message) from None  # Other nodes would see a plain `StorageError`.

    def _page_reader(self, get: GetPage) -> Callable[[int], Page]:
        """Return a function that reads a partition's page, from the store or the cut of ``get``.

        An arc reads many small pages, so the work that they share is done here, once.
        """
        if get.cut:
            return partial(self._page_of_cut, get)
        read_rows, keys = page_reader(self._replica, get), keys_of(get).after(get.start)
        may_be_strong, has_transactions = covers_strong_keys(get.prefix), self._has_transactions()

        def read(partition: int) -> Page:
            page = read_rows(partition)
            undecided = []
            if may_be_strong:  # Report the pending Paxos proposals among the keys of this page.
                proposed = self._proposed(keys.until(page.next_start), partition)
                undecided = [(key, each.number) for key, each in proposed]
            return Page(
                list(page.rows),
                page.next_start,
                list(page.damaged_keys),
                self._in_sync_replicas.is_voting(partition) and not page.damaged_keys,
                undecided,
                # Tell the coordinator if this replica may have lost records through damage.
                has_loss=partition in self._replica.unreliable,
                has_transactions=has_transactions,
            )

        return read

    def _page_of_cut(self, get: GetPage, partition: int) -> Page:
        if self._snapshots is None:
            raise InvalidRequest("this node takes no snapshots")
        return self._snapshots.page(msgspec.structs.replace(get, partition=partition))

    def _proposed(self, keys: KeyRange, partition: int | None) -> list[tuple[bytes, Proposal]]:
        """Return the Paxos proposals for these strong keys that are not in the replica yet.

        Such a write may already have been acknowledged to a client.
        """
        return [] if self._ballots is None else self._ballots.proposals.among(keys, partition)

    def _get_entries(self, asked: GetEntries, reply: OnReply) -> None:
        """Reply with one page of a secondary index, and the partitions for which it is valid.

        The index lacks oversized records and pending Paxos proposals, so these are searched
        directly. A partition is left out if it has an oversized record that was not read.
        """
        assert self._index is not None
        proposed = self._proposed(with_prefix(asked.bucket), None)  # In all partitions.
        view = self._view()
        try:
            oversized = self._index.oversized(
                asked.bucket, lambda key: self._replica.record_or_none(view.partition_of(key), key)
            )
            unindexed = [*oversized.records, *((key, each.record) for key, each in proposed)]
            page = self._index.page(asked, unindexed)
            # If the query matches nothing, report the types of values that the index does have.
            shapes = [] if not page or page.entries or asked.start else self._index.shapes(asked)
        except Damaged, DamagedStore:
            page = None  # The coordinator then asks other nodes, or scans the records.
        parts = self._index.parts
        # The index is complete for the partitions below this number.
        built = parts.built(part_id_of(asked))
        if page is None or not oversized.is_complete:  # The reply is valid for no partition.
            reply(Entries([], None, built, voting=[], progress=parts.progress))
            return
        unsearched = set(map(view.partition_of, oversized.unread))

        def is_counted(partition: int) -> bool:
            return partition not in unsearched and self._in_sync_replicas.is_voting(partition)

        # List the partitions for which the reply counts. Usually these are all partitions of which
        # the sender knows this node to be a primary, and None is short for that.
        voting: list[tuple[int, int]] | None = None
        fit = self._in_sync_replicas.voting_bitmap() & ~bitmap_of(unsearched)
        unfit = view.placement.bitmap(view.me) & ~fit
        if asked.placement != view.placement.whole_digest or unfit:
            held = filter(is_counted, self._in_sync_replicas.held())
            voting = [(partition, view.placement.digest(partition)) for partition in held]
        # In the usual case, attach the first records, so that the sender need not fetch them.
        wanted = page.entries[: asked.records_max] if voting is None else ()
        records = self._records_of_entries(view, asked.bucket, wanted)
        reply(Entries(page.entries, page.end, built, voting, parts.progress, shapes, records))

    def _records_of_entries(
        self, view: ClusterView, bucket: bytes, entries: Sequence[bytes]
    ) -> dict[bytes, bytes]:
        """Return the first records of index entries that fit into `ENTRY_RECORDS_BYTES_MAX`."""
        own = view.placement.partitions_of(view.me)
        keys = [bucket + key_of_entry(entry) for entry in entries]
        placed = zip(view.partitions_of_keys(keys), keys, strict=True)
        addresses = [each for each in placed if each[0] in own]
        # Estimate the sizes from the first record, so that few large records are read needlessly.
        found = self._replica.read_ordinary(addresses[:1])
        if first := next(iter(found.values()), None):
            count = ENTRY_RECORDS_BYTES_MAX // len(first)
            found = {**found, **self._replica.read_ordinary(addresses[1:count])}
        records = {}
        size_bytes = 0
        for (_, key), record in found.items():
            size_bytes += len(record or b"")
            if record and size_bytes <= ENTRY_RECORDS_BYTES_MAX:
                # The reply omits the bucket's prefix from the keys.
                records[key[len(bucket) :]] = record
        return records

    def _count(self, asked: CountKeys | CountShare) -> Message:
        """Count the keys in one page of a partition, or in several partitions (`CountShare`)."""
        if isinstance(asked, CountShare):
            return self._arcs.counts(self._view(), asked)
        self._is_current(asked.partition, ANY_PLACEMENT)  # Raises if the partition is unknown.
        buckets = self._view().buckets
        try:
            counted = count_keys(
                self._replica,
                asked,
                has_one_winner=lambda key: is_last_write_wins(buckets.properties_of_key(key)),
            )
        except DamagedStore:
            if self._view().has_one_replica(asked.partition):
                raise only_replica_damaged(f"partition {asked.partition}") from None
            raise
        is_voting = self._in_sync_replicas.is_voting(asked.partition)
        return msgspec.structs.replace(counted, complete=is_voting)

    def _roots(self, asked: GetRoots, reply: OnReply) -> None:
        assert self._exchanges is not None
        reply(self._exchanges.roots(asked, self._is_current))

    def _root_sums(self, asked: GetRootSums, reply: OnReply) -> None:
        assert self._exchanges is not None
        reply(self._exchanges.root_sums(asked, self._view().placement))

    def _report_ballots(self, asked: GetBallots, reply: OnReply) -> None:
        """Report the Paxos ballots of the partitions that another node may bootstrap from here."""
        assert self._ballots is not None

        def is_source(partition: int, digest: int) -> bool:
            # Every bootstrap starts with this request, and waits if it gets no ballot. So withhold
            # it while the partition's writes may exist only in a damaged store that was set aside.
            is_quarantined = partition in self._in_sync_replicas.quarantined
            return self._is_current(partition, digest) and not is_quarantined

        reply(self._ballots.ballots(asked, is_source))

    def _promise_arc(self, asked: AskPromises, reply: OnReply) -> None:
        """Promise a ballot in all of this node's partitions within a range, for fencing tokens."""
        assert self._ballots is not None
        view = self._view()
        if asked.ring != view.placement.ring_digest:
            raise WrongState("this node knows a different ring")
        arc = bitmap_of(range(asked.first, min(asked.stop, view.ring.partitions)))
        own = arc & view.placement.bitmap(view.me)
        self._ballots.promise_all(own, asked.ballot, self._in_sync_replicas.voting_bitmap, reply)

    def _leaves(self, asked: GetLeaves, reply: OnReply) -> None:
        assert self._exchanges is not None

        def reply_if_still_placed(answer: Message | DynamoError) -> None:
            # The replica may have been transferred and dropped in the meantime, so check again.
            reply(self._placement_mismatch((asked,)) or answer)

        self._exchanges.leaves(asked, reply_if_still_placed)

    # --- placements -------------------------------------------------------------------------------

    def _if_placement_matches(self, handler: NodeHandler, message: Any, reply: OnReply) -> None:
        """Call ``handler`` if the request's placement digest matches this node's.

        Otherwise reply with `OtherPlacement`.
        """
        other = self._placement_mismatch((message,))
        if other is None:
            handler(message, reply)
        else:
            reply(other)

    def _placement_mismatch(self, requests: Sequence[Any]) -> OtherPlacement | None:
        """Return `OtherPlacement` for the first request with a different placement digest, if
        any."""
        placement = self._view().placement
        known = placement.known_digests
        for request in requests:
            partition = request.partition
            digest = request.placement_digest
            # Every get and put passes here, so the usual case avoids the call of `_matches`.
            if known.get(partition) != digest and not _matches(placement, partition, digest):
                return OtherPlacement(placement.deciding_entries(partition))
        return None

    def _is_current(self, partition: int, digest: int) -> bool:
        """Return whether ``digest`` matches this node's placement of ``partition``."""
        return _matches(self._view().placement, partition, digest)


def _matches(placement: Placement, partition: int, digest: int) -> bool:
    """Return whether a request with this placement ``digest`` may access ``partition``."""
    if partition >= placement.partitions:
        raise InvalidRequest(f"there is no partition {partition}")
    return digest == placement.digest(partition) or digest == ANY_PLACEMENT
