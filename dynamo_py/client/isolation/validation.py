"""Proves that the reads of a transaction were all current at one moment, without holding any key.

A key that has the same value in two reads has had it in between. That proof fails for a key that
has changed, and for a missing key, which may have been created and deleted in between. One such
key, the *pivot*, is nevertheless allowed: if the reads of all other keys enclose a read of the
pivot, all values were current at the moment of that read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from dynamo_py.causality import decode_outline
from dynamo_py.wire.client.values import Fetched

Reads = dict[bytes, Fetched]
"""The replies to gets, by routing key."""
GetAll = Callable[[Sequence[bytes]], Awaitable[Reads]]


class Revalidation(NamedTuple):
    """The result of reading the keys of a transaction again."""

    changed: list[bytes]
    """The keys that have changed. If there are none, the reads are valid."""
    consistent: Reads
    """Values of all keys that were current at one moment, or nothing if no moment was found."""


async def read_again(reads: Reads, get: GetAll) -> Revalidation | None:
    """Validate ``reads``. Return None if gets cannot do that, because several keys are missing."""
    missing = [key for key, found in reads.items() if not _versions_of(found)]
    if len(missing) > 1:
        return None
    # A missing key has to be the pivot. Otherwise, the pivot is the key that turns out to change.
    pivot = await get(missing) if missing else changes(reads, await get(list(reads)))
    changed = list(changes(reads, pivot))
    if len(pivot) > 1:
        return Revalidation(changed, {})
    if pivot and (others := changes(reads, await get([key for key in reads if key not in pivot]))):
        return Revalidation([*changed, *others], {})
    return Revalidation(changed, reads | pivot)


def changes(earlier: Reads, later: Reads) -> Reads:
    """Return the replies in ``later`` that show other values than those in ``earlier``."""
    return {
        key: found
        for key, found in later.items()
        if _versions_of(found) != _versions_of(earlier[key])
    }


def _versions_of(found: Fetched) -> list[bytes]:
    """Return the ids of the writes that stored a key's values, or an empty list if it has none.

    A context would not do, because it also changes when another transaction merely holds the key.
    """
    values = decode_outline(found.record).values(found.now_ms) if found.record else ()
    return [each.attempt for each in values]
