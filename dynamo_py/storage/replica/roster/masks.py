"""Sets of partitions as bit masks, in which bit p stands for partition p."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import TypeAlias

from dynamo_py.errors import ProtocolError

Mask: TypeAlias = int

DECODED_MAX = 4096
"""Number of decoded masks that are cached. It should exceed the number of members."""
_RANGE = struct.Struct(">HH")


def mask_of(partitions: Iterable[int]) -> Mask:
    """Return the mask with these partitions."""
    return sum(1 << partition for partition in set(partitions))


def partitions_in(mask: Mask) -> list[int]:
    """Return the partitions of a mask in ascending order."""
    return [partition for start, end in _ranges(mask) for partition in range(start, end)]


def encode_mask(mask: Mask) -> bytes:
    """Return the format that `dynamo_py.wire.peer.roster` describes."""
    return b"".join(_RANGE.pack(start, end - 1) for start, end in _ranges(mask))


@lru_cache(DECODED_MAX)
def decode_mask(data: bytes) -> Mask:
    """Invert `encode_mask`. Raises `ProtocolError`."""
    if len(data) % _RANGE.size:
        raise ProtocolError("a range of partitions is incomplete")
    mask = 0
    for first, last in _RANGE.iter_unpack(data):
        if first > last:
            raise ProtocolError("a range of partitions ends before it starts")
        # Set the bits from ``first`` up to and including ``last``.
        mask |= (2 << last) - (1 << first)
    return mask


def _ranges(mask: Mask) -> Iterator[tuple[int, int]]:
    return (run.span() for run in re.finditer("1+", f"{mask:b}"[::-1]))
