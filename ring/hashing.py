"""Maps keys to positions on the ring, and positions to partitions.

The ring is the range of unsigned 64-bit integers. It is divided into Q equal partitions, where Q is
a power of two (DeCandia et al. 2007, section 6.2, strategy 3).

A position depends only on the bytes of the bucket name and the key. It must be the same on every
machine and in every release, because it determines where all existing data is stored.

In a *sorted* bucket, keys that have the same prefix before their first ``/`` form a *group*. All
keys of a group have the same position, so they are stored together, in byte order.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mmh3 import mmh3_x64_128_utupledigest as hash_pair

POSITION_BITS: Final = 64

PARTITIONS_MAX: Final = 65536
"""Maximum number of partitions (Q)."""

SEPARATOR: Final = b"\0"
"""Separates the bucket name from the key. A key may contain this byte, but a bucket name may
not."""


SORTED: Final = (b"sorted/", b"strong/sorted/")
"""The name prefixes that mark a bucket as sorted."""


def position_of(routing_key: bytes) -> int:
    """Return the ring position (0..2**64-1) of a bucket name and key that are already joined.

    >>> position_of(b"foo")
    16316970633193145697
    """
    if routing_key.startswith(SORTED):
        routing_key = group_of(routing_key)
    return hash_pair(routing_key)[0]


def is_sorted(routing_key: bytes) -> bool:
    """Return whether a routing key (bucket, NUL, key), or a prefix of it, is in a sorted bucket."""
    return routing_key.startswith(SORTED)


def group_of(routing_key: bytes) -> bytes:
    """Return the group of a key in a sorted bucket: the bucket and key up to the key's first ``/``.

    >>> group_of(b"sorted/orders\\0ann/2026-12-01")
    b'sorted/orders\\x00ann'
    """
    group_end = routing_key.find(b"/", routing_key.find(SEPARATOR) + 1)
    return routing_key if group_end < 0 else routing_key[:group_end]


def position(bucket: bytes, key: bytes) -> int:
    """Return the position of a key on the ring.

    The position is the first 64 bits of the 128-bit mmh3 hash of the bucket name, a NUL byte and
    the key. In a sorted bucket, only the part of the key before its first ``/`` is hashed.

    >>> position(b"carts", b"alice")
    14364202662834376535
    """
    return position_of(bucket + SEPARATOR + key)


def partition_of(position: int, partitions: int) -> int:
    """Return the partition (0..partitions-1) that contains a ring position.

    The partition is the top log2(``partitions``) bits of the position. This function runs for every
    request, so it does not validate ``partitions``. Call `check_partitions` once beforehand.

    >>> partition_of(2**63, 256)
    128
    """
    return position * partitions >> POSITION_BITS


def partitions_of(routing_keys: Iterable[bytes], partitions: int) -> list[int]:
    """Return the partition of each routing key, faster than `position_of` and `partition_of` do.

    >>> partitions_of([b"foo"], 256)
    [226]
    """
    hashed = [group_of(key) if key.startswith(SORTED) else key for key in routing_keys]
    return [hash_pair(key)[0] * partitions >> POSITION_BITS for key in hashed]


def check_partitions(partitions: int) -> None:
    """Raise `ValueError` unless ``partitions`` is a power of two in 1..65536."""
    if not 1 <= partitions <= PARTITIONS_MAX or partitions & (partitions - 1):
        raise ValueError(
            f"the number of partitions must be a power of two in 1..{PARTITIONS_MAX}, "
            f"not {partitions}"
        )
