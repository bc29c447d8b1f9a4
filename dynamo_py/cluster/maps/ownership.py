"""The ownership table, which has a versioned entry with the owner of each token on the ring.

Tables are merged token by token. Entries are compared by (term, version, owner), and the greater
entry wins. Merging is therefore commutative, associative and idempotent, and needs no leader.

Only a token's current owner writes the next version of its entry (see
`OwnershipTable.transferred`). If the owner has been removed from the cluster, another node takes
the token over with a higher term.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

import mmh3

from dynamo_py.wire.peer.membership import TableEntry

_ENTRY = struct.Struct(">IQQ16s")
_NO_OWNER = bytes(16)


class OwnershipTable:
    """An immutable table of the owner of each token. Every change produces a new table."""

    __slots__ = ("digest", "entries", "version")

    def __init__(self, entries: Sequence[TableEntry]) -> None:
        self.entries = tuple(entries)
        self.digest = digest_of(self.entries)
        """A 64-bit hash of the table. Equal tables have equal digests."""
        self.version = sum((e.term << 20) + e.version for e in self.entries)
        """A number that increases with every change that is merged into the table."""

    @classmethod
    def unowned(cls, partitions: int) -> OwnershipTable:
        """Return a table in which no token has an owner. Any other table wins a merge with it."""
        return cls([TableEntry(token, 0, 0, _NO_OWNER) for token in range(partitions)])

    @classmethod
    def founded(cls, partitions: int, founder: bytes) -> OwnershipTable:
        """Return the first table of a cluster, in which the founder owns every token."""
        return cls([TableEntry(token, 0, 1, founder) for token in range(partitions)])

    @property
    def owners(self) -> tuple[bytes, ...]:
        """The owner of each token."""
        return tuple(entry.owner for entry in self.entries)

    def merged(self, entries: Iterable[TableEntry]) -> OwnershipTable:
        """Return the table updated with any newer ``entries``, or this same object if none are."""
        table = list(self.entries)
        changed = False
        for entry in entries:
            is_known_token = 0 <= entry.token < len(table)
            if is_known_token and _precedence(entry) > _precedence(table[entry.token]):
                table[entry.token] = entry
                changed = True
        return OwnershipTable(table) if changed else self

    def transferred(self, token: int, giver: bytes, receiver: bytes) -> TableEntry:
        """Return the entry that transfers ``token`` from its owner ``giver`` to ``receiver``."""
        entry = self.entries[token]
        assert entry.owner == giver, "only its owner transfers a token"
        return TableEntry(token, entry.term, entry.version + 1, receiver)

    def _check(self) -> None:
        assert [entry.token for entry in self.entries] == list(range(len(self.entries)))


def digest_of(entries: Iterable[TableEntry], more: bytes = b"") -> int:
    """Return a 64-bit hash of ``entries`` and the extra bytes in ``more``."""
    packed = b"".join(_ENTRY.pack(*entry) for entry in entries) + more
    return mmh3.hash64(packed, signed=False)[0]


def _precedence(entry: TableEntry) -> tuple[int, int, bytes]:
    return (entry.term, entry.version, entry.owner)
