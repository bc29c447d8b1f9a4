"""The retry floor of the cluster: the highest sequence number whose receipt may be gone.

Every member stores the floor before the tombstone collector removes a receipt anywhere. A new
member gets it together with the promises of its partitions. So a coordinator that finds no receipt
for a write above the floor knows that the write was never applied (`dynamo_py.strong.receipts`).
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.causality.write_ids import STRONG_SEQUENCE_BYTES, TICKS_PER_MS
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.storage.engine import RowChange, Space

AHEAD_TICKS = 5000 * TICKS_PER_MS
"""How far a sequence number may be ahead of the cluster's time, or of the floor: five seconds."""
_KEY = b"retry-floor"


class RetryFloor:
    """This node's copy of the floor. It never decreases while the process runs."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.value = 0
        self._stored = 0
        with suppress(Damaged):  # Then the next promise of another primary restores it.
            row = store.get(Space.META, 0, _KEY)
            self.value = self._stored = int.from_bytes(row or b"", "big")

    def raise_to(self, floor: int, on_commit: OnCommit) -> None:
        """Raise the floor, and call back when it is on disk. Raises what the store raises."""
        if floor <= self._stored:
            on_commit(None)
            return
        value = self.value = max(self.value, floor)

        def note(error: StorageError | None) -> None:
            if error is None:
                self._stored = max(self._stored, value)
            on_commit(error)

        row = RowChange(Space.META, 0, _KEY, value.to_bytes(STRONG_SEQUENCE_BYTES, "big"))
        self._store.submit((row,), note, durable=True)

    def may_rise_to(self, floor: int, *, now_ms: int, age_ms: int) -> bool:
        """Return whether a collection may raise the floor this far.

        The floor applies to all keys, so it stays ``age_ms`` behind the present, where no client is
        still retrying. If a wrong clock has put it into the future, it moves on in small steps.
        """
        if self.value > now_ms * TICKS_PER_MS:
            return floor <= self.value + AHEAD_TICKS
        return floor <= max(self.value, (now_ms - age_ms) * TICKS_PER_MS)

    def admits(self, sequence: int, now_ms: int) -> bool:
        """Return whether a new write may have this sequence number."""
        return self.value < sequence <= max(now_ms * TICKS_PER_MS, self.value) + AHEAD_TICKS
