"""The layout of ``log.index``, a hash table with chaining whose entries point into the commit log.

    header     the words below, and the name of the node
    slots      for each hash of a key, the number of the newest entry with that hash
    entries    a circular buffer, in which each entry has the number of the slot's previous entry

All processes map the header and the slots. The entries are read and written with system calls, so
that the file grows only as needed, and a full disk causes an error instead of SIGBUS.

The file has neither keys nor values, and is never synced. Each start of a node creates a new file,
which is valid only while that node holds a lock on it.
"""

from __future__ import annotations

from enum import Enum
from struct import Struct
from typing import Final
from zlib import crc32

INDEX_FORMAT = 1

# The positions of the header's words, which have 8 bytes. The file starts with the text that
# `process_lock` writes.
FORMAT = 4
"""`INDEX_FORMAT`, or 0 before the file is ready and after the node has stopped."""
GENERATION = 5
"""0 while readers must ask the node. After each such period, it has a new value."""
RING = 6
"""The digest of the ring and the bucket properties that a reader's client must know."""
TABLES_VERSION = 7
"""0 while SQLite's main file is unusable by itself. After each such period, it has a new value."""
FIRST_LOGGED = 8
"""The number of the oldest entry whose row may be missing from the tables."""
TABLES_INODE = 9
PARTITIONS = 10
NAME_BYTES = 11
NAME_OFFSET = 8 * (NAME_BYTES + 1)

FIRST_SLOT = 512
SLOTS = 1 << 15
CHECK_FACTOR, CHECK_REMAINDER = 65521, 3
"""The slots, `GENERATION`, `TABLES_VERSION`, `FIRST_LOGGED` and `PARTITIONS` hold their number
times the factor, plus the remainder. Zero is invalid, and no flipped bit gives a valid word."""
MAPPED_BYTES = 8 * (FIRST_SLOT + SLOTS)

ENTRIES_MAX = 1 << 18
"""Capacity of the circular buffer. A log of small records starts a checkpoint at about half."""
ENTRY = Struct("=QIIQII")
"""The previous entry's number, the key's tag, the log segment's number, and the offset, size and
CRC-32 of the encoded row. A size of 0 sends readers to the node."""
ENTRY_BYTES = ENTRY.size + 4
"""The size of an entry with its own checksum."""
TAG_SHIFT = 32
"""The low bits of a key's hash select the slot, and its high bits are the tag."""


class Unknown(Enum):
    """The result of a read that only the node can answer. None means that there is no record."""

    UNKNOWN = "unknown"


UNKNOWN: Final = Unknown.UNKNOWN


def checked(number: int) -> int:
    """Return the word that holds ``number``. See `CHECK_FACTOR`."""
    return number * CHECK_FACTOR + CHECK_REMAINDER


def number_in(word: int) -> int:
    """Reverse `checked`. Raises `OSError` if the word is damaged."""
    if word % CHECK_FACTOR != CHECK_REMAINDER:
        raise OSError("the index is damaged")
    return word // CHECK_FACTOR


def entry_offset(number: int) -> int:
    """Return the position of an entry in the file."""
    return MAPPED_BYTES + number % ENTRIES_MAX * ENTRY_BYTES


def with_checksum(number: int, fields: bytes) -> bytes:
    """Append a checksum to a packed `ENTRY`. It also fails for an entry with another number."""
    return fields + crc32(fields, number & 0xFFFF_FFFF).to_bytes(4)
