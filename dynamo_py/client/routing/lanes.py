"""Issues a client's write ids, in lanes (`dynamo_py.causality.write_ids`). No I/O; thread-safe.

Writes to different keys share the first lane. Only concurrent writes to one key need further lanes,
so a record usually remembers one lane for each client that has written it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import count

from dynamo_py.causality.write_ids import (
    CHANGE,
    LANE_BYTES,
    MARKER,
    SEQUENCE_BYTES,
    STRONG_SEQUENCE_BYTES,
    TICKS_PER_MS,
    strong_write_id,
)
from dynamo_py.runtime.process_id import process_id

_TICKS_PER_S = 1000 * TICKS_PER_MS
_SEQUENCE_MAX = 256**SEQUENCE_BYTES - 1
_TICKS_MAX = 256**STRONG_SEQUENCE_BYTES - 1


class _Numbering:
    """The name of a lane and its sequence numbers, until the lane is abandoned."""

    __slots__ = ("last_ticks", "name", "sequences", "suffix")

    def __init__(self, random_bytes: bytes) -> None:
        self.name = MARKER + random_bytes[len(MARKER) : LANE_BYTES]
        # A random start keeps ids apart even if two clients draw the same name.
        start = random_bytes[LANE_BYTES : LANE_BYTES + SEQUENCE_BYTES]
        self.sequences = count(int.from_bytes(start, "big") // 2)
        self.suffix = random_bytes[-len(CHANGE) :]
        self.last_ticks = 0


class Lane:
    """A lane, and the keys that have a write in flight on it."""

    __slots__ = ("keys", "numbering")

    def __init__(self, numbering: _Numbering) -> None:
        self.numbering = numbering
        self.keys: dict[bytes, object] = {}


class Lanes:
    """The lanes of one client. Each write calls `enter`, takes an id, and finally calls `leave`."""

    def __init__(self, random_id: Callable[[], bytes], monotonic: Callable[[], float]) -> None:
        """``random_id`` returns 16 random bytes, and different ones after a fork."""
        self._random_id = random_id
        self._monotonic = monotonic
        self._offset_s: float | None = None
        """The cluster's time minus the monotonic time."""
        self._start_in_this_process()

    def _start_in_this_process(self) -> None:
        self._lanes: list[Lane] = []
        self._lock = threading.Lock()
        self._process = process_id()

    def observe_time(self, now_ms: int) -> None:
        """Use the cluster's time as a node has just reported it. 0 is ignored."""
        if now_ms:
            self._offset_s = now_ms / 1000 - self._monotonic()

    def enter(self, key: bytes) -> Lane:
        """Reserve a lane that has no write of ``key`` in flight."""
        if self._process != process_id():  # The parent goes on using its lanes.
            self._start_in_this_process()
        token = object()
        for lane in self._lanes:
            if lane.keys.setdefault(key, token) is token:  # Atomic, so threads need no lock.
                return lane
        lane = Lane(_Numbering(self._random_id()))
        lane.keys[key] = token
        self._lanes.append(lane)
        return lane

    def next_id(self, lane: Lane, *, is_change: bool) -> bytes:
        """Return the id of a write to an ordinary bucket."""
        numbering = lane.numbering
        sequence = next(numbering.sequences)
        if sequence > _SEQUENCE_MAX:
            self._abandon(lane)
            return self.next_id(lane, is_change=is_change)
        suffix = CHANGE if is_change else numbering.suffix
        return numbering.name + sequence.to_bytes(SEQUENCE_BYTES, "big") + suffix

    def next_strong_id(self, lane: Lane) -> bytes:
        """Return the id of a write to a strong bucket; a random one for nodes of release 0.3."""
        if self._offset_s is None:
            return self._random_id()
        now_ticks = int((self._monotonic() + self._offset_s) * _TICKS_PER_S)
        with self._lock:
            numbering = lane.numbering
            ticks = numbering.last_ticks = max(now_ticks, numbering.last_ticks + 1)
        if ticks > _TICKS_MAX:
            return self._random_id()
        return strong_write_id(numbering.name, ticks)

    def leave(self, lane: Lane, key: bytes, *, is_reusable: bool) -> None:
        """End a write. Unless it had just one attempt, and that was answered, abandon its lane."""
        if not is_reusable:
            self._abandon(lane)
        del lane.keys[key]

    def _abandon(self, lane: Lane) -> None:
        lane.numbering = _Numbering(self._random_id())
