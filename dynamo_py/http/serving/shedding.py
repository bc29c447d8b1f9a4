"""Rejects excess HTTP requests before their handler runs, while the node is short of CPU time.

The node's own queue suits HTTP only for a moment. A request reaches it inside its handler, at half
the cost of serving it, and a proxy opens another connection for each request that waits. So a
*sender*, which is a client's traffic for one bucket, is limited to `REQUESTS_MAX` concurrent
requests if the node has rejected one of them, or if it keeps opening connections while they wait.

Even a rejection costs two system calls, and most HTTP clients ignore ``Retry-After``. If rejections
far outnumber the other responses, they are delayed, which keeps their connections quiet.

No admission can see a request that waits in the backlog of the port. So new connections are first
accepted eagerly. Once there are too many, the backlog is shortened, and the kernel turns them away.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable

import trio

from dynamo_py.http.protocol.connection import HttpConnection
from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.http.serving.failures import response_to
from dynamo_py.net.admission import MORE_THAN_SERVED, OVERLOADED_S
from dynamo_py.runtime.environment import AcceptPace, Listening, Phases
from dynamo_py.runtime.loop.phases import LAG_S

REQUESTS_MAX = 48
"""Maximum number of requests that a limited sender has in progress, unless most share a path."""
SLOW_S = 0.25
"""A sender's requests count as waiting if one of them has taken this long."""
REJECTIONS_PER_RESPONSE = 2
"""Number of rejections that are sent without a delay for each request that has been served."""
CREDIT_MAX = 32
"""Maximum number of such rejections that can be saved up."""
DELAY_S_MAX = 2.0
"""Maximum delay of a rejection. Its connection is then one too many, and is closed."""
DELAYED_MAX = 1024
"""Maximum number of delayed rejections, which leaves most connections to other requests."""
EAGER_CONNECTIONS_MAX = 96
"""The number of open connections up to which a lagging node accepts eagerly."""
ACCEPT_PAUSE_S = 0.1
"""Pause between two accepts while rejections are being delayed."""
CHECK_S = 0.25

_REJECTION = response_to(MORE_THAN_SERVED)


class _Sender:
    def __init__(self) -> None:
        self.began_s: dict[HttpConnection, float] = {}
        """The start of each request that is in progress, oldest first."""
        self.paths: Counter[tuple[str, ...]] = Counter()
        self.limited_until_s = -math.inf

    def is_full_for(self, path: tuple[str, ...]) -> bool:
        """Return whether there is no room for ``path``. A few busy keys do not exclude others."""
        is_busy_key = path in self.paths or len(self.paths) >= REQUESTS_MAX // 2
        return is_busy_key and len(self.began_s) >= REQUESTS_MAX


class Shedding:
    """Tracks the senders of one server while its event loop lags."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        loop: Phases,
        start: Callable[..., None],
        listening: Listening,
    ) -> None:
        """``start`` starts a task."""
        self._monotonic = monotonic
        self._loop = loop
        self._start = start
        self._listening = listening
        self._pace: AcceptPace = "normal"
        self._rejected_s = -math.inf
        self.is_active = False
        """If False, the server need not call `record_end`."""
        self._senders: defaultdict[Hashable, _Sender] = defaultdict(_Sender)
        self._credit = CREDIT_MAX
        self._delayed: deque[tuple[float, HttpConnection]] = deque()

    async def before_accept(self, connections: int) -> None:
        """Set the pace of the port, which has this many open connections."""
        if not self.is_active:
            return
        if self._credit and connections < EAGER_CONNECTIONS_MAX:
            self._set_pace("eager")
        elif self._monotonic() < self._rejected_s + DELAY_S_MAX:
            self._set_pace("slow")
            await trio.sleep(0 if self._credit else ACCEPT_PAUSE_S)
        else:
            self._set_pace("normal")

    def _set_pace(self, pace: AcceptPace) -> None:
        if pace != self._pace:
            self._pace = pace
            self._listening.set_pace(pace)

    def rejects(self, http: HttpConnection, request: HttpRequest) -> bool:
        """Return whether a request for a bucket is rejected. If so, this object responds."""
        if self._loop.lag_ms < 1000 * LAG_S / 2:
            return False
        if not self.is_active:
            self.is_active = True
            self._start(self._run)
        sender, now_s = self._senders[_sender_of(request)], self._monotonic()
        path = tuple(request.segments)
        if sender.is_full_for(path):
            if not http.answered and now_s - next(iter(sender.began_s.values())) > SLOW_S:
                sender.limited_until_s = now_s + OVERLOADED_S
            if now_s < sender.limited_until_s or self._delayed:
                self._reject(http, now_s)
                return True
        sender.began_s[http] = now_s
        sender.paths[path] += 1
        return False

    def _reject(self, http: HttpConnection, now_s: float) -> None:
        self._rejected_s = now_s
        if not self._credit and len(self._delayed) < DELAYED_MAX:
            self._delayed.append((now_s + DELAY_S_MAX, http))
        else:
            self._credit = max(0, self._credit - 1)
            http.reject(_REJECTION, closes=False)

    def record_end(self, http: HttpConnection, request: HttpRequest, *, is_rejected: bool) -> None:
        """Record that a handler has ended. ``is_rejected`` means that the node was too busy."""
        sender = self._senders.get(_sender_of(request))
        if sender is None or sender.began_s.pop(http, None) is None:
            return
        path = tuple(request.segments)
        sender.paths[path] -= 1
        if not sender.paths[path]:
            del sender.paths[path]
        if is_rejected:
            self._rejected_s, self._credit = self._monotonic(), max(0, self._credit - 1)
            sender.limited_until_s = self._rejected_s + OVERLOADED_S
            return
        self._credit = min(CREDIT_MAX, self._credit + REJECTIONS_PER_RESPONSE)
        while self._delayed and self._credit:
            self._credit -= 1
            self._delayed.popleft()[1].reject(_REJECTION, closes=False)

    async def _run(self) -> None:
        """Send the delayed rejections that are due, and forget idle senders."""
        while self._senders or self._delayed:
            await trio.sleep(CHECK_S)
            now_s = self._monotonic()
            while self._delayed and self._delayed[0][0] <= now_s:
                self._delayed.popleft()[1].reject(_REJECTION, closes=True)
            for name, sender in list(self._senders.items()):
                if not sender.began_s and now_s >= sender.limited_until_s:
                    del self._senders[name]
        self.is_active, self._credit = False, CREDIT_MAX
        self._set_pace("normal")


def _sender_of(request: HttpRequest) -> Hashable:
    host, parameters = request.remote.rpartition(":")[0], request.parameters
    return request.user, host, parameters.get("type"), parameters.get("bucket")
