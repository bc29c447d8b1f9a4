"""One replica's Merkle tree, range digests and size, and the edits that change them. No I/O.

After its scan, a tree changes only through edits. An image of the tree and all later edits
therefore give the current tree (`dynamo_py.storage.replica.trees.saved_trees`).

A *range* is a series of consecutive keys with one digest. It ends at a *boundary*, which is a key
whose leaf number is a multiple of `RANGE_KEYS`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import xor
from typing import Final, TypeAlias

import msgspec
from mmh3 import mmh3_x64_128_utupledigest as hash_pair

from dynamo_py.ring import group_of, is_sorted
from dynamo_py.storage.replica.trees.hash_tree import (
    LEAVES,
    SPARSE_LEAVES_MAX,
    HashTree,
    digest_of,
    packed,
    unpacked,
)
from dynamo_py.storage.replica.trees.range_digests import RANGE_KEYS, RangeDigests

TreeEdit: TypeAlias = tuple[int, int, bytes, int, int]
"""A partition, a kind, a key, a digest, and the number of bytes by which the replica grows.

The numbers of the kinds are stored on disk. The first three are also the change in the number of
keys, and their digest is the XOR of the digests of the old and the new record."""

REMOVED: Final = -1
REPLACED: Final = 0
ADDED: Final = 1
CUT: Final = 2
"""The key now ends a range, which has the digest."""
DEFERRED: Final = 3
"""The key's record is large, and the tree does not have its digest yet."""
RESOLVED: Final = 4
"""The deferred record has been hashed or replaced."""
SAVED: Final = 5
"""The tree equals the stored image whose checksum is the digest."""
DISCARDED: Final = 6
"""The stored image must no longer be used."""


