"""The hash trees of a node's copies: built by a scan, then updated by each write.

A tree is built when it is first asked for (`want`), by scanning the partition in key order, a page
at a time (`build_page`). A write during the scan changes the tree if the scan has passed its key
(`note`); otherwise the scan will read it.

    no tree --want--> building --end of the scan--> built
    any tree --mark_dirty (damage found, or a commit failed)--> building, from the first key on

A large record is hashed in steps (`build_page`), for which its event loop would else stand still.
Until then its tree counts as being built.

A damaged record is left out of its tree. An exchange can use such a tree, to find what other copies
have in its place, but `is_built` is False for it.

Memory: 8 KiB for each tree, 2 MiB on a node that holds all of 256 partitions; and half a byte a
record for the digests of ranges (`dynamo_py.replica.trees.range_digests`).

Invariant: a built tree is the tree of the records that the store shows, pending changes included.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from heapq import nlargest
from operator import itemgetter

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.replica.store import RowStore
from dynamo_py.replica.trees.hash_tree import DigestInSteps, HashTree
from dynamo_py.replica.trees.range_digests import (
    LARGE_COPY_KEYS,
    RANGE_KEYS,
    RangeDigest,
    RangeDigests,
    ends_range,
)
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import ALL_KEYS, Space

PAGE_ROWS = 200
"""Rows read by one `Trees.build_page`: about a millisecond's work with values of 1 KiB."""

LARGE_GROUP_KEYS = 8192
"""From so many keys on the size of a group is known within some tenths."""

UNHASHED_MAX = 4
"""So many large records wait to be hashed at most, since each is kept in memory until then."""


