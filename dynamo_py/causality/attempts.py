"""Attempts: the names of the tries of one write, and a bounded memory of the youngest.

An attempt is 8 bytes of hybrid timestamp, big endian, and the write id. A put that is repeated has
several attempts with one write id. Attempts sort by age, so the youngest few of a union are the
same in whatever order its parts were merged. Memories are sorted, each attempt once, so that equal
memories are equal bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import lt
from typing import Annotated, TypeAlias

import msgspec

from dynamo_py.causality.write_ids import LANE_BYTES, MARKER

ATTEMPTS_MAX = 8
"""Number of recent attempts that a record or a context remembers, 26 bytes each."""
LANES_MAX = 1024
"""Maximum number of lanes whose last attempt a record remembers beyond those. The bound only
matters for a key that is written by that many clients while the collector cannot trim it."""
LANE_KEPT_MS = 300_000
"""How long a lane stays at least in a record that is trimmed while its key is in use."""

TIMESTAMP_BYTES = 8
WRITE_ID_BYTES_MAX = 16
_LANE_ATTEMPT_BYTES = TIMESTAMP_BYTES + WRITE_ID_BYTES_MAX

Attempt: TypeAlias = Annotated[
    bytes,
    msgspec.Meta(min_length=TIMESTAMP_BYTES + 1, max_length=TIMESTAMP_BYTES + WRITE_ID_BYTES_MAX),
]


def attempt_of(timestamp: int, write_id: bytes) -> bytes:
    """The name of the attempt of ``write_id`` that got its dot at ``timestamp``."""
    return timestamp.to_bytes(TIMESTAMP_BYTES, "big") + write_id


def timestamp_of(attempt: bytes) -> int:
    """The hybrid timestamp in an attempt's name."""
    return int.from_bytes(attempt[:TIMESTAMP_BYTES], "big")


def write_ids_of(attempts: Iterable[bytes]) -> set[bytes]:
    """The write ids in the names of ``attempts``."""
    return {attempt[TIMESTAMP_BYTES:] for attempt in attempts}


def youngest(attempts: Iterable[bytes]) -> tuple[bytes, ...]:
    """The `ATTEMPTS_MAX` youngest of ``attempts``, which holds each once; oldest first."""
    return tuple(sorted(attempts)[-ATTEMPTS_MAX:])


def with_one_more(memory: tuple[bytes, ...], attempt: bytes) -> tuple[bytes, ...]:
    """``memory`` after one more ``attempt``, which is not in it."""
    if memory and attempt < memory[-1]:
        return youngest((*memory, attempt))
    return (*memory, attempt)[-ATTEMPTS_MAX:]  # The usual case: it is the youngest.


def has_attempt_of(memory: tuple[bytes, ...], write_id: bytes) -> bool:
    """Whether an attempt of the write ``write_id`` is in ``memory``."""
    # Usually there is none, which a search in the joined bytes shows at a fraction of the cost.
    return write_id in b"".join(memory) and write_id in write_ids_of(memory)


def has_lane(entry: bytes) -> bool:
    """Whether ``entry`` is an attempt of a write whose id has a lane."""
    return entry.startswith(MARKER, TIMESTAMP_BYTES) and len(entry) == _LANE_ATTEMPT_BYTES


def last_of_lanes(attempts: Iterable[bytes], other_ids: Iterable[bytes]) -> list[bytes]:
    """Those of ``attempts``, which have lanes, after which no write of their lane is known.

    ``other_ids`` are the ids of further known writes. A client continues a lane only after a write
    with a single attempt, so only the last write of a lane has to be remembered.
    """
    by_id = {attempt[TIMESTAMP_BYTES:]: attempt for attempt in sorted(attempts)}
    last = {write_id[:LANE_BYTES]: write_id for write_id in sorted((*by_id, *other_ids))}
    return [by_id[write_id] for write_id in last.values() if write_id in by_id]


def is_continued(attempt: bytes, memory: Iterable[bytes], write_id: bytes) -> bool:
    """Whether ``write_id``, or an attempt in ``memory``, comes later in the lane of ``attempt``."""
    own_id = attempt[TIMESTAMP_BYTES:]
    lane = own_id[:LANE_BYTES]
    if write_id > own_id and write_id.startswith(lane):
        return True
    same_lane = [each for each in memory if each.startswith(lane, TIMESTAMP_BYTES)]
    return any(each[TIMESTAMP_BYTES:] > own_id for each in same_lane)


def without_earlier_of_lane(entries: tuple[bytes, ...], write_id: bytes) -> tuple[bytes, ...]:
    """``entries`` without the attempt that comes before ``write_id`` in its lane."""
    lane, joined = write_id[:LANE_BYTES], b"".join(entries)
    at = joined.find(lane) - TIMESTAMP_BYTES  # Much faster than a look at each entry.
    attempt = joined[at : at + _LANE_ATTEMPT_BYTES] if at >= 0 else b""
    if not (has_lane(attempt) and attempt in entries and is_continued(attempt, (), write_id)):
        return entries
    index = entries.index(attempt)
    return entries[:index] + entries[index + 1 :]


def repeated_in(attempts: set[bytes]) -> list[bytes]:
    """The sorted ids of the writes that have more than one attempt in ``attempts``."""
    if len(write_ids_of(attempts)) == len(attempts):
        return []  # The usual case.
    ids = sorted(attempt[TIMESTAMP_BYTES:] for attempt in attempts)
    return sorted({one for one, next_ in pairwise(ids) if one == next_})


def is_memory(attempts: Sequence[bytes]) -> bool:
    """Whether ``attempts`` are sorted, without duplicates, and at most `ATTEMPTS_MAX`."""
    return len(attempts) <= ATTEMPTS_MAX and all(map(lt, attempts, attempts[1:]))
