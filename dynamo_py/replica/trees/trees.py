"""The Merkle trees of a node's replicas. Each is built by a scan, and then updated by every write.

A tree is built when it is first requested (`want`), by scanning the partition in key order, one
page at a time (`build_page`). A write during the scan updates the tree if the scan has already
passed its key (`note_changes`). Otherwise, the scan will read the new record later.

    no tree --want--> building --end of the scan--> built
    any tree --mark_dirty (damage found, or a commit failed)--> building, from the first key

A large record is hashed in steps (`build_page`), so that it does not block the event loop. Its tree
counts as still being built until the last step.

A damaged record is left out of its tree, and `is_built` returns False for that tree. An
anti-entropy exchange can still use the tree to fetch the record from other replicas.

Each tree takes 8 KiB of memory, or 2 MiB in total on a node that holds all of 256 partitions. The
range digests (`dynamo_py.replica.trees.range_digests`) add half a byte per record.

Invariant: a built tree matches the records that are visible in the store, including pending
changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from heapq import nlargest
from operator import itemgetter

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.replica.changes import RecordChange
from dynamo_py.replica.store import RowStore
from dynamo_py.replica.trees.hash_tree import DigestInSteps, HashTree
from dynamo_py.replica.trees.range_digests import (
    LARGE_REPLICA_KEYS,
    RANGE_KEYS,
    RangeDigest,
    RangeDigests,
    ends_range,
)
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import ABOVE_ALL, ALL_KEYS, DamagedStore, RowPage, Space

PAGE_ROWS = 200
"""Number of rows that one `Trees.build_page` reads. With 1 KiB values, this takes about 1 ms."""

LARGE_GROUP_KEYS = 8192
"""Minimum size of a group that `Trees.largest_groups` reports. Group sizes are estimated from a
sample, and from this size on the error is at most a few tens of percent."""

UNHASHED_MAX = 4
"""Maximum number of large records waiting to be hashed. Each stays in memory while it waits."""


class _Tree:
    """One replica's Merkle tree, range digests and size.

    ``cursor`` is the last key that the building scan has read, or None if the scan has finished.
    """

    __slots__ = ("bytes", "cursor", "damaged", "groups", "hashes", "keys", "ranges")

    def __init__(self) -> None:
        self.hashes = HashTree()
        self.ranges = RangeDigests()
        self.groups: Counter[bytes] = Counter()
        """The number of range boundaries in each group of a sorted bucket, to estimate its size."""
        self.cursor: bytes | None = b""
        self.damaged: set[bytes] = set()
        """The keys that the tree omits, because the scan could not read their records."""
        self.keys = 0
        self.bytes = 0
        """The total size of the keys and records."""

    def add(self, key: bytes, record: bytes) -> None:
        """Count and hash a record that the scan has read."""
        self.count(key, len(record), 1)
        self.ranges.add(key, self.hashes.replace(key, None, record))

    def count(self, key: bytes, record_bytes: int, sign: int) -> None:
        """Update the sizes and range boundaries for a key that is added (1) or removed (-1).

        Call this before you hash the change.
        """
        self.keys += sign
        self.bytes += sign * (len(key) + record_bytes)
        if ends_range(key):
            if sign < 0:
                self.ranges.join(key)
            else:
                self.ranges.split(key)
            if is_sorted(key):
                group = group_of(key)
                self.groups[group] += sign
                if not self.groups[group]:
                    del self.groups[group]


class Trees:
    """A Merkle tree for each requested partition. Use it only from the event loop's thread."""

    def __init__(self, store: RowStore, *, on_damage: Callable[[int], None]) -> None:
        """``on_damage`` is called with the partition when a scan finds a damaged record."""
        self._store = store
        self._on_damage = on_damage
        self._trees: dict[int, _Tree] = {}
        self._unhashed: dict[tuple[int, bytes], DigestInSteps] = {}
        """Large records that are not yet hashed into their trees, by partition and key."""
        self.on_wanted: Subscribers[[]] = Subscribers()
        """Called when a tree needs to be built."""
        self.on_page: Subscribers[[int, bytes, RowPage]] = Subscribers()
        """Called with the partition, the start key and each page from which a tree is built."""

    # --- changes --------------------------------------------------------------------------------

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Update the trees after the store has accepted ``changes``."""
        trees = self._trees
        for change in changes:
            tree, key = trees.get(change.partition), change.key
            if tree is None or not (tree.cursor is None or key <= tree.cursor):
                continue
            old, new = change.before, change.after
            if tree.damaged and key in tree.damaged:
                tree.damaged.remove(key)
                old = None  # The tree omits the record, even if it has become readable again.
            if old is not None and new is not None:
                tree.bytes += len(new) - len(old)
            elif new is not None:
                tree.count(key, len(new), 1)
            elif old is not None:
                tree.count(key, len(old), -1)
            else:
                continue  # A damaged record was removed, which the tree does not include.
            if self._unhashed or (new is not None and len(new) >= LARGE_VALUE_BYTES):
                self._hash_large(change.partition, key, old, new, change.before_digest)
            else:
                tree.ranges.add(key, tree.hashes.replace(key, old, new, change.before_digest))

    def _hash_large(
        self, partition: int, key: bytes, old: bytes | None, new: bytes | None, old_digest: int
    ) -> None:
        """Hash a change into its tree, but defer the hashing of ``new`` if it is large.

        If ``old`` was itself still waiting to be hashed, it is simply discarded.
        """
        if self._unhashed.pop((partition, key), None) is not None:
            old = None
        if new is not None and len(new) >= LARGE_VALUE_BYTES and len(self._unhashed) < UNHASHED_MAX:
            self._unhashed[partition, key] = DigestInSteps(key, new)
            self.on_wanted()
            new = None
        tree = self._trees[partition]
        tree.ranges.add(key, tree.hashes.replace(key, old, new, old_digest))

    def _hash_more(self, partition: int) -> None:
        """Hash the next part of one of the partition's waiting large records."""
        for (its_partition, key), digest in self._unhashed.items():
            if its_partition == partition:
                if not digest.step():
                    tree = self._trees[partition]
                    tree.hashes.add(key, digest.digest())
                    tree.ranges.add(key, digest.digest())
                    del self._unhashed[partition, key]
                return

    def _drop_unhashed(self, partition: int) -> None:
        for address in [each for each in self._unhashed if each[0] == partition]:
            del self._unhashed[address]

    def _is_complete(self, partition: int, tree: _Tree) -> bool:
        """Return whether the scan has finished and all large records have been hashed."""
        is_hashed = not any(each == partition for each, _ in self._unhashed)
        return tree.cursor is None and is_hashed

    def mark_dirty(self, partition: int) -> None:
        """Rebuild the partition's tree, because it may include records that were lost."""
        if partition in self._trees:
            self._trees[partition] = _Tree()
            self._drop_unhashed(partition)
            self.on_wanted()

    def damage_found(self, partition: int, keys: Iterable[bytes]) -> None:
        """Rebuild the tree if it includes one of these records, which a read has found damaged."""
        tree = self._trees.get(partition)
        if tree is not None and any(
            key not in tree.damaged and (tree.cursor is None or key <= tree.cursor) for key in keys
        ):
            self.mark_dirty(partition)

    def add_recovered(self, partition: int, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add each of ``rows`` to the tree if an earlier read of its record had failed."""
        tree = self._trees.get(partition)
        if tree is not None and tree.damaged:
            for key, record in rows:
                if key in tree.damaged:
                    tree.damaged.remove(key)
                    tree.add(key, record)

    def mark_all_dirty(self) -> None:
        """Rebuild all trees, because a failed commit has lost records that they include."""
        for partition in list(self._trees):
            self.mark_dirty(partition)

    def drop(self, partition: int) -> None:
        """Free the tree of a partition that this node no longer holds."""
        self._trees.pop(partition, None)
        self._drop_unhashed(partition)

    # --- building -------------------------------------------------------------------------------

    def want(self, partition: int) -> None:
        """Request that the partition's tree be built, unless it already exists."""
        if partition not in self._trees:
            self._trees[partition] = _Tree()
            self.on_wanted()

    @property
    def partitions(self) -> list[int]:
        """The sorted partitions whose trees are built or being built."""
        return sorted(self._trees)

    def unbuilt(self) -> list[int]:
        """Return the sorted partitions whose trees are still being built."""
        return sorted(p for p, tree in self._trees.items() if not self._is_complete(p, tree))

    def is_building(self, partition: int) -> bool:
        """Return whether the partition's tree is still being built."""
        tree = self._trees.get(partition)
        return tree is not None and not self._is_complete(partition, tree)

    def build_page(self, partition: int) -> None:
        """Do the next step of building the partition's tree, if any work remains.

        A step scans one page of records or, after the scan, hashes part of a large record.
        """
        tree = self._trees.get(partition)
        if tree is None or tree.cursor is None:
            self._hash_more(partition)
            return
        try:
            page = self._store.scan(Space.RECORDS, partition, tree.cursor, PAGE_ROWS)
        except DamagedStore:  # Trying again would keep the other trees from being built.
            page = RowPage((), damaged_keys=(ABOVE_ALL,))
        for key, record in page.rows:
            tree.add(key, record)
        self.on_page(partition, tree.cursor, page)
        tree.cursor = page.next_start
        if page.damaged_keys:
            tree.damaged.update(page.damaged_keys)
            self._on_damage(partition)

    def read_range(self, partition: int) -> bool:
        """Reread one page of a key range whose digest is unknown, because a write has split it.

        Returns whether there was such a range. This applies only to large replicas, because small
        replicas are never compared by ranges.
        """
        tree = self._trees.get(partition)
        if tree is None or tree.keys < LARGE_REPLICA_KEYS or not self._is_complete(partition, tree):
            return False
        unread = tree.ranges.next_unknown()
        if unread is None:
            return False
        within = ALL_KEYS.until(unread.end)
        page = self._store.scan(Space.RECORDS, partition, unread.cursor, PAGE_ROWS, within)
        included = [row for row in page.rows if row[0] not in tree.damaged]
        tree.ranges.take(unread, included, page.next_start)
        if page.damaged_keys:
            self.damage_found(partition, page.damaged_keys)
            self._on_damage(partition)
        return True

    # --- reading --------------------------------------------------------------------------------

    def is_built(self, partition: int) -> bool:
        """Return whether the tree is complete and omits no damaged record."""
        tree = self._trees.get(partition)
        return tree is not None and self._is_complete(partition, tree) and not tree.damaged

    def tree(self, partition: int) -> HashTree | None:
        """Return the partition's Merkle tree, or None if it is not built yet.

        If there is no tree, this call requests it. The tree omits damaged records.
        """
        tree = self._trees.get(partition)
        if tree is None:
            self.want(partition)
            return None
        return tree.hashes if self._is_complete(partition, tree) else None

    def ranges(self, partition: int, start: bytes, limit: int) -> list[RangeDigest]:
        """Return the range digests after ``start``, or an empty list if the tree is not built."""
        tree = self._trees.get(partition)
        is_complete = tree is not None and self._is_complete(partition, tree)
        return tree.ranges.page(start, limit) if tree is not None and is_complete else []

    def largest_groups(self, count: int) -> list[tuple[bytes, int]]:
        """Return the ``count`` largest groups of sorted buckets, with their estimated key counts.

        Only groups with at least `LARGE_GROUP_KEYS` keys are reported, and only from partitions
        that have a tree. A cluster of one node may have no trees, but a large group cannot
        unbalance it either. Takes O(n), where n is the number of groups with at least a few hundred
        keys.
        """
        samples = LARGE_GROUP_KEYS // RANGE_KEYS
        found = (
            (group, ends * RANGE_KEYS)
            for tree in self._trees.values()
            for group, ends in tree.groups.items()
            if ends >= samples
        )
        return nlargest(count, found, key=itemgetter(1))

    def size(self, partition: int) -> tuple[int, int]:
        """Return the replica's number of keys and size in bytes, as far as it has been scanned."""
        tree = self._trees.get(partition)
        return (0, 0) if tree is None else (tree.keys, tree.bytes)

    # --- checking -------------------------------------------------------------------------------

    def _check(self) -> None:
        for partition in self._trees:
            if self.is_built(partition):
                self._check_tree(partition)

    def _check_tree(self, partition: int) -> None:
        """Assert that a built tree equals a new tree from a full scan."""
        fresh = _Tree()
        start: bytes | None = b""
        while start is not None:
            page = self._store.scan(Space.RECORDS, partition, start, PAGE_ROWS)
            if page.damaged_keys:
                return  # No read or build has found the damage yet, so the tree has the record.
            for key, record in page.rows:
                fresh.add(key, record)
            start = page.next_start
        kept = self._trees[partition]
        assert fresh.hashes.root() == kept.hashes.root(), f"partition {partition}"
        assert (fresh.keys, fresh.bytes) == (kept.keys, kept.bytes), f"partition {partition}"
        assert fresh.groups == kept.groups, f"partition {partition}"
        kept.ranges._check()
        pages = (tree.ranges.page(b"", fresh.keys + 1) for tree in (fresh, kept))
        pairs = zip(*pages, strict=True)
        for (end, digest), (its_end, its_digest) in pairs:
            assert end == its_end, f"partition {partition}"
            assert its_digest in (digest, None), f"partition {partition}"
