"""Stores the time of the cluster's latest complete backup on one node."""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.store import RowStore

_KEY = b"last backup"


class LastBackup:
    """The latest backup that this node was told about. Another member may know a later one."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.time_ms = 0
        """The cluster's time when the backup ended, or 0 if there was none."""
        with suppress(DynamoError):  # The scrub reports a damaged row.
            self.time_ms = int.from_bytes(store.get(Space.META, 0, _KEY) or b"")

    def record(self, now_ms: int) -> None:
        """Store the time. If the disk rejects it, it is kept only until the node restarts."""
        self.time_ms = now_ms
        row = RowChange(Space.META, 0, _KEY, now_ms.to_bytes(8))
        with suppress(DynamoError):
            self._store.submit([row], ignore)
