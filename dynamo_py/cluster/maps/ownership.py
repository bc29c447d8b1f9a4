"""The ownership table: the owner of each token, and the version of that entry.

Entries are compared by (term, version, owner), and tables are merged token by token: the greater
entry wins. So merging is commutative, associative and idempotent, and needs no leader.

Only a token's present owner writes its next version (`OwnershipTable.transferred`). A greater term
takes the token from an owner that was removed from the cluster.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

import mmh3

from dynamo_py.wire.peer.membership import TableEntry

_ENTRY = struct.Struct(">IQQ16s")
_NOBODY = bytes(16)


class OwnershipTable:
    """An immutable table; a change makes another table."""

    __slots__ = ("digest", "entries", "version")

    def __init__(self, entries: Sequence[TableEntry]) -> None:
        self.entries = tuple(entries)
        self.digest = digest_of(self.entries)
        """64 bits; equal tables have equal digests."""
        self.version = sum((e.term << 20) + e.version for e in self.entries)
        """Grows with every merged change."""

    @classmethod
    def unowned(cls, partitions: int) -> OwnershipTable:
        """A table in which no token has an owner, older than any other table."""
        return cls([TableEntry(token, 0, 0, _NOBODY) for token in range(partitions)])

    @classmethod
    def founded(cls, partitions: int, founder: bytes) -> OwnershipTable:
        """The first table of a cluster, whose founder owns every token."""
        return cls([TableEntry(token, 0, 1, founder) for token in range(partitions)])

    @property
    def owners(self) -> tuple[bytes, ...]:
        """The owner of each token."""
        return tuple(entry.owner for entry in self.entries)

    def merged(self, entries: Iterable[TableEntry]) -> OwnershipTable:
        """The table with every entry that is newer than its own; itself if none is."""
        table = list(self.entries)
        changed = False
        for entry in entries:
            is_known_token = 0 <= entry.token < len(table)
            if is_known_token and _precedence(entry) > _precedence(table[entry.token]):
                table[entry.token] = entry
                changed = True
        return OwnershipTable(table) if changed else self

    def transferred(self, token: int, giver: bytes, receiver: bytes) -> TableEntry:
        """The entry by which ``giver``, the token's owner, transfers it to ``receiver``."""
        entry = self.entries[token]
        assert entry.owner == giver, "only its owner transfers a token"
        return TableEntry(token, entry.term, entry.version + 1, receiver)

    def _check(self) -> None:
        assert [entry.token for entry in self.entries] == list(range(len(self.entries)))


def digest_of(entries: Iterable[TableEntry], more: bytes = b"") -> int:
    """64 bits that are equal for equal ``entries`` and ``more``."""
    packed = b"".join(_ENTRY.pack(*entry) for entry in entries) + more
    return mmh3.hash64(packed, signed=False)[0]


def _precedence(entry: TableEntry) -> tuple[int, int, bytes]:
    return (entry.term, entry.version, entry.owner)
