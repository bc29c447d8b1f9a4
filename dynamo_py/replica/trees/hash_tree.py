"""A hash tree over the records of one partition: equal copies have equal roots. Pure.

The shape is fixed: a root, `FANOUT` inner nodes, `LEAVES` leaves. A key's leaf comes from bits of
its hash that the ring does not use, so a partition's keys spread over all leaves. A leaf is the XOR
of its records' digests, so a changed record is replaced without reading its neighbours, and the
order of writes does not matter. Inner hashes and the root are computed when they are asked for.
(Merkle 1987; DeCandia et al. 2007, section 4.7)

Invariants: the tree depends on the set of (key, record) alone; only an empty tree has the root
`EMPTY_HASH`, except with a probability of 1 in 2**64.
"""

from __future__ import annotations

import struct
from array import array

import mmh3

from dynamo_py.config import LARGE_VALUE_BYTES

LEAVES = 1024
FANOUT = 32
STEP_BYTES = 2 * 1024 * 1024
"""So much of a large record takes a millisecond to hash."""
LEAF_LEVEL = 2
"""Level of the leaves: the root is on level 0, the inner nodes are on level 1."""
EMPTY_HASH = 0
"""The hash of a node without records below it."""

_CHILDREN = struct.Struct(f">{FANOUT}Q")


def leaf_of(key: bytes) -> int:
    """The leaf of a routing key. The ring uses the other half of this hash."""
    return mmh3.hash64(key, signed=False)[1] & (LEAVES - 1)


def digest_of(key: bytes, record: bytes) -> int:
    """A 64-bit hash of a key and its record's canonical bytes."""
    if len(record) >= LARGE_VALUE_BYTES:
        return DigestInSteps(key, record).digest()
    # With the key's length first, no other key and record give the same bytes.
    return mmh3.hash64(b"".join((len(key).to_bytes(4, "big"), key, record)), signed=False)[0]


class DigestInSteps:
    """The `digest_of` a large record, without a copy, and for an event loop with other work."""

    def __init__(self, key: bytes, record: bytes) -> None:
        self._hasher = mmh3.mmh3_x64_128()
        self._hasher.update(len(key).to_bytes(4, "big") + key)
        self._rest = memoryview(record)

    def step(self) -> bool:
        """Hash `STEP_BYTES` more; returns whether any are left."""
        self._hasher.update(self._rest[:STEP_BYTES])
        self._rest = self._rest[STEP_BYTES:]
        return bool(self._rest)

    def digest(self) -> int:
        """The digest. What no step has hashed yet is hashed now."""
        while self.step():
            pass
        return self._hasher.utupledigest()[0]


class HashTree:
    """The hash tree of one copy."""

    __slots__ = ("_changed", "_inner", "_leaves", "_root")

    def __init__(self) -> None:
        self._leaves = array("Q", bytes(LEAVES * 8))
        self._inner = array("Q", bytes(FANOUT * 8))
        self._changed = 0
        """A bit for each inner node whose leaves changed since its hash was computed."""
        self._root: int | None = EMPTY_HASH
        """Cached until the next change: many partitions are compared more often than written."""

    def replace(self, key: bytes, old: bytes | None, new: bytes | None, old_digest: int = 0) -> int:
        """Replace the record of ``key``; None stands for no record. O(len(old) + len(new)).

        ``old_digest`` is that of ``old``, if it is known. Returns what `add` was given.
        """
        change = 0
        if old is not None:
            change = old_digest or digest_of(key, old)
        if new is not None:
            change ^= digest_of(key, new)
        self.add(key, change)
        return change

    def add(self, key: bytes, change: int) -> None:
        """Add the digest of a record of ``key``, or remove it by adding it again."""
        leaf = leaf_of(key)
        self._leaves[leaf] ^= change
        self._changed |= 1 << leaf // FANOUT
        self._root = None

    def root(self) -> int:
        """The root's hash; `EMPTY_HASH` without records. O(changed leaves)."""
        if self._root is None:
            self._root = _hash_of(self.children(0, 0))
        return self._root

    def children(self, level: int, index: int) -> list[int]:
        """The `FANOUT` hashes below the root (level 0) or an inner node (level 1).

        Raises `IndexError` for any other node.
        """
        if level == 0 and index == 0:
            changed, self._changed = self._changed, 0
            while changed:
                inner = changed.bit_length() - 1
                changed ^= 1 << inner
                self._inner[inner] = _hash_of(self.children(1, inner))
            return self._inner.tolist()
        if level == 1 and 0 <= index < FANOUT:
            return self._leaves[index * FANOUT : (index + 1) * FANOUT].tolist()
        raise IndexError(f"no inner node {index} on level {level}")

    def _check(self) -> None:
        assert len(self._leaves) == LEAVES == FANOUT**LEAF_LEVEL
        inner = [_hash_of(self.children(1, index)) for index in range(FANOUT)]
        assert self.children(0, 0) == inner
        assert self.root() == _hash_of(inner)
        assert (self.root() == EMPTY_HASH) == (not any(self._leaves))


def _hash_of(children: list[int]) -> int:
    if not any(children):
        return EMPTY_HASH
    return mmh3.hash64(_CHILDREN.pack(*children), signed=False)[0]
