"""The ownership table, which has a versioned entry with the owner of each token on the ring.

Tables are merged token by token. Entries are compared by (term, version, owner), and the greater
entry wins. Merging is therefore commutative, associative and idempotent, and needs no leader.

Only a token's current owner writes the next version of its entry (see
`OwnershipTable.transferred`). If the owner has been removed from the cluster, another node takes
the token over with a higher term.
"""

from __future__ import annotations

import copy
import struct
from collections.abc import Iterable, Sequence
from itertools import starmap

import mmh3

from dynamo_py.wire.peer.membership import TableEntry

_ENTRY = struct.Struct(">IQQ16s")
_NO_OWNER = bytes(16)


class OwnershipTable:
    """An immutable table of the owner of each token. Every change produces a new table."""

    __slots__ = ("_packed", "digest", "entries", "owners", "version")

    def __init__(self, entries: Sequence[TableEntry]) -> None:
        self.entries = tuple(entries)
        self.owners = tuple([entry.owner for entry in self.entries])
        """The owner of each token."""
        self._packed = b"".join(starmap(_ENTRY.pack, self.entries))
        self.digest = digest_of((), self._packed)
        """A 64-bit hash of the table. Equal tables have equal digests."""
        self.version = sum(map(_weight, self.entries))
        """A number that increases with every change that is merged into the table."""

    @classmethod
    def unowned(cls, partitions: int) -> OwnershipTable:
        """Return a table in which no token has an owner. Any other table wins a merge with it."""
        # Term 0 and version 0 are lower than those of any real entry.
        return cls([TableEntry(token, 0, 0, _NO_OWNER) for token in range(partitions)])

    @classmethod
    def of(cls, partitions: int, entries: Sequence[TableEntry]) -> OwnershipTable:
        """Return a table with these entries, in which all other tokens have no owner."""
        if [entry.token for entry in entries] == list(range(partitions)):
            return cls(entries)
        return cls.unowned(partitions).merged(entries)

    @classmethod
    def founded(cls, partitions: int, founder: bytes) -> OwnershipTable:
        """Return the first table of a cluster, in which the founder owns every token."""
        # Term 0 and version 1.
        return cls([TableEntry(token, 0, 1, founder) for token in range(partitions)])

    def merged(self, entries: Iterable[TableEntry]) -> OwnershipTable:
        """Return the table updated with any newer ``entries``, or this same object if none are."""
        own, size = self.entries, len(self.entries)
        newer: dict[int, TableEntry] = {}
        for entry in entries:
            token = entry.token
            is_different = 0 <= token < size and entry != own[token]
            if is_different and _precedence(entry) > _precedence(newer.get(token, own[token])):
                newer[token] = entry
        return self._with(newer.values()) if newer else self

    def _with(self, newer: Iterable[TableEntry]) -> OwnershipTable:
        """Return a table with these entries, without visiting the other entries one by one."""
        # A shallow copy avoids `__init__`, which would pack and add up all entries again.
        later = copy.copy(self)
        entries, owners, packed = list(self.entries), list(self.owners), bytearray(self._packed)
        for entry in newer:
            token = entry.token
            later.version += _weight(entry) - _weight(entries[token])
            entries[token], owners[token] = entry, entry.owner
            _ENTRY.pack_into(packed, token * _ENTRY.size, *entry)
        later.entries, later.owners, later._packed = tuple(entries), tuple(owners), bytes(packed)
        later.digest = digest_of((), later._packed)
        return later

    def transferred(self, token: int, giver: bytes, receiver: bytes) -> TableEntry:
        """Return the entry that transfers ``token`` from its owner ``giver`` to ``receiver``."""
        entry = self.entries[token]
        assert entry.owner == giver, "only its owner transfers a token"
        return TableEntry(token, entry.term, entry.version + 1, receiver)

    def _check(self) -> None:
        assert [entry.token for entry in self.entries] == list(range(len(self.entries)))
        fresh = OwnershipTable(self.entries)
        assert (self.digest, self.version, self.owners) == (
            fresh.digest,
            fresh.version,
            fresh.owners,
        )


def digest_of(entries: Iterable[TableEntry], more: bytes = b"") -> int:
    """Return a 64-bit hash of ``entries`` and the extra bytes in ``more``."""
    packed = b"".join(starmap(_ENTRY.pack, entries)) + more
    return mmh3.hash64(packed, signed=False)[0]


def _weight(entry: TableEntry) -> int:
    """Return the entry's share of the table's version. A new term outweighs many transfers."""
    return (entry.term << 20) + entry.version


def _precedence(entry: TableEntry) -> tuple[int, int, bytes]:
    return (entry.term, entry.version, entry.owner)
