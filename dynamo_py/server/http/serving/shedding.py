"""Holds excess HTTP requests back before their handler runs, while the node is short of CPU time.

A rejection costs a third as much as serving the request, and most HTTP clients ignore
``Retry-After``. Prompt rejections would therefore use up the processor, whereas a waiting request
keeps its connection quiet.

So each *sender*, which is a client's traffic for one bucket, has a queue. A request that has waited
there for `WAIT_S_MAX` is rejected. Its connection is one too many, and is closed. Meanwhile the
port accepts few new connections (`dynamo_py.server.http.serving.backlog`), so rejections stay rare.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable
from typing import NamedTuple

import trio

from dynamo_py.net.admission import MORE_THAN_SERVED
from dynamo_py.runtime.environment import Phases
from dynamo_py.runtime.loop.phases import LAG_S
from dynamo_py.server.http.protocol.connection import HttpConnection
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.serving.failures import response_to

RUNNING_MIN = 48
"""Number of requests that a sender may have in progress, however slow they are."""
SLOW_S = 0.25
"""A sender may have more requests in progress while they take less time than this."""
LONG_WAIT_S = 1.0
"""The port is overloaded if a request has waited this long."""
WAIT_S_MAX = 2.5
"""The wait after which a request is rejected."""
CHECK_S = 0.25
"""Interval at which the waits are checked."""

_REJECTION = response_to(MORE_THAN_SERVED)


class _Waiting(NamedTuple):
    since_s: float
    http: HttpConnection
    request: HttpRequest


class _Sender:
    def __init__(self) -> None:
        self.began_s: dict[HttpConnection, float] = {}
        """The start of each request that is in progress."""
        self.paths: Counter[tuple[str, ...]] = Counter()
        self.waiting: deque[_Waiting] = deque()
        self.starts_due = 0
        """Number of waiting requests that a running `Shedding._release` has yet to start."""

    def is_full_for(self, request: HttpRequest) -> bool:
        """Return whether ``request`` must wait. A few busy keys do not exclude others."""
        is_busy_key = tuple(request.segments) in self.paths or len(self.paths) >= RUNNING_MIN // 2
        return is_busy_key and len(self.began_s) >= RUNNING_MIN

    def record_start(self, http: HttpConnection, request: HttpRequest, now_s: float) -> None:
        self.began_s[http] = now_s
        self.paths[tuple(request.segments)] += 1


class Shedding:
    """Tracks the senders of one server while its event loop lags."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        loop: Phases,
        start: Callable[..., None],
        *,
        resume: Callable[[HttpConnection, HttpRequest], None],
        on_shed: Callable[[], None],
    ) -> None:
        """``start`` starts a task. ``resume`` serves a request after its wait, and never raises."""
        self._monotonic = monotonic
        self._loop = loop
        self._start = start
        self._resume = resume
        self._on_shed = on_shed
        self._overloaded_s = -math.inf
        self.is_active = False
        """If False, the server need not call `record_end`."""
        self._senders: defaultdict[Hashable, _Sender] = defaultdict(_Sender)

    @property
    def is_overloaded(self) -> bool:
        """Whether the open connections bring more requests than the node can serve."""
        return self._monotonic() < self._overloaded_s + 2 * CHECK_S

    def _lags(self) -> bool:
        return self._loop.lag_ms >= 1000 * LAG_S / 2

    def holds(self, http: HttpConnection, request: HttpRequest) -> bool:
        """Return whether a request for a bucket must wait. It is then resumed or rejected later."""
        if not self._lags():
            known = self._senders.get(_sender_of(request)) if self.is_active else None
            if known is None or not known.waiting:
                return False
        if not self.is_active:
            self.is_active = True
            self._start(self._run)
        sender = self._senders[_sender_of(request)]
        if sender.is_full_for(request):
            sender.waiting.append(_Waiting(self._monotonic(), http, request))
            return True
        sender.record_start(http, request, self._monotonic())
        return False

    def record_end(self, http: HttpConnection, request: HttpRequest, *, is_rejected: bool) -> None:
        """Record that a handler has ended. ``is_rejected`` means that the node was too busy."""
        sender, now_s = self._senders.get(_sender_of(request)), self._monotonic()
        if sender is None or (began_s := sender.began_s.pop(http, None)) is None:
            return
        path = tuple(request.segments)
        sender.paths[path] -= 1
        if not sender.paths[path]:
            del sender.paths[path]
        if is_rejected:
            self._overloaded_s = now_s
            http.end_after_rejection()
        if not is_rejected and now_s - began_s < SLOW_S:
            self._release(sender, 2)
        elif len(sender.began_s) < RUNNING_MIN or not self._lags():
            self._release(sender, 1)

    def _release(self, sender: _Sender, count: int) -> None:
        """Start up to ``count`` waiting requests."""
        sender.starts_due += count
        if sender.starts_due > count:  # A handler has ended at once. The outer call continues.
            return
        while sender.starts_due and sender.waiting:
            since_s, http, request = sender.waiting.popleft()
            now_s = self._monotonic()
            if http.is_closed or (http.has_client_ended and now_s - since_s > SLOW_S):
                self._reject(http)  # The client has most likely given up.
            else:
                sender.record_start(http, request, now_s)
                self._resume(http, request)
                sender.starts_due -= 1
        sender.starts_due = 0

    def _reject(self, http: HttpConnection) -> None:
        self._on_shed()
        http.end_after_rejection()
        http.respond(_REJECTION)

    async def _run(self) -> None:
        """Reject the requests that have waited too long, and forget idle senders."""
        while self._senders:
            await trio.sleep(CHECK_S)
            now_s = self._monotonic()
            for name, sender in list(self._senders.items()):
                waiting = sender.waiting
                if self._loop.lag_s < LAG_S / 4:  # The running requests wait for something else.
                    self._release(sender, len(sender.began_s))
                if waiting and now_s - waiting[0].since_s > LONG_WAIT_S:
                    self._overloaded_s = now_s
                while waiting and now_s - waiting[0].since_s > WAIT_S_MAX:
                    self._reject(waiting.popleft().http)
                if not sender.began_s and not waiting:
                    del self._senders[name]
        self.is_active = False


def _sender_of(request: HttpRequest) -> Hashable:
    host, parameters = request.remote.rpartition(":")[0], request.parameters
    return request.user, host, parameters.get("type"), parameters.get("bucket")
