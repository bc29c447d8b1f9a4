"""A member's side of tombstone collection: report the state of keys, and watch them for changes.

An inspection reports only state that is committed and synced to disk. Its keys are watched from the
moment that the request arrives. Storing a record or a hint for a watched key counts as a change,
even if it is removed again later. `Inspections.changed_since` therefore covers the entire time
since the inspection.

Each collector has `WATCHES_MAX` watches, so memory use is bounded by the number of members.
This module knows nothing about the ring, other nodes or connections.

The *collector* is the node that runs a collection. A *watch* is the set of keys of one inspection.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Sequence

import msgspec

from dynamo_py.causality import decode_record
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.ring import is_sorted
from dynamo_py.storage.engine import KeyAddress, Space
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.hints import Hints
from dynamo_py.storage.replica.runs import (
    RecordRun,
)
from dynamo_py.storage.replica.store import PROPOSAL, RowStore
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import KeyState

KEYS_MAX = 200
"""Maximum number of keys in one inspection. Reading them takes a few milliseconds."""
WATCHES_MAX = 16
"""Number of watches per collector. Each serves one batch at a time."""

# Reasons why a node blocks a collection. `cluster status` prints them after the node's name.
HINTED = "keeps hints for them"
CHANGING = "is just storing them"
DAMAGED = "has damaged records of them"
UNDECIDED = "has proposals of them that are not decided"
REGROUPING = "is still moving keys of sorted buckets to their groups"

ReadCommitted = Callable[[Space, int, bytes], bytes | None]
OnInspected = Callable[["list[KeyState] | StorageError"], None]


class _Watch(msgspec.Struct, eq=False):
    number: int
    keys: tuple[KeyAddress, ...]
    changed: set[KeyAddress] = set()


class Inspections:
    """Reports the stored state of keys to tombstone collectors, and watches them for changes.

    Use it only from the event loop's thread.
    """

    def __init__(
        self,
        store: RowStore,
        hints: Hints,
        read_committed: ReadCommitted,
        *,
        wall_ms: Callable[[], int],
    ) -> None:
        """``read_committed`` reads a row, ignoring pending changes. It may raise `Damaged`."""
        self._store = store
        self._hints = hints
        self._read_committed = read_committed
        self._wall_ms = wall_ms
        self._watches: dict[tuple[bytes, int], _Watch] = {}
        """The current watches, by the collector's node id and the watch's number."""
        self._watched: dict[int, dict[bytes, list[_Watch]]] = {}
        """The watches that include each key, by partition and key."""
        self.is_regrouping = False
        """Whether older records of keys in sorted buckets may still be in other partitions."""
        hints.on_kept.subscribe(self.note)

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Mark the watched keys among ``changes`` as changed."""
        if self._watched:
            for change in changes:
                self.note(change.partition, change.key)

    def note_run(self, run: RecordRun) -> None:
        """Mark the watched keys of a run as changed."""
        if run.partition in self._watched:
            for key in run.keys:
                self.note(run.partition, key)

    def note_partition(self, partition: int) -> None:
        """Mark all watched keys of a partition as changed."""
        for key in self._watched.get(partition, ()):
            self.note(partition, key)

    def note(self, partition: int, key: bytes) -> None:
        """Mark a watched key as changed, because a record, hint or proposal is stored for it."""
        if partition in self._watched:
            for watch in self._watched[partition].get(key, ()):
                watch.changed.add((partition, key))

    def inspect(
        self,
        collector: bytes,
        slot: int,
        number: int,
        keys: Sequence[KeyAddress],
        *,
        primary_of: Container[int],
        on_inspected: OnInspected,
    ) -> None:
        """Start watching ``keys``, and call ``on_inspected`` with their state on disk.

        The watch replaces the collector's previous watch in ``slot``.

        A damaged record blocks the collection only if this node is a primary, because records on
        other nodes are never repaired. Raises `StorageError` if the store rejects the request.
        """
        watch = _Watch(number, tuple(keys))
        self._replace_watch((collector, slot % WATCHES_MAX), watch)

        def on_commit(error: StorageError | None) -> None:
            if error is not None:
                on_inspected(error)
            else:
                self._store.get_records(keys)  # Fills the cache.
                # Everything applied so far is on disk, because the next batch has not started.
                on_inspected([self._state(watch, *key, primary_of) for key in keys])

        # An empty durable submission calls back once all earlier changes are synced to disk.
        self._store.submit((), on_commit, durable=True)

    def _state(
        self, watch: _Watch, partition: int, key: bytes, primary_of: Container[int]
    ) -> KeyState:
        """Return a key's digest, whether it has no live value, and any obstacle to collecting it.

        These are the three fields of `KeyState`. The digest is 0 without a readable record or with
        an obstacle.
        """
        try:
            copy = self._read_committed(Space.RECORDS, partition, key)
            pending = self._store.get(Space.RECORDS, partition, key)
        except Damaged:
            # Damage blocks the collection only on a primary, because no other record is repaired.
            return KeyState(0, True, DAMAGED if partition in primary_of else "")
        if self._has_hint(partition, key):
            return KeyState(0, False, HINTED)
        if is_strong(key) and self._has_proposal(partition, key):
            return KeyState(0, False, UNDECIDED)
        if is_sorted(key) and self.is_regrouping:
            return KeyState(0, False, REGROUPING)
        # The key has an uncommitted change, or was written after the inspection began.
        if pending != copy or (partition, key) in watch.changed:
            return KeyState(0, False, CHANGING)
        if copy is None:
            return KeyState(0, True, "")
        return KeyState(digest_of(key, copy), is_gone_at(decode_record(copy), self._wall_ms()), "")

    def _has_hint(self, partition: int, key: bytes) -> bool:
        """Return whether the key has a committed or pending hint.

        A damaged hint does not count, because it can never be delivered.
        """
        if self._hints.get_or_nothing(partition, key) is not None:
            return True
        try:
            return self._read_committed(Space.HINTS, partition, key) is not None
        except Damaged:
            return False

    def _has_proposal(self, partition: int, key: bytes) -> bool:
        """Return whether the key has an accepted Paxos proposal that could replace a tombstone."""
        try:
            return self._read_committed(Space.META, partition, PROPOSAL + key) is not None
        except Damaged:
            return False

    def changed_since(self, collector: bytes, number: int) -> list[int] | None:
        """Return the indices of the inspected keys that were written since inspection ``number``.

        Returns None if this node is not watching that inspection.
        """
        watches = (self._watches.get((collector, at)) for at in range(WATCHES_MAX))
        watch = next((each for each in watches if each and each.number == number), None)
        if watch is None:
            return None
        return [index for index, key in enumerate(watch.keys) if key in watch.changed]

    def keep(self, members: Collection[bytes]) -> None:
        """Remove the watches of collectors that are no longer in ``members``."""
        for slot in [slot for slot in self._watches if slot[0] not in members]:
            self._remove_watch(slot)

    def _remove_watch(self, slot: tuple[bytes, int]) -> None:
        """Stop the watch in ``slot``, which is a collector's id and the number of its watch."""
        before = self._watches.pop(slot, None)
        if before is None:
            return
        for partition, key in before.keys:
            watched = self._watched[partition]
            watched[key].remove(before)
            if not watched[key]:
                del watched[key]
            if not watched:
                del self._watched[partition]

    def _replace_watch(self, slot: tuple[bytes, int], watch: _Watch) -> None:
        self._remove_watch(slot)
        self._watches[slot] = watch
        for partition, key in watch.keys:
            self._watched.setdefault(partition, {}).setdefault(key, []).append(watch)

    def _check(self) -> None:
        listed = [(p, key) for p, keys in self._watched.items() for key in keys for _ in keys[key]]
        assert sorted(listed) == sorted(key for w in self._watches.values() for key in w.keys)
        assert all(keys and all(keys.values()) for keys in self._watched.values())
