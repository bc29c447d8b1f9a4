"""The cluster's *retry floor*: the highest sequence number whose receipt may have been removed.

A write's *sequence number* is the time at which its client started it, in ticks (`TICKS_PER_MS`).

A receipt records the result of a write to a strong key, so that a retry is not applied twice
(`dynamo_py.requests.strong.receipts`). Every participant of a tombstone collection stores the floor
before the collector removes a receipt on any node. A new primary receives the floor from its
sponsors, or with the promises of its partitions. So if a write is above the floor and has no
receipt, its coordinator knows that it was never applied.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.causality.write_ids import STRONG_SEQUENCE_BYTES, TICKS_PER_MS
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import OnCommit, RowStore

AHEAD_TICKS = 5000 * TICKS_PER_MS
"""Maximum lead of a sequence number over the cluster's time, or over the floor (five seconds)."""
_KEY = b"retry-floor"


class RetryFloor:
    """The cluster's retry floor as stored on this node. A running node never lowers it."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        # The next promise from another primary restores a lost floor.
        self._stored = load_state(store, _KEY, int.from_bytes, missing=0, damaged=0)
        self.value = self._stored

    @property
    def committed(self) -> int:
        """Like `value`, but without the changes whose commit is pending or has failed."""
        return self._stored

    def raise_to(self, floor: int, on_commit: OnCommit) -> None:
        """Raise the floor, and call ``on_commit`` when it is on disk. Propagates store errors."""
        if floor <= self._stored:
            on_commit(None)
            return
        # The higher floor takes effect immediately, but counts as stored only after the commit.
        value = self.value = max(self.value, floor)

        def on_stored(error: StorageError | None) -> None:
            if error is None:
                self._stored = max(self._stored, value)
            on_commit(error)

        row = RowChange(Space.META, 0, _KEY, value.to_bytes(STRONG_SEQUENCE_BYTES, "big"))
        self._store.submit((row,), on_stored, durable=True)

    def may_rise_to(self, floor: int, *, now_ms: int, age_ms: int) -> bool:
        """Return whether tombstone collection may raise the retry floor to ``floor``.

        The floor applies to all keys, so it must stay ``age_ms`` behind the current time. No client
        is still retrying a write that old. If a wrong clock has already put the floor in the
        future, it may advance in small steps.
        """
        if self.value > now_ms * TICKS_PER_MS:
            return floor <= self.value + AHEAD_TICKS
        return floor <= max(self.value, (now_ms - age_ms) * TICKS_PER_MS)

    def admits(self, sequence: int, now_ms: int) -> bool:
        """Return whether a new write may have this sequence number."""
        return self.value < sequence <= max(now_ms * TICKS_PER_MS, self.value) + AHEAD_TICKS

    def _check(self) -> None:
        assert 0 <= self._stored <= self.value, "the floor in force covers the stored floor"
        with suppress(Damaged):
            row = self._store.get(Space.META, 0, _KEY)
            assert int.from_bytes(row or b"", "big") >= self._stored, "the stored floor is on disk"
