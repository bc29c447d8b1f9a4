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
from collections.abc import Iterable

import mmh3

from dynamo_py.config import LARGE_VALUE_BYTES

LEAVES = 1024
FANOUT = 32
STEP_BYTES = 2 * 1024 * 1024
"""Number of bytes of a large record that are hashed in one step, which takes about 1 ms."""
LEAF_LEVEL = 2
"""The level of the leaves. The root is on level 0, and the inner nodes are on level 1."""
EMPTY_HASH = 0
"""The hash of a tree node that has no records below it."""

_CHILDREN_BYTES = FANOUT * 8
_NO_CHILDREN = bytes(_CHILDREN_BYTES)


def leaf_of(key: bytes) -> int:
    """Return the leaf index of a routing key, from the half of its hash that the ring ignores."""
    return mmh3.hash64(key, signed=False)[1] & (LEAVES - 1)


def digest_of(key: bytes, record: bytes) -> int:
    """Return a 64-bit hash of a key and its record's canonical encoding."""
    if len(record) >= LARGE_VALUE_BYTES:
        return DigestInSteps(key, record).digest()
    # The length prefix ensures that no other key and record produce the same bytes.
    return mmh3.hash64(b"".join((len(key).to_bytes(4, "big"), key, record)), signed=False)[0]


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

    __slots__ = ("_changed", "_inner", "_leaves", "_root")

    def __init__(self) -> None:
        self._leaves = array("Q", bytes(LEAVES * 8))
        self._inner = array("Q", bytes(FANOUT * 8))
        self._changed = 0
        """A bit mask of the inner nodes whose leaves have changed since their hash was computed."""
        self._root: int | None = EMPTY_HASH
        """The cached root hash. Many partitions are compared more often than they are written."""

    def replace(self, key: bytes, old: bytes | None, new: bytes | None, old_digest: int = 0) -> int:
        """Replace the record of ``key`` in the tree, and return the XOR of both records' digests.

        None means that there is no record. Pass the digest of ``old`` as ``old_digest`` if you know
        it. Takes O(len(old) + len(new)).
        """
        change = 0
        if old is not None:
            change = old_digest or digest_of(key, old)
        if new is not None:
            change ^= digest_of(key, new)
        self.add(key, change)
        return change

    def add(self, key: bytes, change: int) -> None:
        """XOR a record's digest into the key's leaf. Adding the same digest again removes it."""
        leaf = leaf_of(key)
        self._leaves[leaf] ^= change
        self._changed |= 1 << leaf // FANOUT
        self._root = None

    def root(self) -> int:
        """Return the root hash, which is `EMPTY_HASH` for an empty tree. O(changed leaves)."""
        if self._root is None:
            self._root = _hash_of(_big_endian(self._updated_inner()))
        return self._root

    def children(self, level: int, index: int) -> list[int]:
        """Return the `FANOUT` child hashes of the root (level 0) or an inner node (level 1).

        Raises `IndexError` for any other node.
        """
        if level == 0 and index == 0:
            return self._updated_inner().tolist()
        if level == 1 and 0 <= index < FANOUT:
            return self._leaves[index * FANOUT : (index + 1) * FANOUT].tolist()
        raise IndexError(f"no inner node {index} on level {level}")

    def _updated_inner(self) -> array[int]:
        """Rehash the inner nodes whose leaves have changed, and return all inner hashes."""
        changed, self._changed = self._changed, 0
        # Under load nearly all inner nodes change, so the leaves are converted in one step.
        leaves = _big_endian(self._leaves) if changed else b""
        while changed:
            inner = changed.bit_length() - 1
            changed ^= 1 << inner
            start = inner * _CHILDREN_BYTES
            self._inner[inner] = _hash_of(leaves[start : start + _CHILDREN_BYTES])
        return self._inner

    def _check(self) -> None:
        assert len(self._leaves) == LEAVES == FANOUT**LEAF_LEVEL
        inner = [_hash_of(_big_endian(self.children(1, index))) for index in range(FANOUT)]
        assert self.children(0, 0) == inner
        assert self.root() == _hash_of(_big_endian(inner))
        assert (self.root() == EMPTY_HASH) == (not any(self._leaves))


def _big_endian(hashes: Iterable[int]) -> bytes:
    """Encode hashes as big-endian numbers of 8 bytes each."""
    copy = array("Q", hashes)
    if sys.byteorder == "little":
        copy.byteswap()
    return copy.tobytes()


def _hash_of(children: bytes) -> int:
    """Return the hash of a tree node, given the encoded hashes of its children."""
    return EMPTY_HASH if children == _NO_CHILDREN else mmh3.hash64(children, signed=False)[0]
