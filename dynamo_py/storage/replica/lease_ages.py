"""Measurement of the age of each lock's lease, using this node's monotonic clock.

A lock's holder starts timing its lease before it sends the write that takes or renews the lock, and
a replica stores that write later. The time since the write reached this node is therefore a lower
bound on the age of the lease. Every replica measures this time, so a node that becomes the
coordinator already knows the age.

Nothing is stored on disk. If a lock is not in the table, it has not changed since this node
started, or since the most recently evicted entry was created. The later of these two moments gives
the lower bound for such a lock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.causality import Dot, decode_outline
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.wire.keys import SHORT_KEY_BYTES_MAX, short_key
from dynamo_py.wire.locks import Claim, decode_claim

TIMED_LOCKS_MAX = 10_000
"""Maximum number of locks that are timed individually."""
KEYS_BYTES_MAX = 2 * 1024 * 1024
"""Maximum total size of the long keys that are kept for reports. It does not affect any age."""

_Writes = tuple[tuple[Dot, bytes], ...]
"""The writes that identify a record's values. A new Paxos ballot does not change them."""


class _Timed(NamedTuple):
    writes: _Writes
    since_s: float
    claim: Claim | None
    acquired_s: float
    """The time of the first write with this claim's id. Only reports use it."""
    key: bytes | None = None
    """The full key, or None if it is long and there was no space for it. Only reports use it."""


class LeaseAges:
    """Tracks the lease age of each lock for which this node has a replica."""

    def __init__(
        self, monotonic: Callable[[], float], copy_of: Callable[[int, bytes], bytes | None]
    ) -> None:
        """``copy_of`` returns this node's stored record, given the partition and the key."""
        self._advanced_s = 0.0
        self._monotonic: Callable[[], float] = lambda: monotonic() + self._advanced_s
        self._copy_of = copy_of
        self._timed: OrderedDict[bytes, _Timed] = OrderedDict()
        """The individually timed locks by `short_key`, oldest first."""
        self._long_keys_bytes = 0
        self._others_since_s = monotonic()

    def observe(self, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Restart a lock's age if its value differs between the old and the new record."""
        writes = _writes_in(after)
        short = short_key(key)
        timed = self._timed.get(short)
        earlier_writes = _writes_in(before) if timed is None else timed.writes
        if writes == earlier_writes:
            return
        self._long_keys_bytes -= _long_key_bytes(self._timed.pop(short, None))
        # Without any value, the lock has been released and needs no entry.
        if writes:
            now_s = self._monotonic()
            claim = _claim_in(after)
            earlier = timed or self._untimed(before)
            is_renewal = claim and earlier.claim and claim.id == earlier.claim.id
            acquired_s = earlier.acquired_s if is_renewal else now_s
            fits = short == key or self._long_keys_bytes + len(key) <= KEYS_BYTES_MAX
            self._timed[short] = _Timed(writes, now_s, claim, acquired_s, key if fits else None)
            self._long_keys_bytes += _long_key_bytes(self._timed[short])
        # Evict the oldest entry. No lock outside the table has changed after it, so its time
        # becomes the bound for all of them.
        while len(self._timed) > TIMED_LOCKS_MAX:
            _, evicted = self._timed.popitem(last=False)
            self._long_keys_bytes -= _long_key_bytes(evicted)
            self._others_since_s = evicted.since_s

    def advance(self, seconds: float) -> None:
        """Add ``seconds`` to all ages. The tests of an application do this instead of sleeping."""
        self._advanced_s += seconds

    def reset(self) -> None:
        """Reset all ages to zero. Call this if records may have changed without `observe`."""
        self._timed.clear()
        self._long_keys_bytes = 0
        self._others_since_s = self._monotonic()

    def age_s(self, partition: int, key: bytes, record: bytes) -> float:
        """Return a lower bound on the age of the lease in ``record``, in seconds.

        Returns 0 if this node's replica does not hold the same value as ``record``.
        """
        writes = _writes_in(record)
        timed = self._timed.get(short_key(key))
        if not writes or writes != _writes_in(self._copy_of(partition, key)):
            return 0.0
        return self._monotonic() - (self._others_since_s if timed is None else timed.since_s)

    def held(self) -> list[bytes]:
        """Return the keys of the timed locks whose leases have not expired, longest held first.

        Long keys beyond `KEYS_BYTES_MAX` are omitted.
        """
        now_s = self._monotonic()
        held = [
            timed
            for timed in self._timed.values()
            if timed.claim and now_s - timed.since_s < timed.claim.ttl_s
        ]
        held.sort(key=lambda timed: timed.acquired_s)
        return [timed.key for timed in held if timed.key is not None]

    def holder(self, partition: int, key: bytes) -> tuple[str, float] | None:
        """Return a lock's holder and the seconds since its acquisition, or None if it is free."""
        now_s = self._monotonic()
        timed = self._timed.get(short_key(key)) or self._untimed(self._copy_of(partition, key))
        if timed.claim is None or now_s - timed.since_s >= timed.claim.ttl_s:
            return None
        return timed.claim.holder, now_s - timed.acquired_s

    def table_usage(self) -> list[TableUsage]:
        """Return the number of locks that are timed individually."""
        return [TableUsage("lock_leases", "entries", len(self._timed), TIMED_LOCKS_MAX)]

    def _untimed(self, record: bytes | None) -> _Timed:
        return _Timed((), self._others_since_s, _claim_in(record), self._others_since_s)


def _long_key_bytes(timed: _Timed | None) -> int:
    """Return the bytes of an entry that count towards `KEYS_BYTES_MAX`."""
    size_bytes = len(timed.key) if timed and timed.key else 0
    return size_bytes if size_bytes > SHORT_KEY_BYTES_MAX else 0


def _claim_in(record: bytes | None) -> Claim | None:
    siblings = decode_outline(record).siblings if record else ()
    return decode_claim(siblings[0].value) if siblings else None


def _writes_in(record: bytes | None) -> _Writes:
    siblings = decode_outline(record).siblings if record else ()
    return tuple((each.dot, each.write_id) for each in siblings if each.value is not None)
