"""The Merkle trees of a node's replicas. Each is built by a scan, and then updated by every write.

A tree is built when it is first requested (`want`), by scanning the partition in key order, one
page at a time (`build_page`). A write during the scan updates the tree if the scan has already
passed its key (`note_changes`). Otherwise, the scan will read the new record later.

    no tree --want--> building --end of the scan--> built
    no tree --restore (`dynamo_py.storage.replica.trees.saved_trees`)--> built
    any tree --mark_dirty (damage found, or a commit failed)--> building, from the first key

A large record is hashed in steps (`build_page`), so that it does not block the event loop. Its tree
counts as still being built until the last step.

A damaged record is left out of its tree, and `is_built` returns False for that tree. An
anti-entropy exchange can still use the tree to fetch the record from other replicas.

The leaves of a tree take 8 KiB of memory, or less if the replica has only a few dozen keys. The
range digests (`dynamo_py.storage.replica.trees.range_digests`) add a third of a byte per record.

Invariant: a built tree matches the records that are visible in the store, including pending
changes.

An *edit* describes one change to a tree, and is stored if the tree has been saved to disk.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from operator import itemgetter

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import ABOVE_ALL, ALL_KEYS, DamagedStore, RowPage, Space
from dynamo_py.storage.prefetch import Prefetcher
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.trees.hash_tree import DigestInSteps, HashTree, digest_of, packed
from dynamo_py.storage.replica.trees.range_digests import RANGE_KEYS, RangeDigests
from dynamo_py.storage.replica.trees.replica_tree import (
    ADDED,
    CUT,
    DEFERRED,
    REMOVED,
    REPLACED,
    RESOLVED,
    ReplicaTree,
    TreeEdit,
)

PAGE_ROWS = 200
"""Number of rows that one `Trees.build_page` reads. With 1 KiB values, this takes about 1 ms."""

PAGE_COST_ROWS = 4
"""Fixed cost of reading a page, expressed in rows."""
LARGE_GROUP_KEYS = 8192
"""Minimum size of a group that `Trees.largest_groups` reports. Group sizes are estimated from a
sample, and from this size on the error is at most a few tens of percent."""

UNHASHED_MAX = 4
"""Maximum number of large records waiting to be hashed. Each stays in memory while it waits."""


class Trees:
    """A Merkle tree for each requested partition. Use it only from the event loop's thread."""

    def __init__(
        self, store: RowStore, *, on_damage: Callable[[int], None], wall_ms: Callable[[], int]
    ) -> None:
        """``on_damage`` is called with the partition when a scan finds a damaged record."""
        self._store = store
        self._on_damage = on_damage
        self._wall_ms = wall_ms
        self.by_partition: dict[int, ReplicaTree] = {}
        """The trees that are built or being built. Do not add or remove any directly."""
        self.revision = 0
        """Increases when a tree gains or loses a record, so that idle loops can skip all trees."""
        self._scanning: set[int] = set()
        """The partitions whose building scan has not finished."""
        self._unhashed: dict[tuple[int, bytes], DigestInSteps] = {}
        """Large records that are not yet hashed into their trees, by partition and key."""
        self.on_wanted: Subscribers[[]] = Subscribers()
        """Called when a tree needs to be built."""
        self.on_page: Subscribers[[int, bytes, RowPage]] = Subscribers()
        """Called with the partition, the start key and each page from which a tree is built."""
        self.on_edits: Callable[[list[TreeEdit]], None] = lambda edits: None
        """Called with the edits of saved trees. `Subscribers` would add a call to every put."""
        self.on_unsaved: Subscribers[[int]] = Subscribers()
        """Called with the partition of a saved tree that changes without an edit."""
        self.on_all_dirty: Subscribers[[]] = Subscribers()
        """Called before all trees are rebuilt."""

    # --- changes --------------------------------------------------------------------------------

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Update the trees, directly after the store has accepted ``changes``."""
        trees, unhashed = self.by_partition, self._unhashed
        edits: list[TreeEdit] = []
        self.revision += 1
        for change in changes:
            partition, key, old, new = change.partition, change.key, change.before, change.after
            tree = trees.get(partition)
            # Skip a key that the building scan has yet to reach. A finished scan has no cursor.
            if tree is None or not (tree.cursor is None or key <= tree.cursor):
                continue
            if tree.damaged and key in tree.damaged:
                tree.damaged.remove(key)
                old = None  # The tree omits the record, even if it has become readable again.
            if old is not None and new is not None:
                kind, grown_bytes = REPLACED, len(new) - len(old)
            elif new is not None:
                kind, grown_bytes = ADDED, len(key) + len(new)
            elif old is not None:
                kind, grown_bytes = REMOVED, -len(key) - len(old)
            else:
                continue  # A damaged record was removed, which the tree does not include.
            # A large record is hashed later, in steps, and so is left out of this digest.
            if unhashed or (new is not None and len(new) >= LARGE_VALUE_BYTES):
                old, new = self._defer_large(partition, key, old, new)
            # One XOR removes the old record's digest from the tree, and adds the new one.
            digest = 0
            if old is not None:
                digest = change.before_digest or digest_of(key, old)
            if new is not None:
                digest ^= digest_of(key, new)
            tree.change(kind, key, digest, grown_bytes)
            if tree.is_saved:
                edits.append((partition, kind, key, digest, grown_bytes))
        if edits:
            self.on_edits(edits)

    def note_run(
        self, partition: int, keys: Sequence[bytes], records: Sequence[bytes], sign: int
    ) -> None:
        """Like `note_changes`, for records that are all new (``sign`` is 1) or all removed (-1).

        They need not be stored atomically, because the saved tree is discarded and saved again.
        """
        tree = self.by_partition.get(partition)
        if tree is None:
            return
        self._unsave(partition)
        self.revision += 1
        rows = zip(keys, records, strict=True)
        if self.is_built(partition):
            tree.change_run(sign, keys, records)
        # The tree is incomplete or omits damaged records, so each key needs the usual checks.
        elif sign == ADDED:
            self.note_changes(RecordChange(partition, key, None, new, None) for key, new in rows)
        else:
            self.note_changes(RecordChange(partition, key, old, None, None) for key, old in rows)

    def _defer_large(
        self, partition: int, key: bytes, old: bytes | None, new: bytes | None
    ) -> tuple[bytes | None, bytes | None]:
        """Defer the hashing of ``new`` if it is large, and return the records to hash now.

        If ``old`` was itself still waiting to be hashed, it is simply discarded.
        """
        if self._unhashed.pop((partition, key), None) is not None:
            self._report(partition, RESOLVED, key)
            old = None
        if new is not None and len(new) >= LARGE_VALUE_BYTES and len(self._unhashed) < UNHASHED_MAX:
            self._unhashed[partition, key] = DigestInSteps(key, new)
            self._report(partition, DEFERRED, key)
            self.on_wanted()
            new = None
        return old, new

    def _hash_more(self, partition: int) -> None:
        """Hash the next part of one of the partition's waiting large records."""
        keys = self.unhashed(partition)
        if not keys:
            return
        key = keys[0]
        has_more = self._unhashed[partition, key].step()
        if not has_more:
            digest = self._unhashed.pop((partition, key)).digest()
            # The key and its size were counted when it was stored. Only the digest is missing.
            self.by_partition[partition].change(REPLACED, key, digest, 0)
            self._report(partition, REPLACED, key, digest)
            self._report(partition, RESOLVED, key)

    def _report(self, partition: int, kind: int, key: bytes, digest: int = 0) -> None:
        if self.by_partition[partition].is_saved:
            self.on_edits([(partition, kind, key, digest, 0)])

    def _unsave(self, partition: int) -> None:
        tree = self.by_partition.get(partition)
        if tree is not None and tree.is_saved:
            tree.is_saved = False
            self.on_unsaved(partition)

    def unhashed(self, partition: int) -> list[bytes]:
        """Return the keys of the partition's large records that are waiting to be hashed."""
        return [key for each, key in self._unhashed if each == partition]

    def _is_complete(self, partition: int, tree: ReplicaTree) -> bool:
        """Return whether the scan has finished and all large records have been hashed."""
        return tree.cursor is None and not (self._unhashed and self.unhashed(partition))

    def mark_dirty(self, partition: int) -> None:
        """Rebuild the partition's tree, because it may include records that were lost."""
        if partition in self.by_partition:
            self.drop(partition)
            self.want(partition)

    def damage_found(self, partition: int, keys: Iterable[bytes]) -> None:
        """Rebuild the tree if it includes one of these records, which a read has found damaged."""
        tree = self.by_partition.get(partition)
        if tree is not None and any(
            key not in tree.damaged and (tree.cursor is None or key <= tree.cursor) for key in keys
        ):
            self.mark_dirty(partition)

    def add_recovered(self, partition: int, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add each of ``rows`` to the tree if an earlier read of its record had failed."""
        tree = self.by_partition.get(partition)
        if tree is not None and tree.damaged:
            for key, record in rows:
                if key in tree.damaged:
                    tree.damaged.remove(key)
                    tree.change_all(ADDED, [(key, record)])
                    self.revision += 1

    def mark_all_dirty(self) -> None:
        """Rebuild all trees, because they may include records that were lost."""
        self.on_all_dirty()
        for partition in list(self.by_partition):
            self.mark_dirty(partition)

    def drop(self, partition: int) -> None:
        """Free the tree of a partition that this node no longer holds."""
        self._unsave(partition)
        self.by_partition.pop(partition, None)
        self._scanning.discard(partition)
        for key in self.unhashed(partition):
            del self._unhashed[partition, key]

    # --- building -------------------------------------------------------------------------------

    def restore(self, partition: int, tree: ReplicaTree, unhashed: Mapping[bytes, bytes]) -> None:
        """Use a saved tree, which lacks only the digests of the large records ``unhashed``."""
        self.by_partition[partition] = tree
        self._scanning.discard(partition)
        self.revision += 1
        for key, record in unhashed.items():
            self._unhashed[partition, key] = DigestInSteps(key, record)

    def want(self, partition: int) -> None:
        """Request that the partition's tree be built, unless it already exists."""
        if partition not in self.by_partition:
            self.by_partition[partition] = ReplicaTree()
            self._scanning.add(partition)
            self.on_wanted()

    def build_empty(self, partitions: Iterable[int]) -> None:
        """Build the missing trees of those ``partitions`` that have no records, without waiting.

        An unknown root would make a peer copy the partition. In a large join, these copies would
        take the permits that the builder needs, and so cause further copies.
        """
        missing = {p for p in partitions if p not in self.by_partition or p in self._scanning}
        if missing:
            occupied = self._store.occupied(Space.RECORDS, range(min(missing), max(missing) + 1))
            for partition in sorted(missing.difference(occupied)):
                self.want(partition)
                self.build_page(partition)

    @property
    def partitions(self) -> list[int]:
        """The sorted partitions whose trees are built or being built."""
        return sorted(self.by_partition)

    def unbuilt(self) -> list[int]:
        """Return the sorted partitions whose trees are still being built."""
        return sorted(self._scanning.union(partition for partition, _ in self._unhashed))

    def uncut(self) -> list[int]:
        """Return the sorted partitions for which `read_range` has, or will have, work to do."""
        return sorted([each for each, tree in self.by_partition.items() if tree.ranges.uncut])

    def is_building(self, partition: int) -> bool:
        """Return whether the partition's tree is still being built."""
        tree = self.by_partition.get(partition)
        return tree is not None and not self._is_complete(partition, tree)

    def age_s(self, partition: int) -> float:
        """Return the time since the tree's scan has finished, or 0 if it has not."""
        tree = self.by_partition.get(partition)
        if tree is None or tree.cursor is not None:
            return 0.0
        return abs(self._wall_ms() - tree.scanned_ms) / 1000  # The clock may have been set back.

    @property
    def prefetch(self) -> Prefetcher:
        """Loads the pages of `build_page` and `read_range` in threads."""
        return self._store.prefetch

    def build_page(self, partition: int) -> float:
        """Do the next step of building the partition's tree, if any work remains.

        A step scans one page of records or, after the scan, hashes part of a large record. Return
        its cost, which is 1 for a full page.
        """
        tree = self.by_partition.get(partition)
        if tree is None or tree.cursor is None:
            self._hash_more(partition)
            return 1
        try:
            page = self._store.scan(Space.RECORDS, partition, tree.cursor, PAGE_ROWS)
        except DamagedStore:  # Trying again would keep the other trees from being built.
            # End the scan with an impossible damaged key, so that the tree never counts as built.
            page = RowPage((), damaged_keys=(ABOVE_ALL,))
        before_bytes = tree.size_bytes
        tree.change_all(ADDED, page.rows)
        self.revision += 1
        self.on_page(partition, tree.cursor, page)
        tree.cursor = page.next_start
        tree.scanned_ms = self._wall_ms()
        if tree.cursor is None:
            self._scanning.discard(partition)
        if page.damaged_keys:
            tree.damaged.update(page.damaged_keys)
            self._on_damage(partition)
        # For the cost, each KiB counts as a row if the records are large.
        read_kib = (tree.size_bytes - before_bytes) // 1024
        rows = max(len(page.rows), read_kib)
        return min(1, (rows + PAGE_COST_ROWS) / PAGE_ROWS)

    def next_uncut(self, partition: int) -> tuple[bytes, bytes] | None:
        """Return the keys after which and up to which `read_range` has to read, if any."""
        tree = self.by_partition.get(partition)
        if tree is None or not tree.ranges.uncut or not self._is_complete(partition, tree):
            return None
        end = tree.ranges.uncut[0]
        return tree.ranges.start_of(end), end

    def read_range(self, partition: int) -> bool:
        """Reread one page before a new range boundary. Return whether there was such a boundary.

        A new boundary splits a key range, and the digest of the first part has to be computed from
        its records (see `dynamo_py.storage.replica.trees.range_digests`).
        """
        if (uncut := self.next_uncut(partition)) is None:
            return False
        start, end = uncut
        tree = self.by_partition[partition]
        digest = 0
        page = self._store.scan(Space.RECORDS, partition, start, PAGE_ROWS, ALL_KEYS.until(end))
        for key, record in page.rows:
            if key not in tree.damaged:
                digest ^= digest_of(key, record)
        # If the page ends before the boundary, cut there. The next call continues from that key.
        if page.next_start is not None and start < page.next_start < end:
            end = page.next_start
        tree.ranges.cut(end, digest)
        self._report(partition, CUT, end, digest)
        if page.damaged_keys:
            self.damage_found(partition, page.damaged_keys)
            self._on_damage(partition)
        return True

    # --- reading --------------------------------------------------------------------------------

    def is_built(self, partition: int) -> bool:
        """Return whether the tree is complete and omits no damaged record."""
        tree = self.by_partition.get(partition)
        return tree is not None and self._is_complete(partition, tree) and not tree.damaged

    def tree(self, partition: int) -> HashTree | None:
        """Return the partition's Merkle tree, or None if it is not built yet.

        If there is no tree, this call requests it. The tree omits damaged records.
        """
        tree = self.by_partition.get(partition)
        if tree is None:
            self.want(partition)
            return None
        return tree.hashes if self._is_complete(partition, tree) else None

    def sum_of(self, partitions: Sequence[int]) -> int | None:
        """Return a hash of all records in these partitions. Like `tree`, it may return None."""
        trees = self.by_partition
        asked = set(partitions)
        for partition in sorted(asked.difference(trees)):
            self.want(partition)
        # A tree is incomplete while it is being scanned, or has a large record left to hash.
        if asked & self._scanning or any(each in asked for each, _ in self._unhashed):
            return None
        return digest_of(b"", packed([trees[each].total for each in partitions]))

    def ranges(self, partition: int) -> RangeDigests | None:
        """Like `tree`, but return the partition's range digests."""
        return None if self.tree(partition) is None else self.by_partition[partition].ranges

    def largest_groups(self, count: int) -> list[tuple[bytes, int]]:
        """Return the ``count`` largest groups of sorted buckets, with their estimated key counts.

        Only groups with at least `LARGE_GROUP_KEYS` keys are reported, and only from partitions
        that have a tree. A cluster of one node may have no trees, but a large group cannot
        unbalance it either. Takes O(n), where n is the number of groups with at least a few hundred
        keys.
        """
        # One key in `RANGE_KEYS` is a range boundary, so the boundaries are a sample of the keys.
        boundaries_min = LARGE_GROUP_KEYS // RANGE_KEYS
        found = (
            (group, boundaries * RANGE_KEYS)
            for tree in self.by_partition.values()
            for group, boundaries in tree.groups.items()
            if boundaries >= boundaries_min
        )
        return nlargest(count, found, key=itemgetter(1))

    def size(self, partition: int) -> tuple[int, int]:
        """Return the replica's number of keys and size in bytes, as far as it has been scanned."""
        tree = self.by_partition.get(partition)
        return (0, 0) if tree is None else (tree.keys, tree.size_bytes)

    # --- checking -------------------------------------------------------------------------------

    def _check(self) -> None:
        assert self.unbuilt() == list(filter(self.is_building, self.partitions))
        for partition in self.by_partition:
            if self.is_built(partition):
                self._check_tree(partition)

    def _check_tree(self, partition: int) -> None:
        """Assert that a built tree equals a new tree from a full scan."""
        fresh, kept = ReplicaTree(), self.by_partition[partition]
        digests = [0] * len(kept.ranges.digests)
        start: bytes | None = b""
        while start is not None:
            page = self._store.scan(Space.RECORDS, partition, start, PAGE_ROWS)
            if page.damaged_keys:
                return  # No read or build has found the damage yet, so the tree has the record.
            fresh.change_all(ADDED, page.rows)
            for key, record in page.rows:
                digests[bisect_left(kept.ranges.ends, key)] ^= digest_of(key, record)
            start = page.next_start
        assert fresh.hashes.root() == kept.hashes.root(), f"partition {partition}"
        assert (fresh.keys, fresh.size_bytes) == (kept.keys, kept.size_bytes), (
            f"partition {partition}"
        )
        assert fresh.total == kept.total, f"partition {partition}"
        assert fresh.groups == kept.groups, f"partition {partition}"
        kept.ranges._check()
        assert digests == kept.ranges.digests.tolist(), f"partition {partition}"
        assert {*fresh.ranges.ends} <= {*kept.ranges.ends, *kept.ranges.uncut}
