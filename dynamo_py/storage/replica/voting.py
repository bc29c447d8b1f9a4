"""Tracking of which of this node's replicas are in sync, and so count towards read quorums.

A replica is in sync (``voting`` in the code) once it has every write that was ever acknowledged for
its partition. A new replica gets there by an exchange with each of its *sources*, which are the
nodes that held the partition before (`dynamo_py.background.recovery.bootstrap`). While it is
bootstrapping, the replica stores writes and answers reads, but its replies say that it is not in
sync.

A replica is *established* if it has been in sync, or has copied an undamaged, established replica.
It stays established when it bootstraps again, for example after damage or a short rollback. It then
lacks some writes at most, whereas a new replica may lack the whole partition. A node with a very
old directory has to tell the two apart (`dynamo_py.background.recovery.last_replicas`).

A replica is *blank* if it began empty, and has copied only other blank replicas. Even if it is in
sync, it then lacks everything from before the loss of its partition
(`dynamo_py.background.copying.losses`).

The stored status can itself be out of date, if the data directory was rolled back. All replicas are
therefore treated as not in sync until a rollback has been ruled out (`InSyncReplicas.suspend`).

Each partition's status is a row in the same store as its records, so anything that wipes or rolls
back the records does the same to the status. This module knows nothing about the ring. The caller
supplies the sources.

A replica is *depleted* if it bootstraps because records were lost, and *distrusted* while it is
damaged. A partition is marked as *lost* if this node may have lost some of its records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from contextlib import suppress

import msgspec

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import OnCommit, RowStore
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap

LOST_STEP = 256
"""While more replicas than this are marked as lost, their list is stored only each time that this
many have got in sync. A start ignores the marks of replicas that are in sync."""

_KEY = b"complete"
_LOST_KEY = b"lost"
_BLANK_KEY = b"blank-1"
_ARRAY_32 = b"\xdd"
"""The first byte of a MessagePack array with a four-byte length."""
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[bytes, ...])


class InSyncReplicas:
    """Tracks, for each replica on this node, the nodes that it still has to bootstrap from.

    A replica with no remaining sources is in sync, and counts towards read quorums.
    """

    def __init__(self, store: RowStore, partitions: int) -> None:
        self._store = store
        self._remaining_sources: dict[int, tuple[bytes, ...]] = {}
        self._in_sync: set[int] = set()
        """The partitions whose replicas have no remaining sources."""
        self._in_sync_bitmap = 0
        self._distrusted = frozenset[int]()
        self.is_suspended = False
        """Whether all replicas are treated as not in sync, regardless of their stored status."""
        self.on_in_sync: Subscribers[[int]] = Subscribers()
        """Called with a partition whenever its replica starts to count towards read quorums."""
        self.on_doubt: Subscribers[[]] = Subscribers()
        """Called when a replica may have stopped counting, and when the known damage changes."""
        self.on_dropped: Subscribers[[int]] = Subscribers()
        """Called with a partition when this node is no longer one of its primaries."""
        self._stored_lost = _stored_losses(store, partitions)
        self.lost: set[int] = set()
        """The partitions that `mark_lost` has marked. A replica that is in sync has no mark."""
        self.quarantined: set[int] = set()
        """The partitions whose writes may exist only in a store that this node has set aside."""
        self.established: set[int] = set()
        """The partitions whose replicas are established, including all that are in sync."""
        self._depleted: set[int] = set()
        self._lacking_own: set[int] = set()
        """The depleted partitions in which this node itself may have lost records."""
        self._with_lost_source: set[int] = set()
        self._blank = load_state(store, _BLANK_KEY, decode_bitmap, missing=0, damaged=0)
        """A bitmap. Marks outlast `drop`, because other nodes still copy a former primary."""
        for partition in store.occupied(Space.META, range(partitions)):
            if status := _stored_status(store, partition):
                stored, has_kept_writes = status
                if not has_kept_writes:
                    self._lacking_own.add(partition)
                sources = tuple(dict.fromkeys(stored))
                self._set_sources(partition, sources)
                if sources != stored:  # A repeated source is a mark: see `status_row`.
                    self.established.add(partition)
        self.lost = set(self._stored_lost) - self._in_sync
        self._depleted.update(self.incomplete())  # The loss of a source is not stored.

    def _set_sources(self, partition: int, sources: tuple[bytes, ...]) -> None:
        """Set a replica's remaining sources in memory. Without any, the replica is now in sync."""
        self._remaining_sources[partition] = sources
        if sources:
            self._leave_sync(partition)
        else:
            self._in_sync.add(partition)
            self.established.add(partition)
            self._in_sync_bitmap |= 1 << partition
            self._depleted.discard(partition)
            self._lacking_own.discard(partition)
            self._with_lost_source.discard(partition)
            self.quarantined.discard(partition)
            if partition in self.lost:
                self.lost.remove(partition)
                # Storing a long list for each replica would take quadratic time, so do it in steps.
                if len(self.lost) < LOST_STEP or len(self.lost) % LOST_STEP == 0:
                    self._store_lost()
            if self.is_voting(partition):
                self.on_in_sync(partition)

    def _leave_sync(self, partition: int) -> None:
        if partition in self._in_sync and partition in self._stored_lost:
            self._store_lost()  # Otherwise, the old mark would count again after a restart.
        self._in_sync.discard(partition)
        self._in_sync_bitmap &= ~(1 << partition)
        self.on_doubt()

    def voting(self) -> Set[int]:
        """Return the partitions for which `is_voting` is true. Do not keep the result."""
        if self.is_suspended:
            return frozenset()
        return self._in_sync - self._distrusted if self._distrusted else self._in_sync

    def voting_bitmap(self) -> int:
        """Return `voting` as in `dynamo_py.wire.bitmaps`."""
        return 0 if self.is_suspended else self._in_sync_bitmap & ~bitmap_of(self._distrusted)

    def is_voting(self, partition: int) -> bool:
        """Return whether the partition's replica is in sync, and counts towards read quorums."""
        is_trusted = not self.is_suspended and partition not in self._distrusted
        return is_trusted and partition in self._in_sync

    def distrust(self, partitions: Iterable[int]) -> None:
        """Set the replicas that do not count towards read quorums, because they are damaged."""
        before, self._distrusted = self._distrusted, frozenset(partitions)
        self.on_doubt()
        for partition in sorted(before & self.voting()):
            self.on_in_sync(partition)

    def mark_depleted(self, partition: int) -> None:
        """Record that a replica bootstraps because it, or one of its sources, has lost records."""
        if self.sources(partition):
            self._depleted.add(partition)

    def mark_source_lost(self, partition: int) -> None:
        """Record that a source of a bootstrapping replica has reported a loss of its own."""
        if self.sources(partition):
            self._with_lost_source.add(partition)

    def follows_loss(self, partition: int) -> bool:
        """Return whether a bootstrapping replica or a source has lost data, or one is removed."""
        return partition in self._depleted or partition in self._with_lost_source

    def is_blank(self, partition: int) -> bool:
        """Return whether the replica began empty, and has copied only other such replicas."""
        return bool(self._blank >> partition & 1)

    def set_blank(self, partitions: Iterable[int], *, is_blank: bool) -> None:
        """Mark or unmark replicas as blank. Call this before their status changes."""
        changed = bitmap_of(partitions)
        blank = self._blank | changed if is_blank else self._blank & ~changed
        if blank != self._blank:
            self._blank = blank
            self._store_or_skip(RowChange(Space.META, 0, _BLANK_KEY, encode_bitmap(blank) or None))

    def without_records(self, partitions: Collection[int]) -> set[int]:
        """Return those of ``partitions`` of which the store certainly has no record."""
        if not partitions:
            return set()
        among = range(min(partitions), max(partitions) + 1)
        return set(partitions).difference(self._store.occupied(Space.RECORDS, among))

    def is_intact(self, partition: int) -> bool:
        """Return whether nothing but a change of placement can keep the replica out of sync."""
        return partition not in self._depleted and partition not in self._distrusted

    def has_kept_writes(self, partition: int) -> bool:
        """Return whether this node has a replica, with all writes that it has acknowledged."""
        has_loss = partition in self._lacking_own or partition in self._distrusted
        return self.is_held(partition) and not has_loss

    def is_held(self, partition: int) -> bool:
        """Return whether this node has a replica of ``partition``, in sync or not."""
        return partition in self._remaining_sources

    def sources(self, partition: int) -> tuple[bytes, ...]:
        """Return the nodes that the replica of ``partition`` still has to bootstrap from."""
        return self._remaining_sources.get(partition, ())

    def held(self) -> list[int]:
        """Return the sorted partitions for which this node has a replica."""
        return sorted(self._remaining_sources)

    def incomplete(self) -> list[int]:
        """Return the sorted partitions whose replicas are still bootstrapping."""
        if len(self._in_sync) == len(self._remaining_sources):
            return []
        return sorted(self._remaining_sources.keys() - self._in_sync)

    def non_voting(self) -> int:
        """Return the number of replicas that do not count towards read quorums."""
        return len(self._remaining_sources) if self.is_suspended else len(self.incomplete())

    def suspend(self) -> None:
        """Stop all replicas from counting towards read quorums until `resume` is called."""
        self.is_suspended = True
        self.on_doubt()

    def resume(self) -> None:
        """Undo `suspend`, so that fully bootstrapped replicas count towards read quorums again."""
        self.is_suspended = False
        for partition in sorted(self._in_sync):
            self.on_in_sync(partition)

    def hold(self, partition: int, sources: Iterable[bytes], *, has_loss: bool = False) -> None:
        """Register a replica of ``partition`` that has to bootstrap from ``sources``.

        The replica is in sync once `done` has been called for every source. ``has_loss`` says that
        the replica itself has lost records.
        """
        if has_loss:
            self._lacking_own.add(partition)
        self._set_sources(partition, tuple(sorted(set(sources))))
        self._store_status(partition)

    def mark_established(self, partition: int) -> None:
        """Record that the replica has committed a copy of an established replica."""
        if self.is_held(partition) and partition not in self.established:
            self.established.add(partition)
            self._store_status(partition)

    def disown_established(self) -> None:
        """Make all bootstrapping replicas count as new, because their records are too old."""
        for partition in sorted(self.established - self._in_sync):
            self.established.remove(partition)
            self._store_status(partition)

    def done(self, partition: int, source: bytes, on_commit: OnCommit) -> None:
        """Record that the replica has finished its bootstrap exchange with ``source``.

        This takes effect only once it is committed, because a failed commit also loses the records
        that were received from ``source``. Store errors propagate.
        """
        before = self.sources(partition)
        remaining = tuple(s for s in before if s != source)

        def on_stored(error: StorageError | None) -> None:
            # If `hold` was called again in the meantime, the exchange no longer counts.
            if error is None and self._remaining_sources.get(partition) is before:
                self._set_sources(partition, remaining)
            on_commit(error)

        self._store.submit((self._status_row(partition, remaining),), on_stored)

    def drop(self, partition: int) -> None:
        """Record that this node no longer has a replica of ``partition``."""
        self._leave_sync(partition)
        self.established.discard(partition)
        if self._remaining_sources.pop(partition, None) is not None:
            self.on_dropped(partition)
            self._store_or_skip(status_row(partition, None))

    def mark_lost(self, partitions: Iterable[int]) -> None:
        """Record that this node may have lost records of partitions that are not in sync here.

        The mark outlasts `drop`, because other nodes still bootstrap from a former primary.
        """
        self._set_lost(self.lost.union(partitions) - self._in_sync)

    def clear_lost(self, partitions: Iterable[int]) -> None:
        """Undo `mark_lost`."""
        self._set_lost(self.lost.difference(partitions))

    def _set_lost(self, lost: set[int]) -> None:
        if lost != self.lost:
            self.lost = lost
            self._store_lost()

    def _store_lost(self) -> None:
        self._stored_lost = frozenset(self.lost)
        self._store_or_skip(RowChange(Space.META, 0, _LOST_KEY, _encode(sorted(self.lost))))

    def _status_row(self, partition: int, sources: tuple[bytes, ...]) -> RowChange:
        return status_row(
            partition,
            sources,
            is_established=partition in self.established,
            has_kept_writes=self.has_kept_writes(partition),
        )

    def _store_status(self, partition: int) -> None:
        self._store_or_skip(self._status_row(partition, self._remaining_sources[partition]))

    def _store_or_skip(self, change: RowChange) -> None:
        """Submit a status row, and ignore the error if the store rejects it.

        The change still applies in memory, and the old row does no harm after a restart. The change
        was caused either by a new ownership table, which the store rejected too, or by a damaged
        record. The same cause will trigger the same change again.
        """
        with suppress(DynamoError):
            self._store.submit((change,), ignore)