class TreeImage(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a `ReplicaTree`."""

    leaves: bytes
    ends: list[bytes]
    digests: bytes
    uncut: list[bytes]
    greatest: bytes
    groups: dict[bytes, int]
    keys: int
    size_bytes: int
    bucket_sizes: dict[bytes, int] | None
    scanned_ms: int


class ReplicaTree:
    """One replica's Merkle tree, range digests and size."""

    __slots__ = (
        "cursor",
        "damaged",
        "groups",
        "hashes",
        "is_saved",
        "keys",
        "ranges",
        "scanned_ms",
        "size_bytes",
        "total",
    )

    def __init__(self) -> None:
        self.hashes = HashTree()
        self.ranges = RangeDigests()
        self.groups: dict[bytes, int] = {}
        """The number of range boundaries in each group of a sorted bucket, to estimate its size."""
        self.cursor: bytes | None = b""
        """The last key that the building scan has read, or None if the scan has finished."""
        self.damaged: set[bytes] = set()
        """The keys that the tree omits, because the scan could not read their records."""
        self.is_saved = False
        """Whether the store has an image of the tree, so that all edits must be stored too."""
        self.scanned_ms = 0
        """The wall-clock time at which the building scan read its last page."""
        self.total = 0
        """The XOR of the digests of all records. Unlike the root, it is always up to date."""
        self.keys = 0
        self.size_bytes = 0
        """The total size of the keys and records."""

    def change(self, kind: int, key: bytes, digest: int, grown_bytes: int) -> None:
        """Apply an edit of the kind `ADDED`, `REPLACED` or `REMOVED`.

        ``digest`` is the XOR of the old and the new record's digests. ``kind`` is also the change
        in the number of keys.
        """
        # Every replica runs this for every put, so it inlines `leaf_of` and `ends_range`.
        hashes, ranges = self.hashes, self.ranges
        leaf = hash_pair(key)[1] % LEAVES
        hashes.leaves[leaf] ^= digest
        hashes.known_root = None
        self.total ^= digest
        self.size_bytes += grown_bytes
        if kind != REPLACED:
            self.keys += kind
            if hashes.is_sparse and len(hashes.leaves) > SPARSE_LEAVES_MAX:
                # Many leaves are in use, so an array is now smaller than the dictionary.
                hashes.expand()
            if leaf % RANGE_KEYS == 0:
                self._change_boundary(kind, key)
            if key > ranges.greatest:
                ranges.greatest = key
        # Update the digest of the range that contains the key.
        ranges.digests[bisect_left(ranges.ends, key)] ^= digest

    def _change_boundary(self, kind: int, key: bytes) -> None:
        """Add or remove a range boundary, and count it for its group if the bucket is sorted."""
        if kind == ADDED:
            self.ranges.split(key)
        else:
            self.ranges.join(key)
        if is_sorted(key):
            group = group_of(key)
            self.groups[group] = self.groups.get(group, 0) + kind
            if not self.groups[group]:
                del self.groups[group]

    def change_all(self, kind: int, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add (`ADDED`) or remove (`REMOVED`) keys with their records."""
        change = self.change
        for key, record in rows:
            change(kind, key, digest_of(key, record), kind * (len(key) + len(record)))

    def change_run(self, kind: int, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
        """Like `change_all`, but faster, for sorted keys with small records."""
        self.hashes.expand()
        leaves, ranges = self.hashes.leaves, self.ranges
        first = 0
        while first < len(keys):
            # Take the keys up to the end of their range, or up to a key that changes the ranges.
            range_index = bisect_left(ranges.ends, keys[first])
            range_digest = 0
            boundary = None
            is_last_range = range_index == len(ranges.ends)
            stop = len(keys) if is_last_range else bisect_right(keys, ranges.ends[range_index])
            for index in range(first, stop):
                key = keys[index]
                # This inlines `leaf_of`, `digest_of` and `ends_range`.
                leaf = hash_pair(key)[1] % LEAVES
                digest = hash_pair(len(key).to_bytes(4) + key + records[index])[0]
                if leaf % RANGE_KEYS == 0:
                    stop = index
                    boundary = key, digest
                    break
                leaves[leaf] ^= digest
                range_digest ^= digest
            ranges.digests[range_index] ^= range_digest
            self.total ^= range_digest
            self.keys += kind * (stop - first)
            first = stop
            if boundary:
                # The general method handles a boundary. Its size is added below, with all others.
                boundary_key, boundary_digest = boundary
                self.change(kind, boundary_key, boundary_digest, 0)
                first += 1
        if keys:
            ranges.greatest = max(ranges.greatest, keys[-1])
        self.size_bytes += kind * (sum(map(len, keys)) + sum(map(len, records)))
        self.hashes.known_root = None

    def image(self, bucket_sizes: dict[bytes, int] | None) -> TreeImage:
        """Return the stored form of a complete tree. Encode it before the tree changes."""
        assert self.cursor is None, "the scan has finished"
        assert not self.damaged, "an image would hide the damage"
        ranges = self.ranges
        return TreeImage(
            packed(self.hashes.all_leaves()),
            ranges.ends,
            packed(ranges.digests),
            ranges.uncut,
            ranges.greatest,
            dict(self.groups),
            self.keys,
            self.size_bytes,
            bucket_sizes,
            self.scanned_ms,
        )

    @classmethod
    def from_image(cls, image: TreeImage) -> ReplicaTree:
        """Return the tree that ``image`` was made from."""
        tree = cls()
        tree.hashes.leaves = unpacked(image.leaves)
        tree.hashes.is_sparse = False
        tree.hashes.known_root = None
        tree.ranges.ends = image.ends
        tree.ranges.digests = unpacked(image.digests)
        tree.ranges.uncut = image.uncut
        tree.ranges.greatest = image.greatest
        tree.total = reduce(xor, tree.ranges.digests)
        tree.groups.update(image.groups)
        tree.keys = image.keys
        tree.size_bytes = image.size_bytes
        tree.scanned_ms = image.scanned_ms
        tree.cursor = None
        tree.is_saved = True
        return tree
