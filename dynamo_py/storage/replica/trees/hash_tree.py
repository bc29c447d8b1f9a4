"""A pure Merkle tree over the records of one partition. Equal replicas have equal roots.

The shape is fixed: a root, `FANOUT` inner nodes and `LEAVES` leaves. A key's leaf is chosen by bits
of its hash that the ring does not use, so a partition's keys spread over all leaves. A leaf's hash
is the XOR of its records' digests. A record can therefore be replaced without reading the other
records in its leaf, and the order of writes does not matter. The inner hashes and the root are
computed on demand. (Merkle 1987; DeCandia et al. 2007, section 4.7)

Invariants: the tree depends only on the set of (key, record) pairs. Only an empty tree has the root
`EMPTY_HASH`, except with a probability of 1 in 2**64.
"""

from __future__ import annotations

import sys
from array import array
from collections import defaultdict
from collections.abc import Iterable

import mmh3
from mmh3 import mmh3_x64_128_utupledigest as hash_pair

from dynamo_py.config import LARGE_VALUE_BYTES

LEAVES = 1024
FANOUT = 32
STEP_BYTES = 2 * 1024 * 1024
"""Number of bytes of a large record that are hashed in one step, which takes about 1 ms."""
LEAF_LEVEL = 2
"""The level of the leaves. The root is on level 0, and the inner nodes are on level 1."""
EMPTY_HASH = 0
"""The hash of a tree node that has no records below it."""

SPARSE_LEAVES_MAX = 48
"""Number of used leaves up to which a dictionary is clearly smaller than an array of all leaves."""

_CHILDREN_BYTES = FANOUT * 8
_NO_CHILDREN = bytes(_CHILDREN_BYTES)


def leaf_of(key: bytes) -> int:
    """Return the leaf index of a routing key, from the half of its hash that the ring ignores."""
    return hash_pair(key)[1] & (LEAVES - 1)


def digest_of(key: bytes, record: bytes) -> int:
    """Return a 64-bit hash of a key and its record's canonical encoding."""
    if len(record) >= LARGE_VALUE_BYTES:
        return DigestInSteps(key, record).digest()
    # The length prefix ensures that no other key and record produce the same bytes.
    return hash_pair(len(key).to_bytes(4) + key + record)[0]


class DigestInSteps:
    """Computes `digest_of` for a large record incrementally, and without copying the record.

    The event loop can do other work between the steps.
    """

    def __init__(self, key: bytes, record: bytes) -> None:
        self._hasher = mmh3.mmh3_x64_128()
        self._hasher.update(len(key).to_bytes(4, "big") + key)
        self._rest = memoryview(record)

    def step(self) -> bool:
        """Hash the next `STEP_BYTES` bytes, and return whether any bytes remain."""
        self._hasher.update(self._rest[:STEP_BYTES])
        self._rest = self._rest[STEP_BYTES:]
        return bool(self._rest)

    def digest(self) -> int:
        """Hash any remaining bytes, and return the digest."""
        while self.step():
            pass
        return self._hasher.utupledigest()[0]


class HashTree:
    """The Merkle tree of one replica of a partition."""

    __slots__ = ("is_sparse", "known_root", "leaves")

    def __init__(self) -> None:
        self.leaves: defaultdict[int, int] | array[int] = defaultdict(int)
        self.is_sparse = True
        """Whether `leaves` is a dictionary. Call `expand` if it exceeds `SPARSE_LEAVES_MAX`."""
        self.known_root: int | None = EMPTY_HASH
        """The cached root hash, which must be set to None whenever a leaf changes."""

    def all_leaves(self) -> array[int]:
        """Return the hashes of all leaves, including the empty leaves."""
        if isinstance(self.leaves, array):
            return self.leaves
        leaves = array("Q", bytes(LEAVES * 8))
        for leaf, leaf_hash in self.leaves.items():
            leaves[leaf] = leaf_hash
        return leaves

    def expand(self) -> None:
        """Store the leaves in an array from now on."""
        self.leaves, self.is_sparse = self.all_leaves(), False

    def root(self) -> int:
        """Return the root hash, which is `EMPTY_HASH` for an empty tree."""
        if self.known_root is None:
            self.known_root = _hash_of(packed(self.children(0, 0)))
        return self.known_root

    def children(self, level: int, index: int) -> list[int]:
        """Return the `FANOUT` child hashes of the root (level 0) or an inner node (level 1).

        Raises `IndexError` for any other node.
        """
        if level == 0 and index == 0:
            leaves = packed(self.all_leaves())
            starts = range(0, len(leaves), _CHILDREN_BYTES)
            return [_hash_of(leaves[at : at + _CHILDREN_BYTES]) for at in starts]
        if level == 1 and 0 <= index < FANOUT:
            return self.all_leaves()[index * FANOUT : (index + 1) * FANOUT].tolist()
        raise IndexError(f"no inner node {index} on level {level}")

    def _check(self) -> None:
        assert len(self.all_leaves()) == LEAVES == FANOUT**LEAF_LEVEL
        inner = [_hash_of(packed(self.children(1, index))) for index in range(FANOUT)]
        assert self.children(0, 0) == inner
        assert self.root() == _hash_of(packed(inner))
        assert (self.root() == EMPTY_HASH) == (not any(self.all_leaves()))


def packed(hashes: Iterable[int]) -> bytes:
    """Encode hashes as big-endian numbers of 8 bytes each."""
    copy = array("Q", hashes)
    if sys.byteorder == "little":
        copy.byteswap()
    return copy.tobytes()


def unpacked(encoded: bytes) -> array[int]:
    """Decode the result of `packed`."""
    hashes = array("Q", encoded)
    if sys.byteorder == "little":
        hashes.byteswap()
    return hashes


def _hash_of(children: bytes) -> int:
    """Return the hash of a tree node, given the encoded hashes of its children."""
    return EMPTY_HASH if children == _NO_CHILDREN else mmh3.hash64(children, signed=False)[0]
