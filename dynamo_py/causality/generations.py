"""The bookkeeping with which `dynamo_py.causality.compaction` removes old parts from a CRDT. Pure.

Each number is stored as the ``seen`` of a part without entries, under a reserved actor id. Every
release preserves such parts, and keeps the higher number in a merge. The functions here therefore
take only `TypeState.seen_times`.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_py.causality.version_vector import Dot, VersionVector

RESERVED = range(2**16)
"""The actor ids that are not random. Compaction leaves their parts alone."""
GENERATION = 0xFF00
"""Stores the number of compaction steps that the value has gone through."""
CLOSED_AT = 0xFF01
"""Stores the timestamp at which the parts were last closed."""
STAMPED_AT = 0xFF02
"""Stores the timestamp at which the closed parts were last stamped."""
HORIZON = 0xFF03
"""Stores the latest time of any part that may have been folded or dropped."""
LINEAGE = 0xFF04
"""Stores the `lineage_of` the actor that created the value."""
UNCONFIRMED = VersionVector(tuple(Dot(1, life, 1) for life in range(4)))
"""Dots that belong to no write. They are in a record's version vector from the start of a
generation until the record is trimmed, which happens only after all nodes have reported the same
record. With four such dots, every release trims the record even if its key is never idle."""

_ODD_FACTOR = 0x9E37_79B9_7F4A_7C15
"""Spreads similar timestamps over all actor ids, because a node's own ids differ only slightly."""


def open_actor(actor: int, closed_at: int) -> int:
    """Return the id under which ``actor`` changes a value that was closed at ``closed_at``."""
    return (actor + closed_at * _ODD_FACTOR) % (1 << 64)


def lineage_of(actor: int) -> int:
    """Return a short fingerprint of ``actor``, which cannot be mistaken for a recent timestamp."""
    return actor % (1 << 32)


def obsolete_parts(copy: Mapping[int, int], current: Mapping[int, int]) -> set[int]:
    """Return the parts of an outdated ``copy`` of a value that the value has dropped since.

    The replicas of a value are never more than one generation apart, and need no such rule. But a
    copy from a backup can be older, and merging in its parts would count their additions twice.
    """
    if copy.get(GENERATION, 0) + 1 >= current.get(GENERATION, 0):
        return set()
    # A value that was created independently, such as during a split, has only new additions.
    if current.get(LINEAGE) not in (copy.get(LINEAGE), *map(lineage_of, copy)):
        return set()
    horizon = current.get(HORIZON, 0)
    unknown = (actor for actor in copy if actor not in current and actor not in RESERVED)
    return {actor for actor in unknown if copy[actor] <= horizon}
