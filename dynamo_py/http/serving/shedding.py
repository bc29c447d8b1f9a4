"""Makes it cheap to reject HTTP requests while the node is overloaded.

A request reaches the node's admission only inside its handler, at half the cost of serving it. So
if the node rejects a request as busy, similar requests get the same 503 for a moment, without a
handler. Requests are similar if they have the same client and path. Once two paths of a bucket are
closed, the whole bucket is closed to that client.

Even such a rejection costs two system calls, and most HTTP clients ignore ``Retry-After``. If
rejections far outnumber the other responses, they are therefore delayed. That keeps their
connections from sending further requests.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable

import trio

from dynamo_py.http.protocol.connection import HttpConnection
from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.http.serving.failures import response_to
from dynamo_py.net.admission import MORE_THAN_SERVED

CLOSED_S = 0.25
"""Maximum time for which one rejection applies to similar requests."""
REJECTIONS_PER_RESPONSE = 3
"""Number of delayed rejections that are sent for each request that has been served."""
DELAY_S_MAX = 2.0
DELAYED_MAX = 1024
"""Maximum number of delayed rejections, which leaves most connections to other requests."""

_REJECTION = response_to(MORE_THAN_SERVED)


class Shedding:
    """The requests that one server currently rejects."""

    def __init__(self, monotonic: Callable[[], float], start: Callable[..., None]) -> None:
        """``start`` starts a task."""
        self._monotonic = monotonic
        self._start = start
        self.is_active = False
        """If False, the server need not call `rejects` and `record_response`."""
        self._closed: dict[Hashable, set[tuple[str, ...]]] = {}
        """The closed paths of each client and bucket."""
        self._delayed: deque[tuple[float, HttpConnection]] = deque()

    def close_for(self, request: HttpRequest) -> None:
        """Start to reject the requests that are similar to ``request``."""
        if "bucket" in request.parameters:
            self._closed.setdefault(_sender_of(request), set()).add(tuple(request.segments))
            if not self.is_active:
                self.is_active = True
                self._start(self._run)

    def rejects(self, http: HttpConnection, request: HttpRequest) -> bool:
        """Return whether ``request`` is rejected. If so, this object sends the response."""
        paths = self._closed.get(_sender_of(request), ())
        if len(paths) < 2 and tuple(request.segments) not in paths:
            return False
        if len(self._delayed) < DELAYED_MAX:
            self._delayed.append((self._monotonic() + DELAY_S_MAX, http))
        else:
            http.respond(_REJECTION)
        return True

    def record_response(self) -> None:
        """Send some delayed rejections, because a request has been served."""
        self._send(REJECTIONS_PER_RESPONSE)

    def _send(self, count: int, due_s: float = math.inf) -> None:
        for _ in range(count):
            if not self._delayed or self._delayed[0][0] > due_s:
                return
            _, http = self._delayed.popleft()
            http.respond(_REJECTION)

    async def _run(self) -> None:
        while self._closed or self._delayed:
            await trio.sleep(CLOSED_S)
            self._closed.clear()
            self._send(len(self._delayed), self._monotonic())
        self.is_active = False


def _sender_of(request: HttpRequest) -> Hashable:
    host, parameters = request.remote.rpartition(":")[0], request.parameters
    return request.user, host, parameters.get("type"), parameters.get("bucket")
