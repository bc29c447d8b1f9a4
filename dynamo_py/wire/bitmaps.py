"""Sets of partitions as integers, in which bit ``n`` stands for partition ``n``.

An operation on such a set takes about a microsecond, even if it has thousands of members.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator


def bitmap_of(partitions: Iterable[int]) -> int:
    """Return the set of ``partitions``. A range needs no loop."""
    if isinstance(partitions, range) and partitions.step == 1:
        return ((1 << len(partitions)) - 1) << partitions.start if partitions else 0
    # Set the bits in a byte array, because changing an integer would copy it each time.
    listed = list(partitions)
    packed = bytearray(max(listed, default=0) // 8 + 1)
    for partition in listed:
        packed[partition >> 3] |= 1 << (partition & 7)
    return decode_bitmap(packed)


def members_of(bitmap: int) -> Iterator[int]:
    """Yield the partitions of a set in ascending order."""
    digits = f"{bitmap:b}"
    at = len(digits)
    while (at := digits.rfind("1", 0, at)) >= 0:
        yield len(digits) - 1 - at


def lowest_of(bitmap: int, default: int) -> int:
    """Return the first partition of a set, or ``default`` if the set is empty."""
    return (bitmap & -bitmap).bit_length() - 1 if bitmap else default


def in_at_least(count: int, bitmaps: Iterable[int]) -> int:
    """Return the partitions that are in at least ``count`` of the sets."""
    reached = [-1] + [0] * count  # -1 has all bits set: every partition is in at least 0 sets.
    for bitmap in bitmaps:
        add_vote(reached, bitmap)
    return reached[count]


def add_vote(reached: list[int], bitmap: int) -> None:
    """Count one more set. ``reached[n]`` has the partitions that are in at least ``n`` sets."""
    for times in range(len(reached) - 1, 0, -1):
        reached[times] |= reached[times - 1] & bitmap


def encode_bitmap(bitmap: int) -> bytes:
    """Return a set as little-endian bytes. The empty set takes no bytes."""
    return bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")


def decode_bitmap(packed: bytes | bytearray) -> int:
    """Undo `encode_bitmap`."""
    return int.from_bytes(packed, "little")
