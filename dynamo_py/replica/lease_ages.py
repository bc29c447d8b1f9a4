"""Measures how old the write is that holds a lock, by this node's monotonic clock.

A holder counts its lease from before it sends a write, and a replica stores the write after that.
So the time since the write reached this node is a lower bound on the age of the lease. Every
replica measures it, so a new coordinator already knows the age.

Nothing is stored on disk. A lock that is not in the table has not changed since this node started
or since the last evicted entry was made, and the later of these two moments gives its lower bound.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.causality import Dot, decode_outline

TIMED_LOCKS_MAX = 10_000
"""Maximum number of locks that are timed individually."""

_Writes = tuple[tuple[Dot, bytes], ...]
"""Identifies the values of a record. A new ballot changes the record, but not its values."""


class _Timed(NamedTuple):
    writes: _Writes
    since_s: float


class LeaseAges:
    """The ages of the locks of which this node has a copy."""

    def __init__(
        self, monotonic: Callable[[], float], copy_of: Callable[[int, bytes], bytes | None]
    ) -> None:
        """``copy_of`` returns this node's copy, given the partition and the key."""
        self._monotonic = monotonic
        self._copy_of = copy_of
        self._timed: OrderedDict[bytes, _Timed] = OrderedDict()
        """By key, oldest first."""
        self._others_since_s = monotonic()

    def observe(self, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Record that the record ``after`` has replaced ``before`` on this node."""
        writes, timed = _writes_in(after), self._timed.get(key)
        if writes == (_writes_in(before) if timed is None else timed.writes):
            return
        self._timed.pop(key, None)
        if writes:
            self._timed[key] = _Timed(writes, self._monotonic())
        if len(self._timed) > TIMED_LOCKS_MAX:
            self._others_since_s = self._timed.popitem(last=False)[1].since_s

    def reset(self) -> None:
        """Start all ages at zero, because copies may have changed without being observed."""
        self._timed.clear()
        self._others_since_s = self._monotonic()

    def age_s(self, partition: int, key: bytes, record: bytes) -> float:
        """Return a lower bound on the age of the value in ``record``; 0 if it is not known here."""
        writes, timed = _writes_in(record), self._timed.get(key)
        if not writes or writes != _writes_in(self._copy_of(partition, key)):
            return 0.0
        return self._monotonic() - (self._others_since_s if timed is None else timed.since_s)


def _writes_in(record: bytes | None) -> _Writes:
    siblings = decode_outline(record).siblings if record else ()
    return tuple((each.dot, each.write_id) for each in siblings if each.value is not None)
