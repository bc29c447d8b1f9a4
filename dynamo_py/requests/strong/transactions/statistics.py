"""Tracks the age of held keys and the work of the sweeper, for operators. Does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from heapq import nsmallest

from dynamo_py.causality.intents import CommitMark, Intent
from dynamo_py.wire.client.activity import KeyFigure

REMEMBERED_MAX = 1024
"""Maximum number of write ids that are kept, so that a transaction's keys count only once."""


class SweepStatistics:
    """The holds that one node's last sweep has seen, and the transactions that it has finished."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._since_s: dict[tuple[bytes, bytes], float] = {}
        """The time of the first sweep that saw each hold, by key and write id."""
        self._finished: deque[bytes] = deque(maxlen=REMEMBERED_MAX)
        self._rolled_forward = self._rolled_back = 0

    def record_sweep(self, entries: Iterable[tuple[bytes, Intent | CommitMark]]) -> None:
        """Replace the known holds with the intents among ``entries``."""
        now_s, earlier = self._monotonic(), self._since_s
        holds = ((key, entry.write_id) for key, entry in entries if isinstance(entry, Intent))
        self._since_s = {hold: earlier.get(hold, now_s) for hold in holds}

    def record_finished(self, write_id: bytes, *, is_committed: bool) -> None:
        """Count a transaction of which the sweeper has released a key."""
        if write_id not in self._finished:
            self._finished.append(write_id)
            if is_committed:
                self._rolled_forward += 1
            else:
                self._rolled_back += 1

    @property
    def swept(self) -> int:
        """The number of transactions that the sweeper has finished."""
        return self._rolled_forward + self._rolled_back

    def held_keys(self, count: int) -> list[KeyFigure]:
        """Return the ``count`` keys with the oldest holds, each with that age in milliseconds."""
        now_s = self._monotonic()
        since_s: dict[bytes, float] = {}
        for (key, _), hold_s in self._since_s.items():
            since_s[key] = min(hold_s, since_s.get(key, hold_s))
        oldest = nsmallest(count, since_s, key=since_s.__getitem__)
        return [KeyFigure(key, int((now_s - since_s[key]) * 1000)) for key in oldest]

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        now_s = self._monotonic()
        return {
            "transaction_held_keys": len({key for key, _ in self._since_s}),
            "transaction_longest_hold_seconds": now_s - min(self._since_s.values(), default=now_s),
            "transactions_rolled_forward_total": self._rolled_forward,
            "transactions_rolled_back_total": self._rolled_back,
        }
