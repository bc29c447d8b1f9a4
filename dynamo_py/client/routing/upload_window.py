"""Bounds the bytes that bulk writes have in flight, according to the speed of their link.

A node rejects a write that has been on its way for longer than its timeout, because the caller may
have given up. So writes must wait here, where their time does not run, and not in the link's queue.

Each call has a window. In an event loop, calls without a deadline also pass the store's window.
Small writes may overtake that window's queue, because failing writes keep their room for long.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Protocol

from dynamo_py.client.routing.many_gets import PendingReply
from dynamo_py.client.routing.requests import Countdown, Requests, TaskRuntime
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.timeouts import ATTEMPT_S_MIN, ATTEMPT_SHARE, Patience
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DeadlineExceeded, NodeUnavailable
from dynamo_py.wire.messages import Done
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause

ASSUMED_BYTES_PER_S = 64 * 1024
"""The lowest speed that is assumed at first, because small writes understate a link's speed."""
THIN_BYTES_PER_S = 4 * 1024
"""Replaces `ASSUMED_BYTES_PER_S` once a write has taken longer than one attempt may."""
SAMPLE_S_MIN = 0.1
"""Minimum duration of a measurement, because a rate limiter lets a short burst through."""
QUEUE_S_MIN, QUEUE_S_MAX = 0.05, 2.5
"""The bounds of the time that the link should need for the bytes in its queue."""
OVERTAKING_SHARE = 0.5
"""Maximum bytes in flight of the writes that have overtaken others, as a share of the window."""


class _Store(Protocol):
    writes: Writes

    @property
    def runtime(self) -> TaskRuntime: ...
    @property
    def monotonic(self) -> Callable[[], float]: ...


