"""Limits the total size of the large values that clients send to a node concurrently.

A large value occupies memory and a connection as soon as its first byte arrives. So a client first
asks for a share of the quota, and sends its value only when the share is granted. Shares are
granted in arrival order, as earlier values are stored. Clients of release 0.1 send without asking.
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
"""Maximum total size of concurrent uploads. A larger value is admitted if it is the only upload."""
UNUSED_S = 10.0
"""A granted share expires if the client has not sent its put within this time."""
RECHECK_S = 1.0


class Sender(Protocol):
    """A client's connection, which is either a link or an HTTP connection."""

    @property
    def lost(self) -> object:
        """None while the connection is open."""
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
    """Grants clients permission to send large values, in arrival order and within a byte quota."""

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
        """The total size of the shares that are held by puts in progress."""
        self.refused = 0
        """The number of requests that were rejected because too many clients were waiting."""

    def ask(self, link: Sender, size_bytes: int, deadline: float, on_reply: OnReply) -> None:
        """Queue a request to upload ``size_bytes``, and reply with `Done` when it is granted."""
        if rejection := before_upload_wait(len(self._waiting)):
            self.refused += 1
            on_reply(rejection)
            return
        self._waiting.append(_Waiting(link, size_bytes, deadline, on_reply))
        self._grant()

    def take(self, link: Sender) -> int:
        """Claim the share that was granted to ``link``, because its put has arrived.

        Return the size of the share, or 0 if there is none. Pass that size to `free` later.
        """
        for at, granted in enumerate(self._granted):
            if granted.link is link:
                del self._granted[at]
                self._taken_bytes += granted.size_bytes
                return granted.size_bytes
        return 0

    def free(self, size_bytes: int) -> None:
        """Release a share after its put has been answered."""
        self._taken_bytes -= size_bytes
        self._grant()

    def _grant(self) -> None:
        """Grant shares to waiting clients in order, until the quota is used up."""
        now_s = self._monotonic()
        self._granted = [g for g in self._granted if g.link.lost is None and now_s < g.until_s]
        used_bytes = self._taken_bytes + sum(granted.size_bytes for granted in self._granted)
        while self._waiting:
            first = self._waiting[0]
            # A client that has disconnected or timed out is dropped without a reply.
            if first.link.lost is None and now_s < first.deadline:
                # If nothing is in use, even a value that exceeds the quota is admitted.
                if used_bytes and used_bytes + first.size_bytes > self._quota_bytes:
                    self._recheck_later()
                    return
                self._granted.append(_Granted(first.link, first.size_bytes, now_s + UNUSED_S))
                used_bytes += first.size_bytes
                first.on_reply(Done())
            self._waiting.popleft()

    def _recheck_later(self) -> None:
        """Set a timer to run `_grant` again, because a client may never use its share."""
        if not self._is_timer_set:
            self._is_timer_set = True
            self._timers.set(RECHECK_S, self._recheck)

    def _recheck(self) -> None:
        self._is_timer_set = False
        self._grant()

    def _check(self) -> None:
        assert self._taken_bytes >= 0
