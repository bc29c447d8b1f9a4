"""Bounds the bytes of large values that clients send at once.

A large value takes memory and a connection from its first byte on. So a client asks first, and its
value is sent once others' have been stored, in the order of the questions. A client of release 0.1
sends without asking.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from dynamo_py.net.admission import before_upload_wait
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.wire.messages import Done

QUOTA_BYTES = 8 * 1024 * 1024
"""A larger value is let in alone."""
UNUSED_S = 10.0
"""After this time without a put, a share that was granted goes to others."""
LOOK_AGAIN_S = 1.0


class Sender(Protocol):
    """A client's connection: a link, or one over HTTP."""

    @property
    def lost(self) -> object:
        """None while it lives."""
        ...


class _Granted(NamedTuple):
    link: Sender
    size_bytes: int
    until_s: float


class _Waiting(NamedTuple):
    link: Sender
    size_bytes: int
    deadline: float
    on_reply: OnReply


class UploadQuota:
    """Grants clients a share for a large value, by size and in order."""

    def __init__(
        self, monotonic: Callable[[], float], timers: Timers, quota_bytes: int = QUOTA_BYTES
    ) -> None:
        self._monotonic = monotonic
        self._timers = timers
        self._quota_bytes = quota_bytes
        self._is_timer_set = False
        self._waiting: deque[_Waiting] = deque()
        self._granted: list[_Granted] = []
        self._taken_bytes = 0
        """The size of puts that are being carried out with a granted share."""
        self.refused = 0
        """How many clients were refused since too many waited."""

    def ask(self, link: Sender, size_bytes: int, deadline: float, on_reply: OnReply) -> None:
        """Reply with `Done` once the client at ``link`` may send a value of that size."""
        if rejection := before_upload_wait(len(self._waiting)):
            self.refused += 1
            on_reply(rejection)
            return
        self._waiting.append(_Waiting(link, size_bytes, deadline, on_reply))
        self._grant()

    def take(self, link: Sender) -> int:
        """Use the share of ``link`` for a put that has arrived; returns its size, to `free`."""
        for at, granted in enumerate(self._granted):
            if granted.link is link:
                del self._granted[at]
                self._taken_bytes += granted.size_bytes
                return granted.size_bytes
        return 0

    def free(self, size_bytes: int) -> None:
        """Give a share back: the put was answered."""
        self._taken_bytes -= size_bytes
        self._grant()

    def _grant(self) -> None:
        """Grant shares in order, as far as the quota allows."""
        now_s = self._monotonic()
        self._granted = [g for g in self._granted if g.link.lost is None and now_s < g.until_s]
        used_bytes = self._taken_bytes + sum(granted.size_bytes for granted in self._granted)
        while self._waiting:
            first = self._waiting[0]
            if first.link.lost is None and now_s < first.deadline:
                if used_bytes and used_bytes + first.size_bytes > self._quota_bytes:
                    self._look_again_later()
                    return
                self._granted.append(_Granted(first.link, first.size_bytes, now_s + UNUSED_S))
                used_bytes += first.size_bytes
                first.on_reply(Done())
            self._waiting.popleft()

    def _look_again_later(self) -> None:
        """A client may never use its share."""
        if not self._is_timer_set:
            self._is_timer_set = True
            self._timers.set(LOOK_AGAIN_S, self._look_again)

    def _look_again(self) -> None:
        self._is_timer_set = False
        self._grant()

    def _check(self) -> None:
        assert self._taken_bytes >= 0