class _Tree:
    """A tree, the size of its copy, and the last key scanned (``cursor``; None: all are)."""

    __slots__ = ("bytes", "cursor", "groups", "has_damage", "hashes", "keys", "ranges")

    def __init__(self) -> None:
        self.hashes = HashTree()
        self.ranges = RangeDigests()
        self.groups: Counter[bytes] = Counter()
        """How many ranges end in each group of a sorted bucket: a sample of its keys."""
        self.cursor: bytes | None = b""
        self.has_damage = False
        self.keys = 0
        self.bytes = 0
        """Of keys and records."""

    def add(self, key: bytes, record: bytes) -> None:
        """Take in a record that the scan has read."""
        self.count(key, None, record)
        self.hash(key, None, record)

    def hash(self, key: bytes, old: bytes | None, new: bytes | None, old_digest: int = 0) -> None:
        """As `HashTree.replace`, for a change that is counted."""
        self.ranges.add(key, self.hashes.replace(key, old, new, old_digest))

    def count(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Count ``new`` in place of ``old``."""
        self.bytes += len(new or b"") - len(old or b"")
        if (old is None) == (new is None):
            return
        sign = -1 if new is None else 1
        self.keys += sign
        self.bytes += sign * len(key)
        if ends_range(key):
            if new is None:
                self.ranges.join(key)
            else:
                self.ranges.split(key)
            if is_sorted(key):
                group = group_of(key)
                self.groups[group] += sign
                if not self.groups[group]:
                    del self.groups[group]


class Trees:
    """One tree for each partition that was asked for. For the event loop's thread only."""

    def __init__(self, store: RowStore, *, on_damage: Callable[[int], None]) -> None:
        """``on_damage`` is called with the partition when a scan finds a damaged record."""
        self._store = store
        self._on_damage = on_damage
        self._trees: dict[int, _Tree] = {}
        self._unhashed: dict[tuple[int, bytes], DigestInSteps] = {}
        """The large records that their trees lack, by partition and key."""
        self.on_wanted: Subscribers[[]] = Subscribers()
        """Called when there is a tree to build."""

    # --- changes --------------------------------------------------------------------------------

    def note(
        self,
        partition: int,
        key: bytes,
        old: bytes | None,
        new: bytes | None,
        old_digest: int = 0,
    ) -> None:
        """Take in a change that the store has accepted: ``key`` had ``old`` and has ``new``.

        ``old_digest`` is the digest of ``old``, if it is known.
        """
        tree = self._trees.get(partition)
        if tree is None or not (tree.cursor is None or key <= tree.cursor):
            return
        tree.count(key, old, new)
        if self._unhashed or (new is not None and len(new) >= LARGE_VALUE_BYTES):
            self._hash_large(partition, key, old, new, old_digest)
        else:
            tree.hash(key, old, new, old_digest)

    def _hash_large(
        self, partition: int, key: bytes, old: bytes | None, new: bytes | None, old_digest: int
    ) -> None:
        """As `_Tree.hash`, where ``old`` may not be hashed yet, and ``new`` is left for later."""
        if self._unhashed.pop((partition, key), None) is not None:
            old = None
        if new is not None and len(new) >= LARGE_VALUE_BYTES and len(self._unhashed) < UNHASHED_MAX:
            self._unhashed[partition, key] = DigestInSteps(key, new)
            self.on_wanted()
            new = None
        self._trees[partition].hash(key, old, new, old_digest)

    def _hash_more(self, partition: int) -> None:
        """Take one step with a large record of this partition."""
        for (its_partition, key), digest in self._unhashed.items():
            if its_partition == partition:
                if not digest.step():
                    tree = self._trees[partition]
                    tree.hashes.add(key, digest.digest())
                    tree.ranges.add(key, digest.digest())
                    del self._unhashed[partition, key]
                return

    def _forget_unhashed(self, partition: int) -> None:
        for place in [each for each in self._unhashed if each[0] == partition]:
            del self._unhashed[place]

    def _is_complete(self, partition: int, tree: _Tree) -> bool:
        """Whether all records that it should have are in the tree."""
        is_hashed = not any(each == partition for each, _ in self._unhashed)
        return tree.cursor is None and is_hashed

    def mark_dirty(self, partition: int) -> None:
        """Build the partition's tree again: it may contain records that are lost."""
        if partition in self._trees:
            self._trees[partition] = _Tree()
            self._forget_unhashed(partition)
            self.on_wanted()

    def damage_found(self, partition: int) -> None:
        """Build the tree again after a read found damage, unless its scan has found some too."""
        if not self.has_damage(partition):
            self.mark_dirty(partition)

    def mark_all_dirty(self) -> None:
        """Build all trees again: a failed commit has lost records that they contain."""
        for partition in list(self._trees):
            self.mark_dirty(partition)

    def drop(self, partition: int) -> None:
        """Free the tree of a partition that this node does not hold any more."""
        self._trees.pop(partition, None)
        self._forget_unhashed(partition)

    # --- building -------------------------------------------------------------------------------

    def want(self, partition: int) -> None:
        """Have the partition's tree built if there is none."""
        if partition not in self._trees:
            self._trees[partition] = _Tree()
            self.on_wanted()

    @property
    def partitions(self) -> list[int]:
        """The partitions that have a tree, or will have, sorted."""
        return sorted(self._trees)

    def unbuilt(self) -> list[int]:
        """The partitions whose trees are being built, sorted."""
        return sorted(p for p, tree in self._trees.items() if not self._is_complete(p, tree))

    def is_building(self, partition: int) -> bool:
        """Whether the partition's tree is being built."""
        tree = self._trees.get(partition)
        return tree is not None and not self._is_complete(partition, tree)

    def build_page(self, partition: int) -> None:
        """Scan the next page of a partition whose tree is being built; else do nothing."""
        tree = self._trees.get(partition)
        if tree is None or tree.cursor is None:
            self._hash_more(partition)
            return
        page = self._store.scan(Space.RECORDS, partition, tree.cursor, PAGE_ROWS)
        for key, record in page.rows:
            tree.add(key, record)
        tree.cursor = page.next_start
        if page.damaged_keys:
            tree.has_damage = True
            self._on_damage(partition)

    def read_range(self, partition: int) -> bool:
        """Read a page of a range that writes have split; returns whether there was any.

        Only of large copies: of others nobody asks for ranges.
        """
        tree = self._trees.get(partition)
        if tree is None or tree.keys < LARGE_COPY_KEYS or not self._is_complete(partition, tree):
            return False
        unread = tree.ranges.next_unknown()
        if unread is None:
            return False
        within = ALL_KEYS.until(unread.end)
        page = self._store.scan(Space.RECORDS, partition, unread.cursor, PAGE_ROWS, within)
        tree.ranges.take(unread, page.rows, page.next_start)
        if page.damaged_keys:
            self.damage_found(partition)
            self._on_damage(partition)
        return True

    # --- reading --------------------------------------------------------------------------------

    def is_built(self, partition: int) -> bool:
        """Whether the tree contains all records of the copy: it is complete, and without damage."""
        tree = self._trees.get(partition)
        return tree is not None and self._is_complete(partition, tree) and not tree.has_damage

    def has_damage(self, partition: int) -> bool:
        """Whether the scan has found a damaged record, which the tree lacks."""
        tree = self._trees.get(partition)
        return tree is not None and tree.has_damage

    def tree(self, partition: int) -> HashTree | None:
        """The tree, without damaged records. None until it is built, which this call requests."""
        tree = self._trees.get(partition)
        if tree is None:
            self.want(partition)
            return None
        return tree.hashes if self._is_complete(partition, tree) else None

    def ranges(self, partition: int, start: bytes, limit: int) -> list[RangeDigest]:
        """The digests of the next ranges of a built tree; none while it is being built."""
        tree = self._trees.get(partition)
        is_complete = tree is not None and self._is_complete(partition, tree)
        return tree.ranges.page(start, limit) if tree is not None and is_complete else []

    def largest_groups(self, count: int) -> list[tuple[bytes, int]]:
        """The largest groups of sorted buckets, and about how many keys each has.

        Only those of `LARGE_GROUP_KEYS` or more, in partitions that have a tree: on a node that is
        alone there is nothing to spread a group over. O(n) for n groups of some hundred keys.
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
        """Keys and bytes of the copy, as far as its tree was scanned."""
        tree = self._trees.get(partition)
        return (0, 0) if tree is None else (tree.keys, tree.bytes)

    # --- checking -------------------------------------------------------------------------------

    def _check(self) -> None:
        for partition in self._trees:
            if self.is_built(partition):
                self._check_tree(partition)

    def _check_tree(self, partition: int) -> None:
        """Compare a built tree with a new one from a full scan."""
        fresh = _Tree()
        start: bytes | None = b""
        while start is not None:
            page = self._store.scan(Space.RECORDS, partition, start, PAGE_ROWS)
            if page.damaged_keys:
                return  # Not found by a read or a build yet, so the tree still contains the record.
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