def status_row(
    partition: int,
    sources: tuple[bytes, ...] | None,
    *,
    is_established: bool = False,
    has_kept_writes: bool = False,
) -> RowChange:
    """Return the change that stores a replica's remaining sources, or deletes its status.

    An established replica lists its last source twice. Earlier releases read that as the same
    sources, and drop the repetition whenever they start a bootstrap, so it cannot become outdated.
    For the same reason, ``has_kept_writes`` is stored as the longest form of the list's header.
    """
    if sources and is_established:
        sources += sources[-1:]
    row = None if sources is None else _encode(sources)
    if sources and has_kept_writes:
        row = b"".join((_ARRAY_32, len(sources).to_bytes(4), *map(_encode, sources)))
    return RowChange(Space.META, partition, _KEY, row)


def _stored_status(store: RowStore, partition: int) -> tuple[tuple[bytes, ...], bool] | None:
    """Return a status row's sources and ``has_kept_writes``, or None if it cannot be read."""

    def decode(row: bytes) -> tuple[tuple[bytes, ...], bool]:
        return _decoder.decode(row), row[:1] == _ARRAY_32

    return load_state(store, _KEY, decode, missing=None, damaged=None, partition=partition)


def _stored_losses(store: RowStore, partitions: int) -> frozenset[int]:
    """Return the partitions that are marked as lost. A damaged row may have marked any of them."""

    def decode(row: bytes) -> frozenset[int]:
        return msgspec.msgpack.decode(row, type=frozenset[int]) if row else frozenset()

    everything = frozenset(range(partitions))
    return load_state(store, _LOST_KEY, decode, missing=frozenset[int](), damaged=everything)