class UploadWindow:
    """Admits writes in order, while the link can carry them well within an attempt's time."""

    def __init__(self, requests: _Store, left: Callable[[], float]) -> None:
        """``left`` returns the timeout of a write that starts now."""
        self._requests = requests
        self._left = left
        self._waiting: OrderedDict[PendingReply, tuple[int, object]] = OrderedDict()
        self._sole_call: object = None
        """The call that has sent all bytes since the window was last empty, if there is one."""
        self._bytes_per_s: float = ASSUMED_BYTES_PER_S
        self._bytes_per_s_min = ASSUMED_BYTES_PER_S
        self._is_delivering = False
        """Whether a write has succeeded since the last timeout."""
        self._flying_bytes = self._unfinished_bytes = self._delivered_bytes = 0
        self._overtaking_bytes = 0
        self._spare_bytes = 0
        """The size of the last write, if its latency has left time for another such write."""
        self._round_trip_s = 0.0
        self._latency_s_min = math.inf
        self._delivered_s = 0.0
        """The time of the last delivery, or at which the window was last empty."""

    def queue_bytes(self, size_bytes: int = 0) -> float:
        """Return how many bytes may queue on the link, including a new write of ``size_bytes``."""
        left_s = self._left()
        measured = self._bytes_per_s * self._queue_s(_attempt_s(left_s, size_bytes))
        if type(left_s) is Patience or self._delivered_bytes:
            return measured
        # With a deadline, a slow start costs too many round trips. If the link cannot carry this
        # share within one attempt, the call fails anyway.
        return max(measured, self._unfinished_bytes * ATTEMPT_SHARE)

    def _queue_s(self, attempt_s: float) -> float:
        """A write may take half an attempt. A long round trip still leaves it time to queue."""
        trip_s = self._round_trip_s
        return min(QUEUE_S_MAX, max(QUEUE_S_MIN, attempt_s / 2 - trip_s, (attempt_s - trip_s) / 3))

    def _has_room(self, size_bytes: int) -> bool:
        # Bytes that are in transit, or whose reply is, do not queue.
        transit_bytes = self._bytes_per_s * self._round_trip_s if self._round_trip_s else 0
        limit_bytes = transit_bytes + self.queue_bytes(size_bytes) + self._spare_bytes
        return self._flying_bytes + size_bytes <= limit_bytes

    def _may_overtake(self, size_bytes: int) -> bool:
        is_blocked = self._waiting or (self._flying_bytes and not self._has_room(size_bytes))
        limit_bytes = OVERTAKING_SHARE * self.queue_bytes()
        return bool(is_blocked) and self._overtaking_bytes + size_bytes <= limit_bytes

    @asynccontextmanager
    async def room(self, size_bytes: int, call: object = None) -> AsyncIterator[None]:
        """Wait until the block may send ``size_bytes``.

        ``call`` identifies a call that has its own window, and so does not wait while it is alone.
        """
        if call is not None and self._may_overtake(size_bytes):
            self._overtaking_bytes += size_bytes
            try:
                yield
            finally:
                self._overtaking_bytes -= size_bytes
            return
        admitted = self._requests.runtime.answer()
        self._waiting[admitted] = size_bytes, call
        self._unfinished_bytes += size_bytes
        self._admit()
        try:
            await admitted.wait()
            before_bytes, before_s = self._delivered_bytes, self._delivered_s
            was_delivering, attempt_s = self._is_delivering, _attempt_s(self._left(), size_bytes)
            sent_s = self._requests.monotonic()
            yield
        except (DeadlineExceeded, NodeUnavailable) as error:
            # In an outage, the writes should time out together, and not one after another. After a
            # single stall, that would flood the link.
            is_alive = was_delivering or self._delivered_bytes > before_bytes
            is_slow = is_alive or has_cause(error, Cause.TOO_LATE)
            self._bytes_per_s = THIN_BYTES_PER_S if is_slow else math.inf
            self._is_delivering, self._spare_bytes = False, 0
            raise
        else:
            self._delivered_bytes += size_bytes
            self._delivered_s = self._requests.monotonic()
            took_s = max(SAMPLE_S_MIN, self._delivered_s - before_s)
            speed = (self._delivered_bytes - before_bytes) / took_s
            if took_s > attempt_s:
                self._bytes_per_s_min = THIN_BYTES_PER_S
            self._bytes_per_s = max(self._bytes_per_s_min, speed)
            self._is_delivering = True
            latency_s = self._delivered_s - sent_s
            # The ring's fetch may have been delayed, and a write's latency includes its transfer.
            self._latency_s_min = min(self._latency_s_min, latency_s)
            self._round_trip_s = min(self._latency_s_min, self._requests.writes.round_trip_s)
            # If the round trip takes most of the time, the speed grows too slowly to ever admit
            # another write. That write can at most double the time in the queue.
            queued_s = latency_s - self._round_trip_s
            is_idle = 2 * queued_s <= self._queue_s(attempt_s) < self._round_trip_s
            self._spare_bytes = size_bytes if is_idle else 0
        finally:
            if self._waiting.pop(admitted, None) is None:  # Otherwise it was cancelled unsent.
                self._flying_bytes -= size_bytes
            self._unfinished_bytes -= size_bytes
            self._admit()

    def _admit(self) -> None:
        while self._waiting:
            admitted, (size_bytes, call) = next(iter(self._waiting.items()))
            if not self._flying_bytes:
                self._delivered_s, self._sole_call = self._requests.monotonic(), call
            elif call is None or call is not self._sole_call:
                if not self._has_room(size_bytes):
                    return
                self._sole_call = None
            del self._waiting[admitted]
            self._flying_bytes += size_bytes
            admitted(Done())


def shared_room(
    requests: Requests, size_bytes: int, left: Countdown
) -> AbstractAsyncContextManager[None]:
    """Return a write's room in the store's window. A call with a deadline cannot wait there."""
    room = requests.writes.pacing.upload_room
    return room(size_bytes, left) if room and type(left()) is Patience else nullcontext()


def _attempt_s(left_s: float, size_bytes: int) -> float:
    """Return the time in which a write must arrive. A large value has only one attempt."""
    return max(ATTEMPT_S_MIN, left_s if size_bytes >= LARGE_VALUE_BYTES else left_s * ATTEMPT_SHARE)
