"""A stand-in for `select.kqueue`, so that the kqueue code of trio and `selectors` runs on Linux.

It supports the read and write filters of sockets, and one kqueue nested in another.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from select import EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, epoll

READ, WRITE = -1, -2
ADD, DELETE, ONESHOT = 0x1, 0x2, 0x10
_MASKS = {READ: EPOLLIN, WRITE: EPOLLOUT}


class Kevent:
    def __init__(self, ident, filter=READ, flags=ADD):
        self.ident = ident if isinstance(ident, int) else ident.fileno()
        self.filter, self.flags = filter, flags


class Kqueue:
    def __init__(self):
        self._epoll = epoll()
        self._events = {}
        self.fileno, self.close = self._epoll.fileno, self._epoll.close

    def control(self, changes, events_max, timeout_s=None):
        for change in changes or ():
            self._apply(change)
        if not events_max:
            return []
        ready = [
            event
            for file, mask in self._epoll.poll(timeout_s)
            for kind, wanted in _MASKS.items()
            if mask & (wanted | EPOLLHUP | EPOLLERR) and (event := self._events.get((file, kind)))
        ][:events_max]
        for event in ready:
            if event.flags & ONESHOT:
                self._apply(Kevent(event.ident, event.filter, DELETE))
        return ready

    def _apply(self, change):
        file, key = change.ident, (change.ident, change.filter)
        if change.flags & ADD:
            self._events[key] = change
        elif self._events.pop(key, None) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        with suppress(FileNotFoundError):
            self._epoll.unregister(file)
        if mask := sum(bit for kind, bit in _MASKS.items() if (file, kind) in self._events):
            self._epoll.register(file, mask)


NAMES = {
    "kqueue": Kqueue,
    "kevent": Kevent,
    "KQ_FILTER_READ": READ,
    "KQ_FILTER_WRITE": WRITE,
    "KQ_EV_ADD": ADD,
    "KQ_EV_DELETE": DELETE,
    "KQ_EV_ONESHOT": ONESHOT,
}
