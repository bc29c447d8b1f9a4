"""Identifiers for the attempts of a write, and bounded lists of the most recent attempts.

A put that is retried has several attempts, which all share one write id. An attempt is identified
by its hybrid timestamp (8 bytes, big-endian) followed by the write id.

Records and contexts keep a *memory*, which is a tuple of the newest attempts. Attempts sort by age,
so merging several memories selects the same newest attempts in any order. A memory is sorted and
has no duplicates, so equal memories encode to equal bytes.

A *lane* is a sequence of write ids from one client (see `dynamo_py.causality.write_ids`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import filterfalse, islice, pairwise
from operator import lt
from typing import Annotated, TypeAlias

import msgspec

from dynamo_py.causality.write_ids import LANE_BYTES, MARKER

ATTEMPTS_MAX = 8
"""Maximum number of recent attempts that a record or a context keeps. Each takes 26 bytes."""
LANES_MAX = 1024
"""Maximum number of lanes (a client's sequences of writes) whose last attempt a record keeps in
addition to its recent attempts. The limit only matters if that many clients write to a key while
the tombstone collector cannot trim its record."""
LANE_KEPT_MS = 300_000
"""Minimum time for which a lane is kept when the record of a key that is in use is trimmed."""

TIMESTAMP_BYTES = 8
WRITE_ID_BYTES_MAX = 16
_LANE_ATTEMPT_BYTES = TIMESTAMP_BYTES + WRITE_ID_BYTES_MAX

Attempt: TypeAlias = Annotated[
    bytes,
    msgspec.Meta(min_length=TIMESTAMP_BYTES + 1, max_length=TIMESTAMP_BYTES + WRITE_ID_BYTES_MAX),
]


def attempt_of(timestamp: int, write_id: bytes) -> bytes:
    """Return the identifier of the attempt of ``write_id`` that was accepted at ``timestamp``."""
    return timestamp.to_bytes(TIMESTAMP_BYTES, "big") + write_id


def timestamp_of(attempt: bytes) -> int:
    """Return the hybrid timestamp of an attempt."""
    return int.from_bytes(attempt[:TIMESTAMP_BYTES], "big")


def write_ids_of(attempts: Iterable[bytes]) -> set[bytes]:
    """Return the write ids of ``attempts``."""
    return {attempt[TIMESTAMP_BYTES:] for attempt in attempts}


def youngest(attempts: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the newest `ATTEMPTS_MAX` of ``attempts``, which must be distinct, oldest first."""
    return tuple(sorted(attempts)[-ATTEMPTS_MAX:])


def with_attempt(memory: tuple[bytes, ...], attempt: bytes) -> tuple[bytes, ...]:
    """Return ``memory`` with a new ``attempt`` added, keeping only the newest `ATTEMPTS_MAX`."""
    if memory and attempt < memory[-1]:
        return youngest((*memory, attempt))
    # Usually the new attempt is the newest. Unpacking would be slower, because it builds a list.
    return (memory + (attempt,))[-ATTEMPTS_MAX:]  # noqa: RUF005


def has_attempt_of(memory: tuple[bytes, ...], write_id: bytes) -> bool:
    """Return whether ``memory`` contains an attempt of the write ``write_id``."""
    # Usually there is no match, and a substring search shows that at a fraction of the cost.
    return write_id in b"".join(memory) and write_id in write_ids_of(memory)


def has_lane(entry: bytes) -> bool:
    """Return whether ``entry`` is an attempt whose write id belongs to a lane."""
    return entry.startswith(MARKER, TIMESTAMP_BYTES) and len(entry) == _LANE_ATTEMPT_BYTES


def last_of_lanes(attempts: Iterable[bytes], other_ids: Iterable[bytes]) -> list[bytes]:
    """Return the ``attempts`` that are the last known write of their lane.

    A lane is a sequence of writes from one client, and all ``attempts`` must belong to a lane.
    ``other_ids`` are the ids of other known writes. A client continues a lane only after a write
    that needed a single attempt, so only the last write of each lane has to be remembered.
    """
    # In both dicts, later items overwrite earlier ones. That leaves the newest attempt of each
    # write, and the highest write id of each lane.
    by_id = {attempt[TIMESTAMP_BYTES:]: attempt for attempt in sorted(attempts)}
    last = {write_id[:LANE_BYTES]: write_id for write_id in sorted((*by_id, *other_ids))}
    # A lane whose last write is only in ``other_ids`` has no attempt to return.
    return [by_id[write_id] for write_id in last.values() if write_id in by_id]


def is_continued(attempt: bytes, memory: Iterable[bytes], write_id: bytes) -> bool:
    """Return whether ``write_id``, or a write in ``memory``, follows ``attempt`` in its lane."""
    own_id = attempt[TIMESTAMP_BYTES:]
    lane = own_id[:LANE_BYTES]
    if write_id > own_id and write_id.startswith(lane):
        return True
    same_lane = [each for each in memory if each.startswith(lane, TIMESTAMP_BYTES)]
    return any(each[TIMESTAMP_BYTES:] > own_id for each in same_lane)


def without_earlier_of_lane(entries: tuple[bytes, ...], write_id: bytes) -> tuple[bytes, ...]:
    """Return ``entries`` without the attempt that precedes ``write_id`` in the same lane."""
    lane, joined = write_id[:LANE_BYTES], b"".join(entries)
    # Find the lane's prefix, and step back over the timestamp to the start of that attempt.
    at = joined.find(lane) - TIMESTAMP_BYTES  # Much faster than checking each entry.
    attempt = joined[at : at + _LANE_ATTEMPT_BYTES] if at >= 0 else b""
    # The search may have matched other bytes by chance, so confirm that this is an entry.
    if not (has_lane(attempt) and attempt in entries and is_continued(attempt, (), write_id)):
        return entries
    index = entries.index(attempt)
    return entries[:index] + entries[index + 1 :]


def with_newest_lanes(entries: tuple[bytes, ...], lanes_max: int) -> tuple[bytes, ...]:
    """Return the sorted ``entries`` without the oldest lanes, if there are over ``lanes_max``."""
    # The other entries are plain write ids, which are shorter. This avoids a call for each entry.
    excess = list(map(len, entries)).count(_LANE_ATTEMPT_BYTES) - lanes_max
    evicted = set(islice(filter(has_lane, entries), max(0, excess)))
    return tuple(filterfalse(evicted.__contains__, entries))


def repeated_in(attempts: set[bytes]) -> list[bytes]:
    """Return the sorted ids of the writes that have more than one attempt in ``attempts``."""
    if len(write_ids_of(attempts)) == len(attempts):
        return []  # The usual case.
    ids = sorted(attempt[TIMESTAMP_BYTES:] for attempt in attempts)
    return sorted({one for one, next_ in pairwise(ids) if one == next_})


def is_memory(attempts: Sequence[bytes]) -> bool:
    """Return whether ``attempts`` is sorted, has no duplicates, and is within `ATTEMPTS_MAX`."""
    return len(attempts) <= ATTEMPTS_MAX and all(map(lt, attempts, attempts[1:]))
