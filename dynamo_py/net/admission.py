"""The admission policy: which client requests a node rejects when it is overloaded. Pure.

A request passes these checks in order. The earlier it is rejected, the less it costs.

    check                   rejects a request if
    `before_decoding`       too many requests are in flight, or it would queue for more than a third
                            of its timeout. Only the header of its frame is read.
    `after_socket_wait`     it has spent half of its timeout waiting in a backlog on the socket.
    `on_arrival`            the node is starting, stopping, drained or short of memory, or too many
                            requests are in flight.
    `before_upload_wait`    it asks to send a large value, and too many clients are waiting to.
    `after_queue_wait`      it has spent half of its timeout waiting for its batch to start.

Requests over HTTP have no frames, and their clients get only the checks `on_arrival` and
`before_upload_wait`. Each check returns the error for the client, or None to admit the request.
A rejected request was not executed, so the client can safely retry it on another node.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded

WAIT_SHARE = 1 / 3
"""Maximum expected wait for a request, as a share of its timeout. It is below the half that later
checks allow, because rejecting a request before decoding it is cheapest."""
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
MORE_THAN_SERVED = Overloaded("this node has more than it can serve in time: try again")
HELD_UP = Overloaded(
    "held up for half of its time, since this node has more than it can serve: try again"
)

RequestKind: TypeAlias = Literal["keys", "admin", "own"]
"""The kind of a request: "keys" is a client's request about keys, "admin" is any other request from
a client, and "own" is a request from this process itself."""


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
            # The shortest timeout of which the queue takes at most `WAIT_SHARE`, and of which the
            # wait on the socket has taken at most half.
            timeout_ms = max(int(queue_wait_s * 1000 / WAIT_SHARE), 2 * socket_wait_ms)
            return Cutoff(timeout_ms, MORE_THAN_SERVED)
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
            return Overloaded(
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
    return HELD_UP if 2 * waited_ms > timeout_ms and is_small and is_backlog else None


def before_upload_wait(waiting: int) -> Overloaded | None:
    """Return an error if too many clients are already ``waiting`` to send large values."""
    if waiting < UPLOADS_WAITING_MAX:
        return None
    return Overloaded(
        f"{UPLOADS_WAITING_MAX} clients wait here to send large values, the most that may: try"
        " again"
    )


def after_queue_wait(waited_s: float, left_s: float, is_local: bool) -> Overloaded | None:
    """Return an error if a request has waited for its batch for over half of its timeout.

    ``left_s`` is the remaining part of the timeout. The reply might come too late, and another node
    may be faster. A local caller (this process or its HTTP interface) does not try another node, so
    its request is always admitted.
    """
    return MORE_THAN_SERVED if waited_s > left_s and not is_local else None
