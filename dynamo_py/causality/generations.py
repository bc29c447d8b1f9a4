"""The bookkeeping with which `dynamo_py.causality.compaction` removes old parts from a CRDT. Pure.

The bookkeeping is stored in parts without entries, which every release preserves and merges by
keeping the higher ``seen``. The functions here therefore take only `TypeState.seen_times`, named
``seen``.

- The *generation* counts the steps of compaction that a value has gone through.
- A *mark* says that another part is *closed*: its actor may no longer add to it.
"""

from __future__ import annotations

from collections.abc import Mapping

import mmh3

from dynamo_py.causality.version_vector import Dot

GENERATION, STARTED, HORIZON, LINEAGE = range(0xFF00, 0xFF04)
"""The reserved actor ids that store the generation, the timestamp at which it started, the time of
the latest change in any dropped part, and the `lineage_of` the first closed part."""
RESERVED = range(2**16)
"""The actor ids that are not random. Their parts are never closed or dropped."""
CLOSED, CLOSED_AND_EMPTY = MARKS = 2, 3
"""The ``seen`` of a mark. No real change has such a low time."""
UNCONFIRMED = Dot(1, 0, 1)
"""A dot that belongs to no write. It is in a record's version vector from the start of a generation
until the record is trimmed, which happens only after all nodes have reported the same record."""

_MARK_MASK = 0x5DEE_CE66_D9E3_779B
_GENERATION_SHIFT = 32
_LOW_BITS = (1 << _GENERATION_SHIFT) - 1


def mark_of(actor: int) -> int:
    """Return the id of the part that marks the part of ``actor``."""
    return actor ^ _MARK_MASK


def lineage_of(actor: int) -> int:
    """Return a short fingerprint of ``actor``, which cannot be mistaken for a recent timestamp."""
    return actor & _LOW_BITS


def open_actor(first: int, seen: Mapping[int, int]) -> int:
    """Return the actor under which the node with the actor ``first`` changes this value.

    The node keeps its part until that is closed. Its next actor includes the generation, so that no
    id is used again after its part has been dropped.
    """
    generation = seen.get(GENERATION, 0)
    for actor in seen:
        difference = actor ^ first
        is_own = not difference & _LOW_BITS and 0 <= difference >> _GENERATION_SHIFT <= generation
        if is_own and mark_of(actor) not in seen:
            return actor
    return first ^ (generation << _GENERATION_SHIFT)


def folding_actor(seen: Mapping[int, int], name: str) -> int:
    """Return the id of the part into which this generation folds the counter ``name``.

    All nodes compute the same id, so concurrent folds merge into one. The id is negative, and so
    cannot collide with the id of a node's actor.
    """
    text = f"{seen.get(GENERATION, 0)} {name}".encode(errors="surrogatepass")
    return -(mmh3.hash64(text, signed=False)[0] >> 1) - 1


def dropped_since(older: Mapping[int, int], newer: Mapping[int, int]) -> set[int]:
    """Return the parts of an outdated copy of a value that the value itself has dropped since.

    The replicas of a value are never more than one generation apart, and need no such rule. But a
    copy from a backup can be older, and merging in its parts would count their additions twice.
    """
    if older.get(GENERATION, 0) + 1 >= newer.get(GENERATION, 0):
        return set()
    # A value that was started independently, such as during a split, has only new additions.
    if newer.get(LINEAGE) not in (older.get(LINEAGE), *map(lineage_of, older)):
        return set()
    horizon = newer.get(HORIZON, 0)
    unknown = (actor for actor in older if actor not in newer and actor not in RESERVED)
    return {actor for actor in unknown if older[actor] <= horizon}
