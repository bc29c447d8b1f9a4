"""Decides how many more partitions than usual a transfer handles at a time. No I/O.

Moving a small partition costs mostly round trips, commits and changes of the ring. Partitions that
move together share these costs.
"""

from __future__ import annotations

USUAL_PARTITIONS = 256
"""The size of ring for which the limits of the sender and the receiver were chosen."""
WIDENING_MAX = 4
"""Maximum factor. A giver's open copies must stay below `leaf_reader.WAITING_MAX`."""
SMALL_KEYS_MAX = 500
SMALL_BYTES_MAX = 256 * 1024
"""The size up to which a partition is small. `WIDENING_MAX` of them fill one page of a copy."""


def widening(partitions: int, keys: int, size_bytes: int) -> int:
    """Return the factor for a partition of this size, in a ring of ``partitions``.

    >>> [widening(partitions, 10, 1000) for partitions in (64, 256, 512, 4096)]
    [1, 1, 2, 4]
    >>> widening(4096, 10, 1_000_000)
    1
    """
    if keys > SMALL_KEYS_MAX or size_bytes > SMALL_BYTES_MAX:
        return 1
    return max(1, min(WIDENING_MAX, partitions // USUAL_PARTITIONS))
