"""The encoding of a cursor's *attendance*: the partitions for which each node is a witness.

Release 0.4 would reject another field in a `Backlog`, but it ignores all of a node's ``promises``
except the last. The attendance therefore travels in earlier entries. Each holds one numbered word
of a bitmap, whose bits mark where a run of partitions starts or ends. Empty words are omitted, so
a single run takes at most two entries.

A node is a *witness* for a partition if it took part in the reader's last read of that partition.
For example, the partitions 2, 3 and 4 are encoded as the bits 2 and 5.
"""

from __future__ import annotations

from collections.abc import Sequence

WORD_BITS = 54
"""Number of bits of the bitmap in one entry. The higher bits hold the number of the word."""
WORDS_MAX = 256
NEXT_WORDS = WORDS_MAX << WORD_BITS
"""An entry with this value adds `WORDS_MAX` to the numbers of the node's following words."""
ATTENDANCE_ENTRIES_MAX = 128
"""Maximum number of entries in a backlog. Each takes 28 bytes, and a cursor must fit into a URL."""

Attendance = dict[bytes, int]
"""A bitmap of partitions for each node."""


def encode_attendance(attendance: Attendance) -> list[tuple[bytes, int]]:
    """Return the entries that precede the promises. A node that does not fit is omitted."""
    entries: list[tuple[bytes, int]] = []
    for node, partitions in sorted(attendance.items()):
        edges = partitions ^ (partitions << 1)  # The bits that differ from the bit below them.
        own = []
        for number in range(edges.bit_length() // WORD_BITS + 1):
            # An entry has room only for word numbers below `WORDS_MAX`, so a marker entry starts
            # each further block of words.
            if number and number % WORDS_MAX == 0:
                own.append((node, NEXT_WORDS))
            word = (edges >> (number * WORD_BITS)) % 2**WORD_BITS
            if word or not edges:  # A node without partitions still gets one entry.
                own.append((node, ((number % WORDS_MAX) << WORD_BITS) | word))
        if len(entries) + len(own) <= ATTENDANCE_ENTRIES_MAX:
            entries += own
    return entries


def decode_attendance(promises: Sequence[tuple[bytes, int]]) -> Attendance:
    """Return the attendance in the ``promises`` of a backlog."""
    last = {node: at for at, (node, _) in enumerate(promises)}
    attendance: Attendance = {}
    # For each node, the amount that its `NEXT_WORDS` entries add to the following word numbers.
    skipped: dict[bytes, int] = {}
    for at, (node, word) in enumerate(promises[:ATTENDANCE_ENTRIES_MAX]):
        if word == NEXT_WORDS:
            skipped[node] = skipped.get(node, 0) + WORDS_MAX
        elif at < last[node]:  # A node's last entry is its promise.
            number = skipped.get(node, 0) + (word >> WORD_BITS)
            partitions = attendance.get(node, 0)
            for bit in range(WORD_BITS):
                if (word >> bit) & 1:
                    edge = number * WORD_BITS + bit
                    # Flip all bits below the edge. Two edges leave the run between them.
                    partitions ^= (1 << edge) - 1
            attendance[node] = partitions
    return attendance
