"""A node's stored data: its records and hints on disk, and the state derived from them.

The derived state includes the Merkle trees, the secondary index, the change log, the snapshots of
consistent cuts, and the *due index* of the keys that tombstone collection has to visit.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from dynamo_py.causality import HybridClock, Minter, decode_record
from dynamo_py.causality.intents import adds_no_value, pending_write_in
from dynamo_py.config import NodeConfig
from dynamo_py.errors import DynamoError
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import RowChange, RowPage, Space
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.compat import GroupMarker
from dynamo_py.storage.replica.eraser import Eraser
from dynamo_py.storage.replica.index.index import ENTRIES, Index, KnownBuckets
from dynamo_py.storage.replica.index.index_parts import IndexParts
from dynamo_py.storage.replica.lease_ages import LeaseAges
from dynamo_py.storage.replica.replica import DerivedState, Replica
from dynamo_py.storage.replica.runs import (
    RecordRun,
)
from dynamo_py.storage.replica.snapshots import Snapshots
from dynamo_py.storage.replica.store import PROPOSAL
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import Inspections
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.storage.replica.trees.saved_trees import SavedTrees
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.locks import LOCK_PREFIX


class IndexedBuckets(KnownBuckets, Protocol):
    """The subset of `dynamo_py.cluster.maps.buckets.BucketMap` that `StoredCopies` uses."""

    def indexed(self) -> Mapping[tuple[str, str], str]:
        """Return the codec of each field with a secondary index, keyed by (bucket, field)."""
        ...


@dataclass(slots=True)
class _OpenUpdates:
    """Tracks changes that the store may have accepted without an update of the derived state."""

    latest: Sequence[RecordChange] = ()
    """The changes that are being stored, or whose update was rejected or interrupted."""
    partitions: set[int] = field(default_factory=set)
    """The partitions of all earlier such changes."""

    def give_up(self) -> None:
        self.partitions.update(change.partition for change in self.latest)
        self.latest = ()


class StoredCopies:
    """Connects a node's store, its `Replica`, and derived state such as trees and the index."""

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        storage: NodeStorage,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        on_failure: Callable[[DynamoError], None],
    ) -> None:
        """``wall_ms`` returns the cluster's time. ``on_failure`` is called if a commit fails."""
        self._wall_ms = wall_ms
        self._storage = storage
        self._has_indexes = False
        """Whether the properties of any bucket list indexed fields."""
        self._updates = _OpenUpdates()
        self.store = Committer(
            storage.engine,
            environment.offload,
            sync_file=storage.sync_file,
            reads=environment.disk_reads() if environment.disk_reads else None,
            phases=environment.phases,
            on_failure=on_failure,
            is_delete=self._is_delete,
        )
        self.opened_sequence = self.store.sequence
        """The number of batches that earlier processes have committed."""
        self.on_damage: Subscribers[[int]] = Subscribers()
        """Called with the partition whenever a damaged record is found."""
        self.on_sorted: Subscribers[[int, bytes]] = Subscribers()
        """Called with the partition and the key whenever a record is stored in a sorted bucket."""
        self.trees = Trees(self.store, on_damage=self.on_damage, wall_ms=clock.recent_ms)
        self.due = self._open_due_index(config)
        self.index = self._open_index(environment.clock.monotonic)
        self.group_marker = GroupMarker(self.store)
        self.snapshots = Snapshots()
        self.watermarks = Watermarks(self.store)
        self.on_damage.subscribe(self.snapshots.lose_partition)
        self._minter = Minter(random.Random(environment.random.getrandbits(64)))
        self.replica = Replica(
            self.store,
            self._minter,
            clock,
            wall_ms=wall_ms,
            on_damage=self.on_damage,
            derived=self._derived_state(),
            hint_bytes_max=config.hint_bytes,
            # The directory's format must be raised before the first record with named fields.
            before_fields=storage.allow_fields,
        )
        # After damage, rows may turn up without a write, so no partition counts as empty any more.
        self.on_damage.subscribe(lambda partition: self.replica.occupancy.forget())
        self.saved_trees = self._open_trees()
        self.change_log = self._open_change_log(clock)
        self._start_alone(config)
        self.lease_ages = LeaseAges(environment.clock.monotonic, self.replica.record_or_none)
        self.replica.on_strong.subscribe(self._time_lock)
        self.inspections = Inspections(
            self.store, self.replica.hints, storage.engine.get, wall_ms=wall_ms
        )

    def _derived_state(self) -> DerivedState:
        return DerivedState(
            on_changes=self._on_changes,
            derive=self._derive,
            on_run=self._on_run,
            is_indexed=self._is_indexed,
        )

    def eraser(self) -> Eraser:
        """Return an object that deletes whole replicas."""

        def needs_records(key: bytes) -> bool:
            # A snapshot keeps each deleted record, and an index needs it to find its entries.
            if self.snapshots.by_cut or self._is_indexed(key):
                return True
            # Any record with named fields may have entries for HTTP index headers.
            return self._storage.has_fields and self._has_index_entries()

        return Eraser(
            self.store, self.replica, self.trees, self.due, self.inspections, needs_records
        )

    def _has_index_entries(self) -> bool:
        return self.store.scan(Space.META, ENTRIES, b"", 1) != RowPage(())

    def _is_indexed(self, key: bytes) -> bool:
        return bool(self.index.buckets.properties_of_key(key).indexed)

    def _start_alone(self, config: NodeConfig) -> None:
        self.replica.records.is_alone = True  # Until the node learns of another member.
        if config.peer_listen is None:
            # A node with a peer port may only seem alone, because its disk was rolled back.
            self.replica.records.retry_window_ms = lambda: self.due.after_ms

    def _open_due_index(self, config: NodeConfig) -> DueIndex:
        due = DueIndex(self.store, after_s=config.forget_after_s)
        # The due index adds a row to commits, from which a restart can tell whether it is current.
        self.store.number_batches(due.rows_for_batch)
        return due

    def _open_index(self, now: Callable[[], float]) -> Index:
        store = self.store
        parts = IndexParts(
            store, has_fields=self._storage.has_fields, number_batches=store.number_batches, now=now
        )
        return Index(store, parts)

    def _open_change_log(self, clock: HybridClock) -> ChangeLog:
        log = ChangeLog(self.store, hybrid_now=clock.now, wall_ms=self._wall_ms)
        self.store.number_batches(log.entries.rows_for_batch)
        self.replica.on_stored.subscribe(log.add)
        self.replica.on_purged.subscribe(log.add_purged)
        return log

    def table_usage(self) -> list[TableUsage]:
        """Return how full the large tables of the store and of its derived state are."""
        owners = self.store, self._minter, self.snapshots, self.lease_ages, self.replica.occupancy
        return [table for owner in owners for table in owner.table_usage()]

    def is_empty(self) -> bool:
        """Return whether the node has no records and no hints, either committed or pending."""
        return self.store.is_empty(Space.RECORDS) and self.store.is_empty(Space.HINTS)

    @property
    def has_transactions(self) -> bool:
        """Whether the store may have entries of transactions, which can arrive before gossip."""
        return self._storage.has_transactions

    def on_cluster(self, nodes: Collection[bytes], buckets: IndexedBuckets) -> None:
        """Apply a new list of cluster members and new bucket properties."""
        self.index.buckets = buckets
        self._has_indexes = bool(buckets.indexed())
        # Once this process has known another member, it never counts as alone again.
        self.replica.records.is_alone &= len(nodes) == 1
        self.inspections.keep(nodes)

    def recover(self, *, has_lost_batches: bool) -> None:
        """Correct the derived state after a failed commit, or after an unexpected error.

        A failed commit has lost all pending batches. An unexpected error leaves them, but may have
        stored records that neither the trees nor their journal include.
        """
        self.replica.commit_failed()
        self.snapshots.lose_all("a commit or a request has failed")
        self.index.parts.recover()
        self.due.reload()
        self.change_log.reload()
        if has_lost_batches:
            self.saved_trees.roll_back()
        else:
            # Distrust the partitions in which an update of the derived state was interrupted.
            self._updates.give_up()
            self.saved_trees.rebuild_doubtful(self._updates.partitions)
            if self._updates.partitions:
                # They may now have a misplaced key of a sorted bucket, which nothing has noticed.
                self.group_marker.clear()
            self._updates.partitions.clear()
        self.lease_ages.reset()

    def _time_lock(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None
    ) -> None:
        if key.startswith(LOCK_PREFIX):
            self.lease_ages.observe(key, before, after)

    def _derive(self, changes: Sequence[RecordChange]) -> Sequence[RowChange]:
        """Return the changes to the indexes that must be committed together with ``changes``."""
        if self._updates.latest:  # The previous update has never reached `_on_changes`.
            self._updates.give_up()
        self._updates.latest = changes
        rows = self.due.rows_for(changes)
        # Outside of indexed buckets, only HTTP index headers have entries. They are named fields.
        if self._has_indexes or self._storage.has_fields:
            rows_of = self.index.changes
            rows += [row for each in changes for row in rows_of(each.key, each.before, each.after)]
        return rows

    def _on_changes(self, changes: Sequence[RecordChange]) -> None:
        """Update the derived state in memory, after the store has accepted ``changes``."""
        if self.snapshots.by_cut:
            self.snapshots.keep_replaced(changes)
        self.trees.note_changes(changes)
        if self.due.uncounted:
            self.due.count_accepted()
        self.inspections.note_changes(changes)
        for change in changes:
            if is_sorted(change.key) and change.after is not None:
                self.on_sorted(change.partition, change.key)
        # The update that `_derive` has started is complete.
        self._updates.latest = ()

    def _on_run(self, run: RecordRun, sign: int) -> None:
        """Like `_on_changes`, for a run of records that is added (1) or removed (-1)."""
        self.trees.note_run(run.partition, run.keys, run.records, sign)
        if run.collectable:
            self.due.count_accepted()
        if self.snapshots.by_cut:
            self.snapshots.keep_replaced(run.changes(sign))
        self.inspections.note_run(run)
        if sign > 0:
            if run.partition in self.change_log.coverage:
                self.change_log.add(run.changes(sign))
            for key in run.group_starts():
                self.on_sorted(run.partition, key)
        # If `_derive` has started an update for this run, that update is complete.
        if self._updates.latest is run.collectable:
            self._updates.latest = ()

    def _open_trees(self) -> SavedTrees:
        sizes = self.replica.bucket_sizes
        self.replica.on_unreadable.subscribe(self.trees.damage_found)
        self.replica.on_scanned.subscribe(self.trees.add_recovered)
        self.trees.on_page.subscribe(sizes.count_page)
        return SavedTrees(self.store, self.trees, sizes, self.due.rely_on_journal)

    def _is_delete(self, change: RowChange) -> bool:
        """Return whether a change is still accepted when the disk is nearly full.

        This is true of changes that leave no live value, because they need less disk space than the
        data that they replace. It is also true of the few small metadata rows that a node needs to
        keep running, and of the steps that finish a transaction, because a held key cannot even be
        deleted.
        """
        if change.value is None:
            return True
        if change.space is Space.META:
            # New entries of the secondary index only take more space.
            if change.partition == ENTRIES:
                return False
            if not change.key.startswith(PROPOSAL):  # A proposal holds a record, checked below.
                return True
        if change.space is Space.HINTS:
            return False
        record = decode_record(change.value)
        key = change.key.removeprefix(PROPOSAL) if change.space is Space.META else change.key
        # A record without a live value is no delete if a transaction is about to give it one.
        pending = pending_write_in(record)
        has_pending_value = pending is not None and pending.value is not None
        if is_gone_at(record, self._wall_ms()) and not has_pending_value:
            return True
        if not (self._storage.has_transactions and is_strong(key)):
            return False
        # A step that only finishes a transaction adds no value that is not already stored.
        stored = self.replica.record_or_none(change.partition, key)
        return stored is not None and adds_no_value(decode_record(stored), record)

    def _check(self) -> None:
        self.change_log._check()
        self.saved_trees._check()
        for each in (self.store, self.replica, self.trees, self.inspections, self.due):
            each._check()
