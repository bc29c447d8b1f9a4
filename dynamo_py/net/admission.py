"""The admission policy: a node starts only the work that it can finish. Pure.

Requests that share a processor delay each other, so starting too many makes all of them time out
half done. A `RequestWindow` therefore limits the running requests. It shrinks only while requests
are slow *and* event loops lag, because waiting for a distant node or a held key costs nothing.

The other requests wait unstarted, for at most `WAIT_SHARE_MAX` of their timeout. The earlier a
request is rejected, the less it costs, so the limit is applied in three places:

    check                   rejects a request if
    `before_decoding`       its `SenderBacklog` predicts a long wait. Only its header is read.
    `after_socket_wait`     it has waited too long on the socket.
    `patience_s`            it has waited too long for room in the window.

Regardless of waits, `on_arrival` rejects requests if the node is starting, stopping, drained or
full, and `before_upload_wait` bounds the clients that wait to send large values.

A rejected request was not executed, so the client can safely retry it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded, with_cause
from dynamo_py.runtime.loop.phases import LAG_S
from dynamo_py.wire.reasons.kinds import Cause

WINDOW_MIN = 64
"""Minimum size of a window, in gets or puts. Smaller batches would cost more for each request."""
SLOW_WINDOW_MIN, SLOW_DURATION_S = 16, 0.6
"""The lower minimum that applies if requests would otherwise take longer than this duration."""
WINDOW_AT_REST = 128
"""The size of a window when a burst begins."""
TASK_WEIGHT = 4
"""The room that a get or a put takes once it has left its batch, for example as a retry."""
COMMIT_KEY_WEIGHT = 2
"""The room that each key of a commit takes in a window, because it needs several writes."""
SHARED_WEIGHT = 0.25
"""The room of a write that shares its round with another write of the same key. A busy key's record
is large, so small rounds would cost much more for each write."""
PAGE_WEIGHT = 2
BULK_KEYS_PER_WEIGHT = 2
"""A bulk write weighs 1, and 1 more for each group of this many keys."""
WEIGHT_MAX = WINDOW_MIN // 2
DURATION_S = 0.15
"""A window does not shrink while its requests take less than this on average. It is far below the
delays after which nodes ask fallbacks or probe links."""
ADJUST_S, ADJUST_FAST_S = 0.1, 0.005
"""Interval at which a busy node adjusts a window, and the interval if requests wait without lag."""
SHRINK, GROW, GROW_FAST = 0.7, 1.2, 2.0
"""The factors of one adjustment: with lag, within `OVERLOADED_S` after lag, and otherwise."""
OVERLOADED_S = 1.0
"""How long after its last lag a node counts as overloaded."""
SMOOTHING_S = 0.5
"""Approximate period over which rates are averaged."""
WAIT_SHARE_MAX = 1 / 2
"""Maximum wait of a request, as a share of its timeout."""
WAIT_SHARE = 1 / 3
"""Maximum expected wait of a new request, as a share of its timeout. It is below `WAIT_SHARE_MAX`,
because rejecting a request before decoding it is cheapest."""
OVERFLOW_MIN = 8
"""Number of expired requests that show a backlog to be too long. A few may have short timeouts."""
NEARLY_FULL_SHARE = 0.75
"""Above this share of the limit on requests in flight, the rest is kept for light senders."""
RETRY_AFTER_S = 0.5
"""The pause that an overloaded node asks for. Clients of all releases observe it."""
SHORT_WAIT_S = 0.02
"""No request is rejected for an expected wait up to this long, which an ordinary burst can
cause."""
BACKLOG_BYTES = 32 * 1024
"""A socket read of at least this size means that this process has a backlog. Requests that a slow
network has delayed arrive in smaller reads, and are still served."""
OPERATORS_SHARE = 2
"""Admin requests may exceed the limit of requests in flight by this factor, so that an operator can
still reach an overloaded node."""
UPLOADS_WAITING_MAX = 1024
"""Maximum number of clients that wait for permission to send a large value."""
ANY_TIMEOUT_MS = 1 << 32
"""A value above any timeout that a frame can carry. A `Cutoff` with it applies to any timeout."""

STARTING = "this node is starting: ask another one"


def busy(text: str) -> Overloaded:
    """Return the error for a request that was rejected because the node has too much work."""
    return with_cause(Overloaded(text, retry_after=RETRY_AFTER_S), Cause.BUSY)


MORE_THAN_SERVED = busy("this node has more than it can serve in time: try again")
HELD_UP = busy(
    "held up for half of its time, since this node has more than it can serve: try again"
)

RequestKind: TypeAlias = Literal["keys", "admin", "own"]
"""The kind of a request: "keys" is a client's request about keys, "admin" is any other request from
a client, and "own" is a request from this process itself."""


class RequestWindow:
    """Limits the total weight of the running requests. A get or a put weighs 1.

    A request may start while `running` is below `size`. The caller adds its weight to `running` and
    `started`, and subtracts it from `running` at its end.
    """

    def __init__(self) -> None:
        self.size: float = WINDOW_AT_REST
        self.running = 0.0
        self.started = 0.0
        self.on_room: Callable[[], None] | None = None
        """Set while requests wait. The caller calls it after running requests have ended."""
        self._rate = 0.0
        """The weight that has recently finished per second."""
        self._finished = 0.0
        self._began_s = self._adjusted_s = 0.0
        self._lagged_s = -math.inf

    def begin_measuring(self, now_s: float) -> None:
        """Prepare for calls of `adjust` after a time of rest."""
        self._finished = self.started - self.running
        self._began_s = self._adjusted_s = now_s

    def adjust(self, now_s: float, lag_s: float) -> None:
        """Resize the window. ``lag_s`` is how long each step of a request waits for a processor."""
        elapsed_s = max(now_s - self._adjusted_s, ADJUST_FAST_S)
        finished = self.started - self.running
        period_s = max(elapsed_s, min(SMOOTHING_S, now_s - self._began_s))
        self._rate += (finished - self._finished - self._rate * elapsed_s) / period_s
        self._finished, self._adjusted_s = finished, now_s
        if lag_s > LAG_S:
            self._lagged_s = now_s
            size = min(self.size, self.running) * SHRINK
        elif self.is_overloaded(now_s):
            size = max(self.size, self.running * GROW)
        else:
            # Unused room expires, because the next burst may consist of costlier requests.
            size = max(WINDOW_AT_REST, self.running * GROW_FAST, self.size * SHRINK)
        # By Little's law, this many concurrent requests take `DURATION_S` each.
        size_min = max(SLOW_WINDOW_MIN, min(WINDOW_MIN, self._rate * SLOW_DURATION_S))
        self.size = max(size_min, size, self._rate * DURATION_S)
        if self.is_at_rest(now_s):
            self.size = WINDOW_AT_REST

    def is_overloaded(self, now_s: float) -> bool:
        """Return whether requests have recently waited for a processor."""
        return now_s < self._lagged_s + OVERLOADED_S

    def is_at_rest(self, now_s: float) -> bool:
        """Return whether the load is so low that the window needs no adjustments."""
        is_light = max(self.running, self._rate * DURATION_S) <= WINDOW_MIN
        return is_light and not self.is_overloaded(now_s)


class SenderBacklog:
    """Predicts the wait of one sender's requests, from the rate at which they have started.

    It predicts no wait until `OVERFLOW_MIN` requests have expired in it. Requests start in batches,
    so one slow batch could otherwise get a burst rejected that would have finished in time.
    """

    __slots__ = ("_since_s", "_started", "expired", "waiting")

    def __init__(self, now_s: float) -> None:
        self.waiting = 0
        self.expired = 0
        self._since_s = now_s
        self._started = 0.0

    def record_start(self, now_s: float) -> None:
        """Count a request that has left the backlog because it has started."""
        if now_s - self._since_s > 4 * SMOOTHING_S:  # Forget the older half of the period.
            self._since_s = (self._since_s + now_s) / 2
            self._started /= 2
        self._started += 1

    def expected_wait_s(self, now_s: float, *, is_nearly_full: bool) -> float:
        """Return how long a further request would wait, or infinity if it must not wait."""
        if is_nearly_full and self.waiting > WINDOW_MIN:
            return math.inf
        age_s, has_overflowed = now_s - self._since_s, self.expired >= OVERFLOW_MIN
        return self.waiting * age_s / (self._started + 1) if has_overflowed else 0.0


def patience_s(timeout_s: float) -> float:
    """Return how long a request may wait for room in its window."""
    return timeout_s * WAIT_SHARE_MAX


def timeout_needed_s(expected_wait_s: float) -> float:
    """Return the shortest timeout with which a request may begin a wait of this length."""
    return expected_wait_s / WAIT_SHARE if expected_wait_s > SHORT_WAIT_S else 0.0


class Cutoff(NamedTuple):
    """Requests about keys with a timeout below ``timeout_ms`` are rejected with ``error``."""

    timeout_ms: int
    error: DynamoError


class Admission(msgspec.Struct):
    """The admission checks that depend on a node's state.

    ``stopping``, ``drained`` and ``shortage`` (of memory) each hold the error message with which
    requests are rejected while the node is in that state. Otherwise they are empty.
    """

    requests_max: int
    """Maximum number of requests in flight."""
    stopping: str = ""
    drained: str = ""
    shortage: str = ""

    def before_decoding(
        self, in_flight: int, is_running: bool, queue_wait_s: float, socket_wait_ms: int
    ) -> Cutoff | None:
        """Return which requests to reject among the bytes that were just read, or None to reject
        none.

        ``queue_wait_s`` is the expected wait of a new request, and ``socket_wait_ms`` is how long
        the bytes have already waited, or 0 if that is unknown.
        """
        if in_flight >= self.requests_max:
            # The kind of an undecoded request is unknown. The kind "own" gets only the errors that
            # do not depend on the kind: the node is starting, stopping or full.
            error = self.on_arrival("own", in_flight, is_running)
            return None if error is None else Cutoff(ANY_TIMEOUT_MS, error)
        if queue_wait_s > SHORT_WAIT_S or socket_wait_ms:
            timeout_ms = max(timeout_needed_s(queue_wait_s) * 1000, socket_wait_ms / WAIT_SHARE_MAX)
            return Cutoff(int(min(timeout_ms, ANY_TIMEOUT_MS)), MORE_THAN_SERVED)
        return None

    def has_room(self, in_flight: int, is_running: bool) -> bool:
        """Return whether `on_arrival` admits all requests until ``in_flight`` are in flight."""
        return in_flight <= self.requests_max and not self.why_closed(is_running)

    def on_arrival(self, kind: RequestKind, in_flight: int, is_running: bool) -> DynamoError | None:
        """Return the error with which to reject a new request, or None to admit the request.

        ``is_running`` is False until the node can execute requests.

        A drained node, or one that is short of memory, rejects only clients' requests about keys.
        """
        if self.stopping or not is_running:
            return Overloaded(self.why_closed(is_running))
        in_flight_max = self.requests_max * (OPERATORS_SHARE if kind == "admin" else 1)
        if in_flight >= in_flight_max:
            return busy(
                f"{in_flight_max} requests are in flight here, the most that may"
                " (server.client_requests_max): try again"
            )
        if self.drained and kind == "keys":
            return NodeUnavailable(self.drained, outcome="not_applied")
        if self.shortage and kind == "keys":
            return Overloaded(self.shortage)
        return None

    def why_closed(self, is_running: bool) -> str:
        """Return why the node rejects clients' requests about keys regardless of its load.

        Return an empty string if the node accepts them.
        """
        return self.stopping or self.drained or self.shortage or ("" if is_running else STARTING)


def after_socket_wait(
    waited_ms: int, timeout_ms: int, *, size_bytes: int, read_bytes: int
) -> Overloaded | None:
    """Return an error if a request has spent over half of its timeout in a backlog on the socket.

    ``size_bytes`` is the size of the request, and ``read_bytes`` is the size of the socket read
    that contained it. Requests with large values are never rejected here.
    """
    is_small = size_bytes < LARGE_VALUE_BYTES  # The upload quota has admitted a large value.
    is_backlog = read_bytes >= BACKLOG_BYTES
    return HELD_UP if waited_ms > timeout_ms * WAIT_SHARE_MAX and is_small and is_backlog else None


def before_upload_wait(waiting: int) -> Overloaded | None:
    """Return an error if too many clients are already ``waiting`` to send large values."""
    if waiting < UPLOADS_WAITING_MAX:
        return None
    return Overloaded(
        f"{UPLOADS_WAITING_MAX} clients wait here to send large values, the most that may: try"
        " again"
    )
