"""A member's part in tombstone collection: what it has of some keys, and whether that has changed.

An inspection reports committed and synced state only. From the moment of the question its keys are
watched: a copy or a hint of a key that is stored counts as a change, even if it is gone again
later. So `Inspections.changed_since` covers all the time since the inspection.

Only the newest inspection of each collector is watched, so the number of members bounds the
memory. Knows nothing of the ring, of other nodes or of links.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from dynamo_py.causality import decode_record
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.replica.hints import Hints
from dynamo_py.replica.store import PROPOSAL, RowStore
from dynamo_py.replica.tombstones.collection_candidates import is_gone_at
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.ring import is_sorted
from dynamo_py.storage.engine import Space
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import KeyState

KEYS_MAX = 200
"""Keys of one inspection: some milliseconds of reading."""

# What stands in the way of a collection: `cluster status` shows it after the node's name.
HINTED = "keeps hints for them"
CHANGING = "is just storing them"
DAMAGED = "has damaged records of them"
UNDECIDED = "has proposals of them that are not decided"
REGROUPING = "is still moving keys of sorted buckets to their groups"

ReadCommitted = Callable[[Space, int, bytes], bytes | None]
OnInspected = Callable[["list[KeyState] | StorageError"], None]


class _Watch(msgspec.Struct):
    number: int
    partition: int
    keys: tuple[bytes, ...]
    changed: dict[bytes, None] = msgspec.field(default_factory=dict)


class Inspections:
    """Inspects this node's copies, and watches them. Call it from the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        hints: Hints,
        read_committed: ReadCommitted,
        *,
        wall_ms: Callable[[], int],
    ) -> None:
        """``read_committed`` reads a row without pending changes; it raises `Damaged`."""
        self._store = store
        self._hints = hints
        self._read_committed = read_committed
        self._wall_ms = wall_ms
        self._watches: dict[bytes, _Watch] = {}
        """By collector."""
        self._watched: dict[tuple[int, bytes], int] = {}
        """How many watches each key is in."""
        self.is_regrouping = False
        """Whether older records of keys in sorted buckets may lie in other partitions."""
        hints.on_kept.subscribe(self.note)

    def note(self, partition: int, key: bytes) -> None:
        """Note that a copy, a hint or a proposal was stored, or is about to be."""
        if self._watched and (partition, key) in self._watched:
            for watch in self._watches.values():
                if watch.partition == partition and key in watch.keys:
                    watch.changed[key] = None

    def inspect(
        self,
        collector: bytes,
        number: int,
        partition: int,
        keys: Sequence[bytes],
        *,
        is_primary: bool,
        on_inspected: OnInspected,
    ) -> None:
        """Call ``on_inspected`` with what is on disk of ``keys``, and watch them from now on.

        A damaged copy is an obstacle at a primary only: others never get theirs repaired. Raises
        `StorageError`.
        """
        watch = _Watch(number, partition, tuple(keys))
        self._replace(collector, watch)

        def on_commit(error: StorageError | None) -> None:
            if error is not None:
                on_inspected(error)
            else:
                # All that is applied now is on disk: the next batch has not begun.
                on_inspected([self._state(watch, key, is_primary=is_primary) for key in keys])

        self._store.submit((), on_commit, durable=True)

    def _state(self, watch: _Watch, key: bytes, *, is_primary: bool) -> KeyState:
        partition = watch.partition
        try:
            copy = self._read_committed(Space.RECORDS, partition, key)
            pending = self._store.get(Space.RECORDS, partition, key)
        except Damaged:
            return KeyState(0, True, DAMAGED if is_primary else "")
        if self._has_hint(partition, key):
            return KeyState(0, False, HINTED)
        if is_strong(key) and self._has_proposal(partition, key):
            return KeyState(0, False, UNDECIDED)
        if is_sorted(key) and self.is_regrouping:
            return KeyState(0, False, REGROUPING)
        if pending != copy or key in watch.changed:
            return KeyState(0, False, CHANGING)
        if copy is None:
            return KeyState(0, True, "")
        return KeyState(digest_of(key, copy), is_gone_at(decode_record(copy), self._wall_ms()), "")

    def _has_hint(self, partition: int, key: bytes) -> bool:
        """Whether a hint is on disk or pending. A damaged one is lost, and cannot come back."""
        if self._hints.get_or_nothing(partition, key) is not None:
            return True
        try:
            return self._read_committed(Space.HINTS, partition, key) is not None
        except Damaged:
            return False

    def _has_proposal(self, partition: int, key: bytes) -> bool:
        """Whether a record was accepted that may still replace a tombstone."""
        try:
            return self._read_committed(Space.META, partition, PROPOSAL + key) is not None
        except Damaged:
            return False

    def changed_since(self, collector: bytes, number: int) -> list[int] | None:
        """Indices of the keys that were stored since this inspection; None if it is not known."""
        watch = self._watches.get(collector)
        if watch is None or watch.number != number:
            return None
        return [index for index, key in enumerate(watch.keys) if key in watch.changed]

    def keep(self, members: Collection[bytes]) -> None:
        """End the watches for collectors that are no ``members`` any more."""
        for collector in [node for node in self._watches if node not in members]:
            self._end(collector)

    def _end(self, collector: bytes) -> None:
        before = self._watches.pop(collector, None)
        if before is not None:
            for key in before.keys:
                self._count(before.partition, key, -1)

    def _replace(self, collector: bytes, watch: _Watch) -> None:
        self._end(collector)
        self._watches[collector] = watch
        for key in watch.keys:
            self._count(watch.partition, key, 1)

    def _count(self, partition: int, key: bytes, change: int) -> None:
        left = self._watched.get((partition, key), 0) + change
        if left:
            self._watched[partition, key] = left
        else:
            del self._watched[partition, key]

    def _check(self) -> None:
        keys = [(w.partition, key) for w in self._watches.values() for key in w.keys]
        assert sorted(set(keys)) == sorted(self._watched)
        assert len(keys) == sum(self._watched.values())
